"""Serves the HTTP API on a connection whose client the daemon already knows."""

import asyncio
import socket
from collections.abc import Mapping
from typing import Any, cast

from aiohttp import web

from node.listeners.client_limits import MeteredClient
from node.listeners.http_connection import MeteredConnection


async def serve_authenticated(
    connection: socket.socket,
    server: web.Server,
    extra: Mapping[str, object],
    client: MeteredClient,
) -> None:
    """Let `server` serve and close `connection`. `get_extra_info` of its requests has `extra`."""
    loop = asyncio.get_running_loop()
    protocol = _AuthenticatedConnection(server, lambda _: client)
    protocol.extra = extra
    await loop.connect_accepted_socket(lambda: protocol, connection)


class _AuthenticatedConnection(MeteredConnection):
    __slots__ = ("extra",)
    extra: Mapping[str, object]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(cast(asyncio.Transport, _ExtraInfoTransport(transport, self.extra)))


class _ExtraInfoTransport:
    """A transport with more details. Those of uvloop take no others."""

    def __init__(self, transport: asyncio.BaseTransport, extra: Mapping[str, object]) -> None:
        self._transport = transport
        self._extra = extra

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name in self._extra:
            return self._extra[name]
        return self._transport.get_extra_info(name, default)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)
