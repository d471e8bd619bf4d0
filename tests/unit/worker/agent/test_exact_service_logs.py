"""Follows a service's numbered lines from the log files to the client, while sessions break.

The relay, the sender, the executor and the files are real. `make exact` tries many more seeds.
"""

import asyncio
import contextlib
import datetime as dt
import random
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from common.ids import IdGenerator
from common.protocol.dispatcher import LogChunk, LogCredit, LogEnd, LogRequest
from manager.dispatcher.requests.log_broker import LogRelay
from manager.dispatcher.requests.pending import PendingRequests
from tests.support import build
from tests.support.seeds import for_seeds
from tests.support.simulation.virtual_time import VirtualTimeLoop
from tests.unit.worker.logdrivers.sample_container import RECORD
from worker.agent import log_publisher
from worker.agent.executor import EngineExecutor
from worker.engine.logs import container_logs
from worker.engine.model.container import Container, ContainerState
from worker.runtime import logfile

TASKS = ("a", "b")


def now_ns(offset_s: int = 0) -> int:
    return round(asyncio.get_running_loop().time() * 1e9) + (10**9 + offset_s) * 10**9


class Node:
    """A node with two tasks. Its clock differs from the manager's."""

    def __init__(self, rng: random.Random, directory: Path) -> None:
        self.rng = rng
        self.offset_s = rng.choice((-100, 0, 100))
        self.table = PendingRequests(self.receive)
        self.relay = LogRelay(IdGenerator(rng), self.table, now_ns)
        self.session: asyncio.Task[None] | None = None
        self.inbox: asyncio.Queue[Any] = asyncio.Queue()
        self.logs = container_logs.ContainerLogs(
            directory=lambda task: directory / task, clock=self, follow=self.follow
        )
        self.containers, self.writers = {}, {}
        for task in TASKS:
            (directory / task).mkdir()
            record = msgspec.structs.replace(RECORD, id=task)
            self.containers[task] = Container(record, ContainerState(status="running"))
            self.writers[task] = logfile.LogWriter(str(directory / task / logfile.NAME), 2000, 500)
        self.unwritten = {(task, stream): b"" for task in TASKS for stream in (1, 2)}
        self.lines: dict[str, list[tuple[int, bytes]]] = {task: [] for task in TASKS}
        self.begun = dict(self.unwritten)
        self.count = 0

    def now(self) -> dt.datetime:
        return dt.datetime.fromtimestamp(now_ns(self.offset_s) / 1e9, dt.UTC)

    async def follow(self, container: Container, on: bool) -> None:
        """`write` always reports that the log has grown."""

    def write(self) -> None:
        """Write some lines at once, of which the last may be incomplete."""
        task, stream = key = self.rng.choice(list(self.unwritten))
        for _ in range(self.rng.choice((1, 1, 3, 30))):
            self.count += 1
            self.unwritten[key] += b"%d\n" % self.count
        cut = len(self.unwritten[key]) - self.rng.choice((0, 0, 1))
        data, self.unwritten[key] = self.unwritten[key][:cut], self.unwritten[key][cut:]
        self.writers[task].write(stream, data, now_ns(self.offset_s))
        *whole, self.begun[key] = (self.begun[key] + data).split(b"\n")
        self.lines[task] += [(stream, line) for line in whole]
        self.logs.on_new_output(task)

    def end(self) -> None:
        for task, container in self.containers.items():
            self.writers[task].close()
            self.lines[task] += [(s, rest) for s in (1, 2) if (rest := self.begun[task, s])]
            container.current.status = "exited"
            self.logs.on_new_output(task)

    def receive(self, node_id: str, message: Any) -> bool:
        if self.session is not None:
            self.inbox.put_nowait(message)
        return self.session is not None

    async def send(self, message: LogChunk | LogEnd) -> None:
        await asyncio.sleep(self.rng.choice((0, 0.1, 1)))
        if isinstance(message, LogEnd):
            self.table.on_reply("n", message)
        else:
            self.table.on_reply("n", msgspec.convert(msgspec.to_builtins(message), LogChunk))

    async def serve(self) -> None:
        engine = SimpleNamespace(
            find=self.containers.get,
            streams=SimpleNamespace(
                logs=lambda task, query: container_logs.flatten_batches(
                    self.logs.read_batches(self.containers[task], query)
                )
            ),
        )
        executor = EngineExecutor(engine, None, None, None, None, peers=None, sockets=None)
        executor._must_find = str  # the containers have the ids of their tasks
        senders = {}
        async with asyncio.TaskGroup() as group:
            while message := await self.inbox.get():
                if isinstance(message, LogRequest):
                    senders[message.request_id] = sender = log_publisher.LogSender(
                        message, executor, lambda _: asyncio.sleep(0, True), self.send
                    )
                    group.create_task(sender.run())
                elif isinstance(message, LogCredit):
                    senders[message.request_id].on_message(message)

    def connect(self, group: asyncio.TaskGroup) -> None:
        self.inbox, self.session = asyncio.Queue(), group.create_task(self.serve())
        self.relay.on_node_connected("n")

    def disconnect(self) -> None:
        assert self.session
        self.session.cancel()
        self.session = None
        self.table.on_disconnected("n")


