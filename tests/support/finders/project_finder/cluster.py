"""Runs the API, the store and the leader's loops in virtual time, and the commands against them.

Nothing runs between two calls. Requests take no socket, so that time can jump.
"""

import asyncio
import contextlib
import functools
import json
import logging
import os
import random
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from aiohttp import web
from click.testing import CliRunner
from msgspec.structs import replace

from cli.client import client
from cli.client.errors import ApiError, CliError
from cli.main import shoal
from common import reason_codes
from common.ids import IdGenerator
from common.model.deployment import RUNNING, Deployment
from common.model.node import EngineDescription
from common.model.service import Service
from common.version import VERSION
from manager import leader_loops
from manager.control.loop import Loop
from manager.deployments.compose_rules import ComposeRules
from manager.deployments.deployer import Deployer
from manager.deployments.garbage_collector import GarbageCollector
from manager.dispatcher import status_updates
from manager.orchestrator.task_reaper import Reaper
from manager.orchestrator.volume_home_reconciler import VolumeHomeReconciler
from manager.scheduler.scheduler import Scheduler
from manager.volume_operations.stack_ownership import VolumeOwnerReconciler
from node.api.app import make_app
from node.listeners.leader_proxy import CALLER_HEADER
from tests.support import build
from tests.support.api_daemon import api_daemon, manager_on
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.support.finders.project_finder.node import Node
from tests.support.finders.volume_finder.reports import Reports
from tests.support.simulation.virtual_time import VirtualTimeLoop

TICK_S = 6.0  # longer than the watch of a new task, so that a deployment takes few passes
TICKS_MAX = 100
PASSES_MAX = 500  # in one instant; more mean that loops undo each other's work
ADMIN = {"Name": "root", "Via": "access", "Role": "admin", "Stacks": ["*"]}


class Answer(NamedTuple):
    is_success: bool
    text: str


class _Connection(asyncio.Transport):
    """Collects one response."""

    def __init__(self) -> None:
        super().__init__()
        self.data = b""
        self.closed = asyncio.Event()

    def write(self, data: Any) -> None:
        self.data += bytes(data)

    def is_closing(self) -> bool:
        return self.closed.is_set()

    def close(self) -> None:
        self.closed.set()


