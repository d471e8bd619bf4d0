"""Finds out who has sent a request, from the connection on which it came."""

import functools
import pwd
import socket
import struct
from collections.abc import Callable

import msgspec
from aiohttp import web

from common.model.access import ALL_STACKS, AccessRole, Caller
from node.listeners.leader_proxy import CALLER_HEADER

# A transport that knows its client returns a `Callable[[], Caller]` for this name from
# `get_extra_info`. It is called for each request, and raises Forbidden if the rights are gone.
IDENTIFY = "shoal_identify"


def identify(request: web.Request, *, forwarded: bool) -> Caller:
    """Return the sender of `request`. `forwarded`: another manager has passed it on."""
    if forwarded:
        told = request.headers.get(CALLER_HEADER)
        # Managers before 0.3.0 name nobody, and serve only clients with all rights.
        return msgspec.json.decode(told, type=Caller) if told else _admin("unknown", "user")
    known: Callable[[], Caller] | None = request.get_extra_info(IDENTIFY)
    if known is not None:
        return known()
    raw = request.get_extra_info("socket")
    if raw is None:
        raise ConnectionResetError("the client has disconnected")
    if raw.family != socket.AF_UNIX:
        return _admin(request.remote or "", "address")
    credentials = raw.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return _unix_user(struct.unpack("iII", credentials)[1])


@functools.lru_cache(256)
def _unix_user(uid: int) -> Caller:
    try:
        return _admin(pwd.getpwuid(uid).pw_name, "user")
    except KeyError:
        return _admin(f"uid {uid}", "user")


def _admin(name: str, via: str) -> Caller:
    return Caller(name=name, via=via, role=AccessRole.ADMIN, stacks=(ALL_STACKS,))
