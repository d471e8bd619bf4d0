"""Runs the log and the store of one manager as a process of its own, for benchmarks.

The Raft member, disk, transport, TLS and store are the real ones. The control loops of a leader do
not run. Orders arrive as lines of JSON on standard input, and results are written as lines of JSON
to standard output. The process ends when its standard input is closed, for example because the
benchmark was killed.
"""

import asyncio
import contextlib
import cProfile
import gc
import logging
import random
import sys
import time
from pathlib import Path

import msgspec
import uvloop
from aiohttp import web

from bench.consensus.load import Load, summary
from common.clock import SystemClock
from common.crypto.tls import (
    MANAGER,
    Credentials,
    client_context,
    peer_identity,
    require_role,
    server_context,
)
from common.errors import Conflict, ShoalError
from common.model.cluster import Cluster, ClusterSpec, RootCA
from common.model.service import Service, ServiceSpec
from common.state_backups.backup_key import new_backup_key
from common.version import VERSION
from common.wire import rpc
from common.wire.frames import receive_frames
from manager.manager import SingleTermProposer
from manager.raft.config import RaftConfig
from manager.raft.membership import AddLearner, PromoteLearner
from manager.raft.message import Member
from manager.raft.node import RaftNode, bootstrap
from manager.raft.peers import Peers
from manager.raft.raft_transport import PATH, make_dialer
from manager.raft.storage import FileStorage
from manager.state_backups.online_backup import live_backup
from manager.store.store import Store, Tx

PROMOTE_RETRY_S = 0.02
POLL_S = 0.005
STALL_POLL_S = 0.001
FILL_STEP = 250  # number of objects in one transaction
FILL_WRITERS = 8


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that a process gets at its start."""

    member: Member
    cluster_id: str
    directory: str
    front_port: int  # port for plain HTTP on loopback, for a client in another process
    root: str
    certificate: str
    key: str
    first: bool = False  # whether this is the first member of a new cluster
    profile: str = ""  # file for a cProfile of the whole process


class Fill(msgspec.Struct, frozen=True, kw_only=True):
    """An order to write `objects` objects with values of `size` bytes to the store."""

    objects: int
    size: int


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """An order for the process.

    With `load` and `add`, the writes of `load` continue until the manager `add` is added.
    """

    add: Member | None = None
    load: Load | None = None
    fill: Fill | None = None
    # Writes that run while the process creates a backup; `seconds` is ignored.
    backup: Load | None = None
    wait_version: int = 0


class News(msgspec.Struct, frozen=True, kw_only=True):
    """A message from the process. `at` is a time of the system's monotonic clock."""

    event: str  # "listening", "leading" (after the first write of the new term), "done" or "failed"
    at: float
    version: int = 0
    result: dict[str, float] = {}
    error: str = ""


