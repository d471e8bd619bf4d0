"""Tests a registry without TLS that the settings do not allow."""

import asyncio

import pytest

from common.config import HttpProxyConfig
from common.errors import Unavailable
from worker.images.registry.registry_client import HttpSessions, RegistryConnection
from worker.images.registry.registry_hosts import RegistryHost

pytestmark = pytest.mark.real_time


async def test_the_error_about_missing_tls_names_the_setting_to_allow_it() -> None:
    async def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    web = HttpSessions(HttpProxyConfig())
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        name = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        registry = RegistryConnection(
            web, RegistryHost(name=name, bases=(f"https://{name}",)), (), None
        )
        with pytest.raises(Unavailable, match="to allow that, add it to insecure_registries"):
            async with registry.get("/v2/"):
                pass
    await web.close()


async def test_an_insecure_registry_fails_with_its_http_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not (await reader.read(65536)).startswith(b"GET"):
            writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    monkeypatch.setattr("worker.images.registry.registry_client._FIRST_PAUSE_S", 0)
    web = HttpSessions(HttpProxyConfig())
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        name = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        host = RegistryHost(name=name, bases=(f"https://{name}", f"http://{name}"), insecure=True)
        with pytest.raises(Unavailable) as caught:
            async with RegistryConnection(web, host, (), None).get("/v2/"):
                pass
    await web.close()
    assert "Server disconnected" in str(caught.value)
