"""Gives up the request that tries a route, at each of its steps."""

import asyncio
import contextlib
import gc
import socket

import pytest
import uvloop

from common.model import proxy_network
from manager.routes.status import RouteStatus, _ask

ROUTE = RouteStatus(
    name="a.test", host="a.test", path="", port=80, service="web", service_id="1", tasks=1,
    proxies=1, answer="",
)  # fmt: skip
NO_CERTIFICATE = bytes([21, 3, 3, 0, 2, 2, 112])  # HAProxy's TLS alert "unrecognized name"


@pytest.mark.parametrize("at_once", [False, True])
def test_a_probe_that_is_given_up_logs_no_error(
    monkeypatch: pytest.MonkeyPatch, at_once: bool
) -> None:
    """`at_once`: the alert is there before the loop looks, as on a busy leader."""
    logged: list[str] = []

    async def give_up(steps: int) -> None:
        with contextlib.ExitStack() as sockets:
            server = sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
            server.setblocking(False)
            monkeypatch.setattr(proxy_network, "PORTS", (0, server.getsockname()[1]))
            probe = asyncio.get_running_loop().create_task(_ask("127.0.0.1", ROUTE, secure=True))
            peer = None
            for _ in range(steps):
                await asyncio.sleep(0)
                with contextlib.suppress(BlockingIOError, ConnectionError):
                    peer = peer or sockets.enter_context(server.accept()[0])
                    if at_once or peer.recv(4096, socket.MSG_DONTWAIT):
                        peer.send(NO_CERTIFICATE)
            probe.cancel()
            await asyncio.gather(probe, return_exceptions=True)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: logged.append(context["message"]))
        for steps in range(30):
            await give_up(steps)
        gc.collect()

    uvloop.run(main())
    assert logged == []