class Process:
    """One manager of the cluster, from the start of its process to the end."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        credentials = Credentials(
            root=settings.root.encode(),
            certificate=settings.certificate.encode(),
            key=settings.key.encode(),
        )
        self._listening = server_context(credentials)
        self._store = Store(SystemClock())
        client = rpc.Client(client_context(credentials.root, credentials))
        self._client = client
        self._peers = Peers(make_dialer(client))
        self._raft = RaftNode(
            member_id=settings.member.id,
            config=RaftConfig(),
            disk=FileStorage(Path(settings.directory), settings.member.id),
            network=self._peers,
            machine=self._store,
            rng=random.Random(),
        )

    async def run(self) -> None:
        settings = self._settings
        if settings.first:
            disk = FileStorage(Path(settings.directory), settings.member.id)
            await bootstrap(disk, settings.member)
            await disk.close()
        gc.freeze()  # exclude existing objects from garbage collection, as the daemon does
        runners = [await self._serve_peers(), await self._serve_front()]
        try:
            async with asyncio.TaskGroup() as group:
                around = [
                    group.create_task(self._peers.run()),
                    group.create_task(self._raft.run()),
                    group.create_task(self._lead()),
                ]
                self._say("listening")
                await self._obey()
                for task in around:
                    task.cancel()
        finally:
            for runner in runners:
                await runner.cleanup()
            await self._client.close()

    def _say(self, event: str, **more: object) -> None:
        news = {"event": event, "at": time.monotonic(), "version": self._store.version, **more}
        sys.stdout.buffer.write(msgspec.json.encode(news) + b"\n")
        sys.stdout.buffer.flush()

    # Methods that receive orders and carry them out

    async def _obey(self) -> None:
        reader = asyncio.StreamReader()
        loop = asyncio.get_running_loop()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        while line := await reader.readline():
            order = msgspec.json.decode(line, type=Order)
            try:
                result = await self._do(order)
            except* (ShoalError, ValueError) as errors:
                self._say("failed", error=str(errors.exceptions[0]))
            else:
                self._say("done", result=result)

    async def _do(self, order: Order) -> dict[str, float]:
        match order:
            case Order(load=Load() as load, add=Member() as member):
                return await self._load_while_adding(load, member)
            case Order(load=Load() as load):
                return await self._load(load)
            case Order(backup=Load() as load):
                return await self._back_up_while_writing(load)
            case Order(add=Member() as member):
                await self._add(member)
                return {}
            case Order(fill=Fill() as fill):
                await self._fill(fill)
                return {"version": self._store.version}
        while self._store.version < order.wait_version:  # noqa: ASYNC110 - as often as is timed
            await asyncio.sleep(POLL_S)
        return {}

    async def _add(self, member: Member) -> None:
        await self._raft.change_members(AddLearner(member))
        while True:
            try:
                await self._raft.change_members(PromoteLearner(member.id))
                return
            except Conflict:  # the new manager does not have the whole log yet
                await asyncio.sleep(PROMOTE_RETRY_S)

    async def _load(self, load: Load, ended: asyncio.Event | None = None) -> dict[str, float]:
        """Write objects as `load` describes. Return the rate and the latencies of the writes.

        The writes end when `ended` is set. Without `ended`, they end after `load.seconds`.
        """
        began = time.monotonic()
        seconds: list[float] = []

        def go_on(now: float) -> bool:
            return not ended.is_set() if ended else now < began + load.seconds

        async def write_on(number: int) -> None:
            count = 0
            while go_on(before := time.monotonic()):
                await self._write(f"bench-{number}", load.payload(count))
                seconds.append(time.monotonic() - before)
                count += 1

        async with asyncio.TaskGroup() as group:
            for number in range(load.writers):
                group.create_task(write_on(number))
        return summary(seconds, time.monotonic() - began)

    async def _load_while_adding(self, load: Load, member: Member) -> dict[str, float]:
        """Write objects as `load` describes while the manager `member` is added.

        The manager is added after `load.seconds`. Return the result of `_load`, the time that it
        took to add the manager, and the longest time for which the event loop was blocked.
        """
        added = asyncio.Event()
        watch = Stalls()
        async with asyncio.TaskGroup() as group:
            loading = group.create_task(self._load(load, added))
            watching = group.create_task(watch.run())
            await asyncio.sleep(load.seconds)
            before, began = watch.longest_s, time.monotonic()
            await self._add(member)
            took = time.monotonic() - began
            added.set()
            watching.cancel()
        return loading.result() | {
            "transfer_s": took,
            "stall_ms": watch.longest_s * 1000,
            "stall_before_ms": before * 1000,
        }

    async def _back_up_while_writing(self, load: Load) -> dict[str, float]:
        """Create a backup in a file, as the API does, while asyncio tasks write objects.

        Return the result of `_load`, the duration and size of the backup, and the longest time for
        which the event loop was blocked.
        """
        await self._store.update(_put_cluster)
        ended, watch = asyncio.Event(), Stalls()
        status, now = self._raft.status, SystemClock().now()
        size = 0
        async with asyncio.TaskGroup() as group:
            loading = group.create_task(self._load(load, ended))
            watching = group.create_task(watch.run())
            await asyncio.sleep(0)
            began = time.monotonic()
            pieces = live_backup(
                self._store, self._settings.member.node_id, status.term, now, is_current=True
            )
            with open(f"{self._settings.directory}.backup", "wb") as file:  # noqa: ASYNC230
                while piece := await asyncio.to_thread(next, pieces, b""):  # noqa: TID251
                    size += file.write(piece)
            took = time.monotonic() - began
            ended.set()
            watching.cancel()
        return loading.result() | {
            "backup_s": took,
            "megabytes": size / 1e6,
            "stall_ms": watch.longest_s * 1000,
        }

    async def _fill(self, fill: Fill) -> None:
        async def put(numbers: range) -> None:
            def change(tx: Tx) -> None:
                for number in numbers:
                    _put(tx, f"object-{number}", f"{number:08d}".ljust(fill.size, "x"))

            await self._store.update(change)

        for first in range(0, fill.objects, FILL_STEP * FILL_WRITERS):
            last = min(first + FILL_STEP * FILL_WRITERS, fill.objects)
            async with asyncio.TaskGroup() as group:
                for begin in range(first, last, FILL_STEP):
                    group.create_task(put(range(begin, min(begin + FILL_STEP, last))))

    async def _write(self, name: str, payload: str) -> None:
        await self._store.update(lambda tx: _put(tx, name, payload))

    # Raft

    async def _lead(self) -> None:
        status = self._raft.status
        while True:
            if status.is_leader:
                with contextlib.suppress(ShoalError):
                    await self._lead_in(status.term)
                await self._store.close()
            now = self._raft.status
            status = await self._raft.wait_change(status) if now == status else now

    async def _lead_in(self, term: int) -> None:
        await self._raft.read_barrier()
        self._store.become_leader(SingleTermProposer(self._raft, term))
        await self._write("first", f"of term {term}")
        self._say("leading")
        status = self._raft.status
        while status.is_leader and status.term == term:
            status = await self._raft.wait_change(status)

    async def _serve_peers(self) -> web.AppRunner:
        async def take_in(request: web.Request) -> web.StreamResponse:
            transport = request.transport
            ssl_object = transport.get_extra_info("ssl_object") if transport else None
            require_role(peer_identity(ssl_object), self._settings.cluster_id, MANAGER)
            return await receive_frames(request, self._raft.receive)

        app = web.Application()
        app.add_routes([web.get(PATH, take_in)])
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        host, _, port = self._settings.member.address.rpartition(":")
        await web.TCPSite(runner, host, int(port), ssl_context=self._listening).start()
        return runner

    async def _serve_front(self) -> web.AppRunner:
        async def write(request: web.Request) -> web.Response:
            body = msgspec.json.decode(await request.read(), type=dict[str, str])
            await self._write(body["key"], body["value"])
            return web.Response(body=b"{}")

        app = web.Application()
        app.add_routes([web.post("/write", write)])
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", self._settings.front_port).start()
        return runner


class Stalls:
    """Measures the longest time for which the event loop is blocked."""

    def __init__(self) -> None:
        self.longest_s = 0.0

    async def run(self) -> None:
        while True:
            before = time.monotonic()
            await asyncio.sleep(STALL_POLL_S)
            self.longest_s = max(self.longest_s, time.monotonic() - before - STALL_POLL_S)


def _put(tx: Tx, name: str, payload: str) -> None:
    spec = ServiceSpec(name=name, labels={"payload": payload})
    old = tx.get(Service, name)
    fresh = Service(id=name, spec=spec)
    tx.put(fresh if old is None else msgspec.structs.replace(old, spec=spec))


def _put_cluster(tx: Tx) -> None:
    ca = RootCA(certificate="", key="", join_token_worker="", join_token_manager="")
    key = new_backup_key(random.Random(1))
    spec = ClusterSpec(name="bench")
    tx.put(Cluster(id="bench", spec=spec, root_ca=ca, release=VERSION, backup_key=key))


async def _run(settings: Settings) -> None:
    await Process(settings).run()


def main() -> None:
    settings = msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Settings)
    logging.basicConfig(level=logging.WARNING)
    profile = cProfile.Profile() if settings.profile else None
    if profile is not None:
        profile.enable()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_run(settings))
    if profile is not None:
        profile.disable()
        profile.dump_stats(settings.profile)


if __name__ == "__main__":
    main()
