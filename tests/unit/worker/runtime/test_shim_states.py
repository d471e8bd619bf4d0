"""Uses the connection to shims of each release, which are slow, refuse, or die at any moment.

`make exact` tries many more seeds.
"""

import asyncio
import contextlib
import os
import random
import socket
from pathlib import Path
from typing import Any

import pytest

from common.errors import Unavailable
from tests.support.seeds import for_seeds
from tests.support.simulation.virtual_time import VirtualTimeLoop
from worker.runtime import ipc, shim_client, shim_states
from worker.runtime.shim_client import ShimClient

INSTALLED = "0.3.0+a"


class Shim:
    """The shim of a node, and its successors. `code` is None for release 0.1.0."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.loop = rng, asyncio.get_running_loop()
        self.code = rng.choice((None, None, "0.2.0+a", "0.2.0+a", INSTALLED))
        self.renews, self.exits = rng.random() < 0.5, rng.random() < 0.8
        self.mortality = rng.choice((0, 0.1, 0.3))
        self.running: set[str] = set()
        self.socket: socket.socket | None = None
        self.deaths, self.faults = 0, []

    def connect(self) -> socket.socket:
        if self.rng.random() < 2 * self.mortality:
            raise OSError("it cannot start")
        self.hang_up()
        self.socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self.loop.add_reader(self.socket, self.read)
        return theirs

    def hang_up(self, new_code: bool = False) -> None:
        self.code = INSTALLED if new_code else self.code
        if self.socket:
            self.loop.remove_reader(self.socket)
            self.socket.close()
            self.socket = None

    def perhaps_die(self) -> None:
        if self.rng.random() < self.mortality / 2:
            self.deaths += 1
            self.hang_up(new_code=self.rng.random() < 0.2)

    def send(self, **message: Any) -> None:
        if self.socket:
            with contextlib.suppress(OSError):
                ipc.send(self.socket, message)

    def read(self) -> None:
        try:
            message, fds = ipc.receive(self.socket)
        except (EOFError, OSError):
            return self.hang_up()
        for fd in fds:
            os.close(fd)
        self.loop.call_later(self.rng.choice((0, 0, 1)), self.answer, self.socket, message)

    def answer(self, connection: socket.socket, message: dict[str, Any]) -> None:
        self.perhaps_die()
        if connection is not self.socket:
            return
        op, number = message["op"], message["n"]
        if op == "renew":
            self.faults += ["0.1.0 does not know renew"] * (self.code is None)
            return self.hang_up(True) if self.renews else self.send(n=number, error="no")
        if op == "start":
            self.running.add(message["container"])
        for name in self.running if op == "list" else ():
            self.send(event="container", container=name, running=True)
        hello = {"pid": 1} | ({"code": self.code} if self.code else {})
        self.send(n=number, ok=hello if op == "hello" else message)
        if op == "bye":
            self.faults += ["bye while containers run"] * bool(self.running)
            if self.exits:
                self.hang_up(new_code=True)
        self.perhaps_die()

    def end(self, name: str) -> None:
        self.running.discard(name)
        self.send(event="exit", container=name)


async def play(seed: int) -> None:
    rng, losses = random.Random(seed), asyncio.Queue[None]()
    shim = Shim(rng)
    asyncio.get_running_loop().set_exception_handler(lambda _, why: shim.faults.append(why))
    client = ShimClient(Path(), Path(), Path(), lambda _: None, lambda: losses.put_nowait(None))
    client._connect, client._code = shim.connect, INSTALLED

    async def engine() -> None:
        while True:
            try:
                await client.open()
            except Unavailable:
                await asyncio.sleep(1)
            else:
                await losses.get()
                assert shim.mortality or shim.deaths, "a loss was reported without a reason"

    async def container(name: str) -> None:
        await asyncio.sleep(rng.choice((0, 1, 2, 5, 20)) + 5 * (not shim.mortality))
        try:
            for op in ("attach", "start")[rng.randrange(2) :]:
                async with asyncio.timeout(60):
                    answer = await client.request(op, container=name)
                assert (answer["op"], answer["container"]) == (op, name)
                await asyncio.sleep(rng.choice((0, 1, 3)))
        except Unavailable:
            assert shim.mortality, "a request failed without a reason"
            with contextlib.suppress(Unavailable):
                await client.request("forget", container=name)
        shim.end(name)

    async with asyncio.TaskGroup() as group:
        running = group.create_task(engine())
        await asyncio.gather(*(container(str(number)) for number in range(rng.randrange(6))))
        shim.deaths += bool(shim.mortality)
        shim.mortality = 0
        await asyncio.sleep(100)
        assert client._state in shim_states.SENDING
        assert shim.code == INSTALLED or not shim.exits, "the shim was not replaced"
        if not shim.deaths and rng.random() < 0.5:
            await client.open()
        running.cancel()
    await client.close()
    shim.hang_up()
    assert not shim.faults


def test_requests_are_answered_and_old_shims_are_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    taken = set()

    def step(*args: Any) -> shim_states.Transition:
        taken.add(args)
        return shim_states.next_transition(*args)

    def check(seed: int) -> None:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            runner.run(play(seed))

    monkeypatch.setattr(shim_client, "next_transition", step)
    monkeypatch.setattr(shim_client, "_interpreter", lambda: os.open(os.devnull, os.O_RDONLY))
    for_seeds(check, 400)
    every = {(state, event) for state, steps in shim_states.STEPS.items() for event in steps}
    assert every <= taken or "SEED" in os.environ