async def play(seed: int, directory: Path, troubles: str) -> None:
    rng = random.Random(seed)
    node, tail = Node(rng, directory), rng.choice((-1, -1, 0, 2, 40))
    seen: dict[str, list[tuple[int, bytes]]] = {task: [] for task in TASKS}

    async def client() -> None:
        request = LogRequest(request_id="", task_ids=(), follow=True, tail=tail)
        tasks = [msgspec.structs.replace(build.task(id=task), node_id="n") for task in TASKS]
        async with contextlib.aclosing(node.relay.read(request, tasks)) as lines:
            async for line in lines:
                if not line.data.startswith(b"warning"):
                    seen[line.task_id].append((line.stream, line.data.rstrip()))
                await asyncio.sleep(rng.choice((0, 0, 0, 0.3)))

    for _ in range(rng.randrange(6)):
        node.write()
    first = {task: max(len(node.lines[task]) - tail, 0) if tail >= 0 else 0 for task in TASKS}
    await asyncio.sleep(1)
    async with asyncio.TaskGroup() as group:
        if rng.random() < 0.8:
            node.connect(group)
        reading = group.create_task(client())
        await asyncio.sleep(0.001)
        for _ in range(40):
            if rng.random() < 0.6:
                node.write()
            elif node.session:
                node.disconnect()
            else:
                node.connect(group)
            if "clock" in troubles and rng.random() < 0.1 and all(seen.values()):
                node.offset_s += rng.choice((-5, 5))
            await asyncio.sleep(rng.choice((0, 0, 0.05, 2)))
        node.end()
        if not node.session:
            node.connect(group)
        await asyncio.sleep(3600)
        node.disconnect()
        reading.cancel()
    for task in TASKS:
        got, wanted = seen[task], node.lines[task][first[task] :]
        if "clock" in troubles:  # docs/guides/logs.md allows lines twice then
            assert set(wanted) <= set(got)
        else:  # the order of the two streams' last lines is open, if they are incomplete
            assert (got[:-2], sorted(got)) == (wanted[:-2], sorted(wanted))


@pytest.mark.parametrize("troubles", ["sessions", "sessions and clock"])
def test_a_client_gets_each_line_once(troubles: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def check(seed: int) -> None:
        monkeypatch.setattr(log_publisher, "CHUNK_BYTES", (1, 500, 1 << 16)[seed % 3])
        with (
            tempfile.TemporaryDirectory(dir="/dev/shm") as directory,
            asyncio.Runner(loop_factory=VirtualTimeLoop) as runner,
        ):
            runner.run(play(seed, Path(directory), troubles))

    for_seeds(check, 20)
