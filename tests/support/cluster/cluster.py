"""The simulated cluster: real daemons on simulated machines, and the commands of their users."""

import asyncio
import contextlib
import errno
import gc
import itertools
import logging
import random
import re
import shlex
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from common.config import RaftTiming
from common.ids import IdGenerator
from common.log import shorten_disconnect_log
from common.model.access_control import ALL_STACKS, AccessRole, Caller
from common.model.deployment import RUNNING, Deployment
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task
from manager.manager import Manager
from manager.orchestrator.update import is_in_progress
from manager.store.view import View
from node.api.access.authentication import IDENTIFY
from tests.support.cluster import stand_ins, visitors
from tests.support.cluster.command import Command, Result
from tests.support.cluster.machine import Machine
from tests.support.cluster.network import INTERNET, Network, Transport, os_error
from tests.support.cluster.proxy import Proxies
from tests.support.cluster.registry import Registry
from tests.support.cluster.shim import Process
from tests.support.waiting import until

ROOT = Caller(name="root", via="user", role=AccessRole.ADMIN, stacks=(ALL_STACKS,))
# Raft's ticks are most of an idle cluster's CPU time, and a manager without peers needs few.
LONE_MANAGER = RaftTiming(heartbeat_ms=4000, election_min_ms=12_000, election_max_ms=24_000)
WITH_PEERS = RaftTiming()
_MEMORY_DISK = Path("/dev/shm")
_YOUNG_OBJECTS = 100_000


class SimulatedCluster:
    """Use `simulated_cluster` to get one."""

    def __init__(
        self, root: Path, shared: Path, seed: int | None, settings: Mapping[str, Any]
    ) -> None:
        self.seed = seed
        self.ids = _AscendingIds() if seed is None else IdGenerator(random.Random(seed))
        self.machines: list[Machine] = []
        self.network = Network()
        self.network.find_forwarded = partial(visitors.find_published, self)
        self.proxies = Proxies(self)
        self.registry = Registry()
        self.network.listen(INTERNET, 443).serve(lambda _: self.registry.server())
        self.project = root / "project"  # where commands run; the machines do not have it
        self.project.mkdir()
        self.shared = shared  # for bind mounts; all machines have it
        self.started: list[Process] = []  # all processes so far, the latest last
        # Called before a process starts. It may replace the process's program.
        self.on_start: Callable[[Process], object] = lambda process: None
        self.crashes: list[str] = []  # the tracebacks that daemons have logged
        self.command: Command | None = None  # the one that runs now
        self._root = root
        self._settings = settings
        self._terminal = asyncio.Lock()  # commands share this process's directory and stdout

    # Machines

    def __getitem__(self, name: str) -> Machine:
        return {machine.name: machine for machine in self.machines}[name]

    async def add_machine(self, name: str, **settings: Any) -> Machine:
        """Start a machine that is in no cluster. `settings` are those of `shoald.toml`."""
        address = f"192.0.2.{len(self.machines) + 1}"
        machine = Machine(self, name, address, self._root / name, **{**self._settings, **settings})
        self.machines.append(machine)
        await machine.start()
        return machine

    async def join(self, name: str, role: str = "worker") -> Result:
        """Run `shoal swarm join` on the machine `name`."""
        token = (await self.shoal(f"swarm join-token --quiet {role}")).stdout.strip()
        return await self.attempt(f"swarm join --token {token} {self.leader.address}", on=name)

    def find_leader(self) -> Machine | None:
        leaders = {
            machine.manager.raft.status.term: machine
            for machine in self.machines
            if machine.manager and machine.manager.is_leader and not machine.process.is_stopped
        }
        return leaders[max(leaders)] if leaders else None

    @property
    def leader(self) -> Machine:
        machine = self.find_leader()
        assert machine is not None, "the cluster has no leader"
        return machine

    @property
    def manager(self) -> Manager:
        """The leader's manager, with its `store`, `api` and `leader_components`."""
        assert self.leader.manager is not None
        return self.leader.manager

    def view(self) -> View:
        """Return the newest state that a running manager has."""
        stores = [machine.manager.store for machine in self.machines if machine.manager]
        return max(stores, key=lambda store: store.version).view()

    def running(self, service: str = "") -> list[Process]:
        """Return the processes that really run, whatever the managers believe."""
        processes = [
            process
            for machine in self.machines
            for process in machine.shim.processes.values()
            if process.is_running and service in ("", process.service)
        ]
        return sorted(processes, key=lambda process: (process.name, process.started_s))

    # Commands

    def write(self, files: Mapping[str, str]) -> None:
        """Write files of the project."""
        for name, text in files.items():
            path = self.project / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    async def attempt(
        self,
        line: str,
        *words: str,
        on: str = "",
        caller: Caller = ROOT,
        env: Mapping[str, str | None] | None = None,
        stdin: str = "",
        directory: Path | None = None,
    ) -> Result:
        """Run `shoal LINE WORDS` on the machine `on`, by default on a manager that answers."""
        async with self._terminal:
            host = f"unix:///{on or self._default_machine().name}"
            self.command = Command(partial(self.connect_to_api, caller=caller))
            arguments = ["-H", host, *shlex.split(line), *words]
            try:
                return await self.command.run(
                    arguments, directory or self.project, env or {}, stdin
                )
            finally:
                self.command = None

    async def shoal(self, line: str, *words: str, **options: Any) -> Result:
        """Do the same as `attempt`, but the command has to succeed."""
        result = await self.attempt(line, *words, **options)
        assert result.exit_code == 0, "\n".join([f"shoal {line}", result.output, *self.crashes])
        return result

    def connect_to_api(self, name: str, caller: Caller = ROOT) -> Transport:
        machine = self[name]
        if machine.api_socket.is_closed:
            raise os_error(errno.ECONNREFUSED)
        identity = {IDENTIFY: lambda: caller}
        address = machine.address
        return self.network.connect(address, address, machine.api_socket, **identity)

    def _default_machine(self) -> Machine:
        managers = (each for each in self.machines if each.is_responsive and each.manager)
        return next(managers, self.machines[0])

    # Time

    async def until(self, condition: Callable[[], object], deadline_s: float = 300) -> None:
        await until(lambda: self.crashes or condition(), deadline_s=deadline_s, period_s=0.1)
        assert not self.crashes, self.crashes[0]

    async def settle(self, quiet_s: float = 6, deadline_s: float = 300) -> bool:
        """Wait until nothing is being rolled out, and no task has changed for `quiet_s`.

        Return False if that is not so within `deadline_s`, as in a crash loop.
        """
        now = asyncio.get_running_loop().time
        began_s = changed_s = now()
        before = None
        while now() - began_s < deadline_s:
            tasks = self._tasks_at_rest()
            if tasks is None or tasks != before:
                changed_s = now()
            elif now() - changed_s >= quiet_s:
                return True
            before = tasks
            await asyncio.sleep(0.5)
        return False

    def _tasks_at_rest(self) -> list[Task] | None:
        if self.find_leader() is None:
            return None
        view = self.view()
        is_deploying = any(deployment.state == RUNNING for deployment in view.all(Deployment))
        if is_deploying or any(map(is_in_progress, view.all(Service))):
            return None
        return view.find(Task)

    async def _form(self, managers: int, workers: int) -> None:
        await self.add_machine("m1")
        await self.shoal("swarm init")
        roles = {f"m{number}": "manager" for number in range(2, managers + 1)}
        roles |= {f"w{number}": "worker" for number in range(1, workers + 1)}
        for name, role in roles.items():
            await self.add_machine(name)
            result = await self.join(name, role)
            assert result.exit_code == 0, result.output
        await self.until(
            lambda: all(node.status.state is NodeState.READY for node in self.view().all(Node))
        )

    async def _close(self) -> None:
        for machine in self.machines:
            machine.kill_daemon()
        for machine in self.machines:
            for process in machine.daemon_processes:
                await process.reap()
        self.network.close()
        await asyncio.sleep(0)
        await self.registry.server.shutdown(0)


