"""Looks up the settings of images that no task has reported yet."""

import asyncio
import contextlib
from collections.abc import Iterable

from common.errors import ShoalError
from common.model.image import RegistryAuth
from common.model.service import ServiceSpec
from common.model.stack import StackSpec
from common.model.task import ContainerSpec
from common.volumes.image_settings import ImageSettings, telling_variables
from node.api.server.daemon_interface import Backend

LOOKUPS_S = 5.0  # for all images of a stack; what is unknown by then, its tasks will report


async def look_up_images(
    daemon: Backend, stack: StackSpec, specs: Iterable[ServiceSpec]
) -> dict[str, ImageSettings]:
    """Return the settings of those images of `specs` that this node or a registry shows in time."""
    deadline = asyncio.get_running_loop().time() + LOOKUPS_S
    asked = set()
    settings = {}
    for spec in specs:
        await asyncio.sleep(0)  # a stack can have thousands of services
        image = (spec.task_template.container_spec or ContainerSpec()).image
        if image in asked:
            continue
        asked.add(image)
        answer = await _look_up(daemon, spec, image, stack.credentials.get(spec.name), deadline)
        if answer is not None:
            settings[image] = answer
    return settings


async def _look_up(
    daemon: Backend, spec: ServiceSpec, image: str, auth: RegistryAuth | None, deadline: float
) -> ImageSettings | None:
    with contextlib.suppress(ShoalError):
        config = daemon.images.get(image).config
        env = telling_variables(config.env or (), config.entrypoint, config.cmd)
        return ImageSettings(tuple(config.volumes or ()), env)
    # A digest and platforms show that the client has asked the registry, so we may do so, too.
    placement = spec.task_template.placement
    was_asked = "@" in image and placement is not None and bool(placement.platforms)
    if was_asked and asyncio.get_running_loop().time() < deadline:
        with contextlib.suppress(ShoalError, TimeoutError):
            async with asyncio.timeout_at(deadline):
                return await daemon.images.declared_settings(image, auth)
    return None