class Cluster:
    """A cluster of one node. It serves many sequences, because its start takes long."""

    def __init__(self, runner: asyncio.Runner, daemon: Any, server: web.Server) -> None:
        self._runner = runner
        self._daemon = daemon
        self._server = server
        self._caller: Mapping[str, object] = ADMIN

    @contextlib.contextmanager
    def emptied(self, directory: Path) -> Iterator[None]:
        """Begin with an empty store, and with a new node whose files are in `directory`."""
        self.store = memory_store()
        self.node = Node(directory)
        self._reports = Reports(self.store, self.node)
        reporting = self._runner.get_loop().create_task(self._reports.run())
        try:
            with self.store.watch() as self._watcher:
                self._runner.run(self._begin())
                yield
        finally:
            reporting.cancel()
            self._runner.run(asyncio.wait([reporting]))
            self._runner.run(self.store.close())

    async def _begin(self) -> None:
        ids = IdGenerator(random.Random(1))
        manager = self._daemon.manager = manager_on(self.store, ids)
        manager.dispatcher.local_volumes = self.node
        node = build.node("m1")
        self.node.machine.node_id = node.id
        objects = (build.cluster(waits_for_homes=True), node)
        await self.store.update(lambda tx: [tx.put(each) for each in objects])
        engine = EngineDescription(engine_version=VERSION)
        await self._reports.connect(self.node.machine, replace(node.description, engine=engine))
        self._loops: list[Loop] = [
            *leader_loops.service_loops(ids, Scheduler(stacks=ComposeRules())),
            Deployer(manager.api.deployments, manager.leader_components.routes),
            VolumeHomeReconciler(),
            VolumeOwnerReconciler(),
            Reaper(),
            GarbageCollector(),
        ]
        self._watcher.take_events()
        for loop in self._loops:
            list(loop.load_state(self.store.view()))

    def run(
        self, words: Sequence[str], caller: Mapping[str, object], shell: Mapping[str, str]
    ) -> Answer:
        """Run `shoal WORDS` in the current directory."""
        self._caller = caller
        result = CliRunner().invoke(shoal, ["-H", "unix:///none", *words], env=shell)
        self._caller = ADMIN
        match result.exception:
            case None | SystemExit():
                return Answer(not result.exit_code, result.output)
            case ApiError(status=500):
                raise result.exception
            case CliError() as error:
                return Answer(False, f"{result.output}Error: {error}\n")
            case error:
                raise error

    def call(self, method: str, path: str, body: object = None, query: Any = None, **_: Any) -> Any:
        """Take the place of `Client.call`."""
        payload = b"" if body is None else json.dumps(body).encode()
        request = (
            f"{method} {client._url(path, query)} HTTP/1.0\r\n"
            f"{CALLER_HEADER}: {json.dumps(self._caller)}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(payload)}\r\n\r\n"
        )
        exchange = self._exchange(request.encode() + payload)
        response = self._runner.get_loop().run_until_complete(exchange)
        head, _, text = response.decode().partition("\r\n\r\n")
        status_line, *lines = head.split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        status = int(status_line.split()[1])
        if status >= 400:
            reason = headers.get(reason_codes.HEADER, "")
            raise ApiError(status, json.loads(text)["message"], reason)
        return json.loads(text or "null")

    async def _exchange(self, request: bytes) -> bytes:
        connection = _Connection()
        protocol = self._server()
        protocol.connection_made(connection)
        protocol.data_received(request)
        await connection.closed.wait()
        protocol.connection_lost(None)
        return connection.data

    def settle(self) -> None:
        """Let time pass until all deployments and updates have ended."""
        self._runner.get_loop().run_until_complete(self._settle())

    async def _settle(self) -> None:
        for _ in range(TICKS_MAX):
            await self._lead()
            while statuses := await self.node.work(self.store.view()):
                nodes = dict.fromkeys(statuses, self.node.machine.node_id)
                write = functools.partial(
                    status_updates.store_statuses, statuses=statuses, node_of=nodes
                )
                await self.store.update(write)
                await self._lead()
            if self._reports.has_news(self.node.machine):
                self._reports.send(self.node.machine)
            elif not self._is_busy():
                return
            await asyncio.sleep(TICK_S)
        raise AssertionError("a deployment or update does not end")

    def _is_busy(self) -> bool:
        view = self.store.view()
        updates = (service.update_status for service in view.all(Service))
        if any(update is not None and update.state == "updating" for update in updates):
            return True
        return any(deployment.state == RUNNING for deployment in view.all(Deployment))

    async def _lead(self) -> None:
        """Do what `manager.control.loop.run` does, for all loops in turn, until none is due."""
        now = LoopClock().now()
        for _ in range(PASSES_MAX):
            for event in self._watcher.take_events():
                for loop in self._loops:
                    kinds = getattr(loop, "kinds", None)
                    if kinds is None or type(event.object) in kinds:
                        loop.on_event(event)
            for loop in self._loops:
                if loop.is_dirty or (loop.wake_at is not None and loop.wake_at <= now):
                    await self.store.update(functools.partial(loop.reconcile, now=now))
                    break
            else:
                return
        raise AssertionError("the loops do not come to rest")


@contextlib.contextmanager
def open_cluster(directory: Path) -> Iterator[Cluster]:
    """Start the daemon, and send all commands of this process to it."""
    resources = contextlib.AsyncExitStack()
    with (
        pytest.MonkeyPatch.context() as patch,
        asyncio.Runner(loop_factory=VirtualTimeLoop) as runner,
    ):

        async def start() -> Cluster:
            daemon: Any = await resources.enter_async_context(api_daemon(directory, patch))
            daemon.clock = LoopClock()
            await daemon.networks.close()  # its timers would fire at each jump of the time
            app = web.AppRunner(make_app(daemon, forwarded=True), access_log=None)
            await app.setup()
            resources.push_async_callback(app.cleanup)
            assert app.server is not None
            return Cluster(runner, daemon, app.server)

        patch.setattr(os, "fsync", lambda _: None)  # no power is cut
        logging.disable(logging.WARNING)  # about the fake kernel
        resources.callback(logging.disable, logging.NOTSET)
        cluster = runner.run(start())
        patch.setattr(client.Client, "call", staticmethod(cluster.call))
        patch.setattr(client.Client, "require_shoal_daemon", lambda _: None)
        patch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
        patch.setenv("GIT_CEILING_DIRECTORIES", str(directory.parent))
        try:
            yield cluster
        finally:
            runner.run(resources.aclose())
