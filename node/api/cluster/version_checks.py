"""Looks up new images, so that `manager/deployments/version_changes.py` knows their versions.

Import it on first use: only managers need what it imports.
"""

from msgspec.structs import replace

from common.errors import Conflict
from common.model.image import RegistryAuth
from common.model.service import ServiceSpec
from common.model.stack import StackSpec
from manager.deployments import version_changes
from manager.manager import Manager
from node.api.cluster.image_lookups import look_up_images
from node.api.server.daemon_interface import Backend


async def version_refusals(daemon: Backend, manager: Manager, stack: StackSpec) -> list[str]:
    """Return a text for each database of the prepared `stack` that could not read its files."""
    view = manager.store.view()
    in_thread = manager.api.stacks.in_thread_if_large
    unknown = await in_thread(stack, lambda _: version_changes.unknown_images(view, stack))
    images = await look_up_images(daemon, stack, unknown)
    return await in_thread(stack, lambda _: version_changes.refusals(view, stack, images))


async def check_versions(daemon: Backend, manager: Manager, stack: StackSpec) -> None:
    """Raise Conflict with the `version_refusals`, if there are any."""
    if texts := await version_refusals(daemon, manager, stack):
        raise Conflict("\n".join(texts))


async def check_service_version(
    daemon: Backend, manager: Manager, spec: ServiceSpec, auth: RegistryAuth | None
) -> None:
    """Like `check_versions`, for the update of one service of a stack."""
    stack = version_changes.as_stack(manager.store.view(), spec)
    if stack is not None:
        logins = {spec.name: auth} if auth else {}
        await check_versions(daemon, manager, replace(stack, credentials=logins))
