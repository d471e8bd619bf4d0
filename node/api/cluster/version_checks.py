"""Looks up new images, so that `manager/deployments/version_changes.py` knows their versions.

Import it on first use: only managers need what it imports.
"""

import contextlib

from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.model import project_mounts
from common.model.caller_context import acting_as
from common.model.image import RegistryAuth
from common.model.service import ServiceSpec
from common.model.stack import StackSpec
from manager.deployments import version_changes
from manager.manager import Manager
from manager.store.node_version_checks import check_node_releases
from node.api.cluster.image_lookups import look_up_images
from node.api.server.daemon_interface import Backend


async def version_refusals(daemon: Backend, manager: Manager, stack: StackSpec) -> list[str]:
    """Return a text for each database or node that could not read the prepared `stack`'s files."""
    view = manager.store.view()
    in_thread = manager.api.stacks.in_thread_if_large
    if await in_thread(stack, lambda _: _has_outer_link(stack)):
        try:
            with acting_as(None):
                check_node_releases(manager.store.view(), "outer_links")
        except Conflict as error:
            return [str(error)]
    unknown = await in_thread(stack, lambda _: version_changes.unknown_images(view, stack))
    images = await look_up_images(daemon, stack, unknown)
    return await in_thread(stack, lambda _: version_changes.refusals(view, stack, images))


def _has_outer_link(stack: StackSpec) -> bool:
    sent = {secret.name: secret.data for secret in stack.secrets}
    containers = (service.task_template.container_spec for service in stack.services)
    for names in {mount.secrets for one in containers for mount in project_mounts.from_spec(one)}:
        with contextlib.suppress(KeyError, Invalid):  # it is deployed, or is refused elsewhere
            links = (file for file in project_mounts.unpack([sent[n] for n in names]) if file.link)
            if not all(project_mounts.is_inner_link(file.path, file.link) for file in links):
                return True
    return False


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
