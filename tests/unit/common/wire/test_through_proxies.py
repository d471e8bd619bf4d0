"""Checks that external CAs and plugins are reached through the daemon's proxies."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from common.config import HttpProxyConfig
from common.docker.docker_plugins import VOLUME_DRIVER, DockerPlugins
from common.wire import rpc
from manager.ca import external
from tests.support.certificates import Authority

FAR = "192.0.2.9"  # an address that no machine has


async def _answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Return the answer of all test servers."""
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        await reader.readuntil(b"\r\n\r\n")
        said = b'{"Implements": ["VolumeDriver"]}'
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(said), said))
        await writer.drain()
    writer.close()


@asynccontextmanager
async def proxy(server: int) -> AsyncIterator[tuple[HttpProxyConfig, list[bytes]]]:
    """Run a proxy that forwards all requests to the port `server`, and records them."""
    asked, running = list[bytes](), set[asyncio.Task[None] | None]()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(65536):
                writer.write(data)
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        running.add(asyncio.current_task())
        head = await reader.readuntil(b"\r\n\r\n")
        asked.append(head.split(b"\r\n")[0])
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", server)
        if head.startswith(b"CONNECT"):
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        else:
            far_writer.write(head)
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    listening = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with listening:
        address = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
        yield HttpProxyConfig(http=address, https=address), asked
        await asyncio.gather(*filter(None, running))


async def test_an_external_ca_is_called_through_the_proxy(tmp_path: Path) -> None:
    files = Authority().issue(tmp_path, "authority", FAR)
    own = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    own.load_cert_chain(files / "cert.pem", files / "key.pem")
    server = await asyncio.start_server(_answer, "127.0.0.1", 0, ssl=own)
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # the default one is strict since 3.13
    trusting.load_verify_locations(files / "ca.pem")
    client = rpc.Client(trusting)
    async with server, proxy(server.sockets[0].getsockname()[1]) as (proxies, asked):
        post = external.make_http_post(client, proxies)
        assert b"Implements" in await post(f"https://{FAR}/sign", {})
        assert asked == [f"CONNECT {FAR}:443 HTTP/1.1".encode()]
        await client.close()


async def test_plugins_on_other_machines_are_called_through_the_proxy(tmp_path: Path) -> None:
    (tmp_path / "far.spec").write_text(f"tcp://{FAR}:8000")
    (tmp_path / "near.spec").write_text("tcp://127.0.0.1:1")
    server = await asyncio.start_server(_answer, "127.0.0.1", 0)
    async with server, proxy(server.sockets[0].getsockname()[1]) as (proxies, asked):
        plugins = DockerPlugins((tmp_path,), proxies)
        # a plugin on this machine is called without the proxy
        assert await plugins.names(VOLUME_DRIVER) == ["far"]
        assert asked == [f"POST http://{FAR}:8000/Plugin.Activate HTTP/1.1".encode()]
