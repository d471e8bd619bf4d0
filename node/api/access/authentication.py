"""Finds out who has sent a request, from the connection on which it came."""

import asyncio
import os
import pwd
import socket
import ssl
import struct
from collections.abc import Callable
from typing import Any

import msgspec
from aiohttp import web

from common import trial_cluster
from common.asyncio_tasks import read_in_thread
from common.errors import Forbidden
from common.model.access_control import ALL_STACKS, AccessRole, Caller
from node.listeners.http_connection import HttpConnection
from node.listeners.leader_proxy import CALLER_HEADER
from node.listeners.remote_access import client_fingerprint

# A transport that knows its client returns a `Callable[[], Caller]` for this name from
# `get_extra_info`. It is called for each request, and raises Forbidden if the rights are gone.
IDENTIFY = "shoal_identify"


async def identify_caller(request: web.Request, *, forwarded: bool) -> Caller | str:
    """Return the sender of `request`, or the fingerprint of the certificate of its access.

    `forwarded`: another manager has passed the request on.
    """
    if forwarded:
        told = request.headers.get(CALLER_HEADER)
        if not told:
            raise Forbidden("the manager that forwarded this request has named no caller")
        return msgspec.json.decode(told, type=Caller)
    connection = request.protocol
    if isinstance(connection, HttpConnection) and connection.sender is not None:
        return connection.sender
    transport = request.transport
    if transport is None:
        raise ConnectionResetError("the client has disconnected")
    known: Callable[[], Caller] | None = transport.get_extra_info(IDENTIFY)
    if known is not None:
        return known()
    sender = await _at_other_end(transport)
    if isinstance(connection, HttpConnection):
        connection.sender = sender
    return sender


def client_certificate_name(request: web.Request) -> str:
    """Return the name in the client's certificate of an access, also of a revoked one, or ""."""
    tls: ssl.SSLObject | None = request.get_extra_info("ssl_object")
    if tls is None or not client_fingerprint(tls):
        return ""
    return _common_name((tls.getpeercert() or {})["subject"])


async def _at_other_end(transport: asyncio.Transport) -> Caller | str:
    tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    if tls is not None:
        certificate = tls.getpeercert() or {}
        if fingerprint := client_fingerprint(tls):
            return fingerprint
        return _admin(_common_name(certificate["subject"]), "certificate")
    raw = transport.get_extra_info("socket")
    if raw is None:
        raise ConnectionResetError("the client has disconnected")
    if raw.family != socket.AF_UNIX:
        return _admin((transport.get_extra_info("peername") or ("",))[0], "address")
    _, uid, _ = struct.unpack("iII", raw.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    if uid == 0:
        return _admin(os.environ.get(trial_cluster.USER_VARIABLE, "root"), "user")
    # In a thread, because the names of users may come from a directory server.
    return _admin(await read_in_thread(_user_name, uid), "user")


def _common_name(name: Any) -> str:
    return str(next((value for part in name for key, value in part if key == "commonName"), ""))


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"


def _admin(name: str, via: str) -> Caller:
    return Caller(name=name, via=via, role=AccessRole.ADMIN, stacks=(ALL_STACKS,))
