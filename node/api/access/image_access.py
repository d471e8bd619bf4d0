"""Asks registries and managers whether a restricted caller may use an image."""

import contextlib

import msgspec
from aiohttp import web

from common.docker.image_reference import is_shared_image
from common.errors import Forbidden, Hidden, ShoalError
from common.model.access_control import ImageAccessUnverified
from common.model.image import RegistryAuth
from common.reason_codes import Reason
from node.api.cluster.leader_routing import require_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend


class _Body(msgspec.Struct, rename="pascal"):
    """The logins in a stack, or in a deployment of one."""

    credentials: dict[str, RegistryAuth] | None = None
    stack: "_Body | None" = None


async def authorize_images(
    daemon: Backend, request: web.Request, unproven: ImageAccessUnverified
) -> tuple[str, ...]:
    """Return the images, if the caller may use all of them. Raises Forbidden, Hidden."""
    sent = await _logins(request)
    for claim in unproven.claims:
        if is_shared_image(claim.image):
            if not await _was_shared_as(daemon, claim.image):
                raise Hidden(f"No such image: {claim.image}")
            continue
        try:
            # A login that only the service has may be an admin's.
            await daemon.images.resolve(claim.image, claim.auth if claim.auth in sent else None)
        except ShoalError as error:
            raise Forbidden(
                f"{ImageAccessUnverified(unproven.caller, [claim])}: {error}",
                reason=Reason.LOGIN_REQUIRED,
            ) from error
    return tuple(claim.image for claim in unproven.claims)


async def _was_shared_as(daemon: Backend, image: str) -> bool:
    """Nodes fetch a shared image by its digest alone, so anybody could put a name before that."""
    if daemon.images.has_repo_digest(image):
        return True
    member = daemon.swarm.member
    holder = member.images if member is not None else None
    return holder is not None and await holder.peers_have_image(require_manager(daemon), image)


async def _logins(request: web.Request) -> list[RegistryAuth | None]:
    found = [params.registry_auth(request)]
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        body = msgspec.json.decode(await request.read(), type=_Body)
        found += ((body.stack or body).credentials or {}).values()
    return found