@contextlib.asynccontextmanager
async def simulated_cluster(
    managers: int = 1, workers: int = 0, *, seed: int | None = None, **settings: Any
) -> AsyncIterator[SimulatedCluster]:
    """Yield a cluster of the managers m1, m2 … and the workers w1, w2 …, on a `VirtualTimeLoop`.

    Without a `seed`, ids ascend, so that a tie is broken in the same way after a change of the
    product. `settings` are those of all daemons; if a lone manager will get peers, give it
    `raft=WITH_PEERS`. A traceback in a daemon's log fails the test.
    """
    if managers == 1:
        settings.setdefault("raft", LONE_MANAGER)
    parent = _MEMORY_DISK if _MEMORY_DISK.is_dir() else None  # noqa: ASYNC240
    with (
        tempfile.TemporaryDirectory(prefix="shoal-sim-", dir=parent) as root,
        # The product takes no bind mount below /dev or /tmp for data.
        tempfile.TemporaryDirectory(prefix="shoal-sim-", dir="/var/tmp") as shared,
        pytest.MonkeyPatch.context() as patch,
        _rare_garbage_collections(),
    ):
        cluster = SimulatedCluster(Path(root), Path(shared), seed, settings)
        stand_ins.install(patch, cluster, Path(root))
        crash_log = _CrashLog(cluster.crashes)
        logging.root.addHandler(crash_log)
        try:
            if managers:  # or else the test adds all machines
                await cluster._form(managers, workers)
            yield cluster
            assert not cluster.crashes, cluster.crashes[0]
        finally:
            logging.root.removeHandler(crash_log)
            logging.disable()  # killed daemons complain about their closed files
            try:
                await cluster._close()
            finally:
                logging.disable(logging.NOTSET)


@contextlib.contextmanager
def _rare_garbage_collections() -> Iterator[None]:
    """Most objects of a cluster live until its end, so earlier collections would find little."""
    thresholds = gc.get_threshold()
    gc.set_threshold(_YOUNG_OBJECTS, 2, 2)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


class _AscendingIds(IdGenerator):
    def __init__(self) -> None:
        super().__init__(random.Random(0))
        self._numbers = itertools.count()

    def new(self) -> str:
        prefix = f"i{next(self._numbers):05x}"
        return prefix + super().new()[len(prefix) :]


class _CrashLog(logging.Handler):
    def __init__(self, crashes: list[str]) -> None:
        super().__init__(logging.ERROR)
        self._crashes = crashes

    def emit(self, record: logging.LogRecord) -> None:
        if record.name == "aiohttp.server":
            shorten_disconnect_log(record)  # as in a daemon
        if record.exc_info and not _is_tie_in_shutdown(text := self.format(record)):
            self._crashes.append(text)


def _is_tie_in_shutdown(traceback: str) -> bool:
    """aiohttp logs this if a request ends in the very turn in which its shutdown stops waiting.

    The response has been sent by then. Virtual time makes such a tie likely.
    """
    # Since Python 3.13, a line of markers follows the call.
    tie = r"_handler_waiter\.set_result\(None\)[\s~^]+asyncio\.exceptions\.InvalidStateError"
    return re.search(tie, traceback) is not None
