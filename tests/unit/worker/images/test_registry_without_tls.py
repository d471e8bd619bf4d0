"""Tests a registry without TLS that the settings do not allow."""

import asyncio

import pytest

from common.config import Proxies
from common.errors import Unavailable
from worker.images.registry.registry_client import Connection, Web
from worker.images.registry.registry_hosts import Host

pytestmark = pytest.mark.real_time


async def test_the_error_about_missing_tls_names_the_setting_to_allow_it() -> None:
    async def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    web = Web(Proxies())
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        name = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        registry = Connection(web, Host(name=name, bases=(f"https://{name}",)), (), None)
        with pytest.raises(Unavailable, match="to allow that, add it to insecure_registries"):
            async with registry.get("/v2/"):
                pass
    await web.close()
