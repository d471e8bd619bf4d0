"""Starts a container while its network is still being connected.

Meanwhile, the new process prepares its mounts. Then it waits at a pipe, the gate. A byte in the
pipe tells the process to continue. If the daemon fails or dies, the pipe closes without a byte, and
the process gives up.
"""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from typing import Any

from worker.network.model import Sandbox

Connect = Callable[[Callable[[Sandbox], Awaitable[None]]], Awaitable[Sandbox]]
Begin = Callable[[Sandbox, int, Callable[[], None]], Awaitable[dict[str, Any]]]


class NetworkReadyGate:
    """A pipe at which the new process waits. The process reads from the end `waiting`."""

    def __init__(self) -> None:
        self.waiting, self._sender = os.pipe()

    def open(self) -> None:
        with contextlib.suppress(BrokenPipeError):  # the process has already failed
            os.write(self._sender, b"\1")

    def close_write_end(self) -> None:
        """Close the daemon's end of the pipe, so that the gate cannot be opened any more.

        Safe to repeat.
        """
        if self._sender >= 0:
            os.close(self._sender)
            self._sender = -1

    def close(self) -> None:
        self.close_write_end()
        os.close(self.waiting)


async def start_during_network_setup(connect: Connect, begin: Begin) -> dict[str, Any]:
    """Connect the network and start the container at the same time. Return the answer of `begin`.

    `connect` gets a function, and can call it as soon as processes can enter the network sandbox.
    This call lets `begin` start the process before the network is complete. The call returns when
    `begin` sends its request or fails, so that the two do not compete for the CPU until then.

    If both operations fail, the network's error is raised.
    """
    entered: asyncio.Future[Sandbox] = asyncio.get_running_loop().create_future()
    gate, asked = NetworkReadyGate(), asyncio.Event()
    try:
        connected, started = await asyncio.gather(
            _connect(connect, entered, gate, asked),
            _begin(begin, entered, gate.waiting, asked),
            return_exceptions=True,
        )
    finally:
        gate.close()
    if isinstance(connected, BaseException):
        raise connected
    if isinstance(started, BaseException):
        raise started
    answer: dict[str, Any] = started
    return answer


async def _connect(
    connect: Connect,
    entered: "asyncio.Future[Sandbox]",
    gate: NetworkReadyGate,
    asked: asyncio.Event,
) -> None:
    async def enter(sandbox: Sandbox) -> None:
        entered.set_result(sandbox)
        await asked.wait()

    try:
        sandbox = await connect(enter)
        if not entered.done():
            entered.set_result(sandbox)
        gate.open()
    finally:
        gate.close_write_end()
        entered.cancel()  # this has no effect if the future already has a result


async def _begin(
    begin: Begin, entered: "asyncio.Future[Sandbox]", gate: int, asked: asyncio.Event
) -> dict[str, Any]:
    try:
        return await begin(await entered, gate, asked.set)
    finally:
        asked.set()
