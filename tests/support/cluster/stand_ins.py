"""Replaces what the product gets from its machine: clock, threads, sockets, disk and kernel.

This is the whole difference between a simulated daemon and a real one. Nothing here may decide what
the product decides.
"""

import asyncio
import datetime as dt
import errno
import fcntl
import functools
import math
import os
import random
import socket
import sqlite3
import ssl
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
from aiohttp import web_app
from msgspec.structs import replace

from cli.client.connection import UnixConnection
from cli.waiting.drain import wait_drained
from cli.waiting.manager_retry import ManagerRetry
from common.asyncio_tasks import run_in_own_thread
from common.crypto import tls
from common.health.boot_watch import CpuSample
from common.host import memory_tuning, port_owners
from common.protocol.task_usage import TaskUsage
from common.to_process import run_in_process
from manager.ca import authority
from manager.raft.node import RaftNode
from manager.raft.storage import FileStorage
from manager.raft.wal_preallocation import SegmentPreallocator
from node import agent_factory
from node.daemon import Daemon
from node.host import address
from node.host.disk_space_monitor import DiskSpaceMonitor
from node.host.host_change_watcher import HostChangeWatcher
from node.listeners.cluster_server import ClusterServer
from node.listeners.unauthenticated_limits import UnauthenticatedConnection
from tests.support.cluster import daemon_process, network, tls_cache
from tests.support.cluster.daemon_process import CURRENT, current_machine
from tests.support.cluster.image_layers import open_merged_copy
from tests.support.cluster.network import Listener, os_error
from tests.support.cluster.overlay import SimulatedNetworks
from tests.support.cluster.product_names import replace_everywhere
from tests.support.fakes.memory_proposer import START
from tests.support.inline import run_inline
from tests.support.simulation.virtual_time import VirtualTimeLoop
from worker.agent.executor import EngineExecutor
from worker.engine import container_create, start_preflight
from worker.engine.apparmor import AppArmor
from worker.engine.filesystem.tmpfs_files import TmpfsFiles
from worker.engine.memory_slots import MemorySlots
from worker.engine.model.container import Container
from worker.engine.stats_collector import StatsCollector
from worker.images.image_gc import ImageCleaner
from worker.network import proc_net_sockets, socket_diag
from worker.pressure.disk_guard import DiskGuard
from worker.pressure.memory_guard import MemoryGuard
from worker.probes.port_checker import PortChecker
from worker.runtime import capabilities
from worker.runtime.cgroups import machine_memory
from worker.runtime.cgroups.base import SupportedLimits
from worker.runtime.cgroups.v2 import CgroupV2
from worker.runtime.seccomp.default import FilterCache
from worker.volumes import host_paths
from worker.volumes.mount import MountFailure, attach

if TYPE_CHECKING:
    from tests.support.cluster.cluster import SimulatedCluster

Patch = pytest.MonkeyPatch

_MODULES_WITH_DATES = (
    "cli.commands.cluster.access",
    "cli.deploy.promotion",
    "cli.deploy.stack_images",
    "cli.output.format",
    "cli.output.logs",
    "common.crypto.tls",
    "worker.images.load_and_save",
)
# Their threads exchange data with the event loop, so they cannot run inline.
_MODULES_WITH_THREADS = ("worker.engine.filesystem.tar_pipe", "worker.backups.staging")


def install(patch: Patch, cluster: "SimulatedCluster", root: Path) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop), "the simulated cluster needs virtual time"
    # aiohttp would keep the daemons of earlier clusters in this cache.
    web_app._cached_build_middleware.cache_clear()
    _replace_processes(patch, loop)
    _replace_clock(patch, loop, cluster)
    _replace_sockets(patch, loop, cluster)
    _replace_disk(patch, cluster)
    _replace_containers(patch)
    _replace_image_mounts(patch, root)
    _replace_measurements(patch)
    _replace_terminal(patch, cluster, root)
    tls_cache.install(patch)
    cluster.proxies.install(patch)


def _replace_processes(patch: Patch, loop: VirtualTimeLoop) -> None:
    def create_raft_node(**given: Any) -> RaftNode:
        return RaftNode(**given | {"rng": current_machine().new_rng("raft")})

    replace_everywhere(patch, run_in_process, run_inline)
    for function in (authority.CertificateAuthority.__init__, authority.sign_node_certificate):
        patch.setitem(function.__kwdefaults__, "run", run_inline)
    inline = functools.partial(loop.run_in_executor, None)
    replace_everywhere(patch, run_in_own_thread, inline, but=_MODULES_WITH_THREADS)
    replace_everywhere(patch, memory_tuning.freeze_gc, _ignore)
    replace_everywhere(patch, memory_tuning.trim_modules, _ignore)
    patch.setattr(asyncio.Handle, "_run", daemon_process.run_unless_stopped)
    patch.setattr(loop, "_task_factory", daemon_process.create_task)
    patch.setattr("manager.manager.RaftNode", create_raft_node)
    patch.setattr("manager.dry_run.simulation._YIELD_S", 0)
    patch.setattr("node.daemon.is_host_shutting_down", bool)
    for module in ("manager.routes.probes", "worker.proxy.http_status_check"):
        patch.setattr(f"{module}.random", random.Random(0))
    patch.delenv("NOTIFY_SOCKET", raising=False)


def _replace_clock(patch: Patch, loop: VirtualTimeLoop, cluster: "SimulatedCluster") -> None:
    def sleep(seconds: float) -> None:
        if cluster.command is not None and CURRENT.get(None) is None:
            cluster.command.sleep(seconds)

    class Datetime(dt.datetime):
        @classmethod
        def now(cls, tz: dt.tzinfo | None = None) -> Any:
            return dt.datetime.fromtimestamp(clock.time(), tz)

    clock = SimpleNamespace(**vars(time))
    clock.sleep = sleep
    clock.monotonic = loop.time
    clock.monotonic_ns = lambda: round(loop.time() * 1e9)
    clock.time = lambda: START.timestamp() + loop.time()
    clock.time_ns = lambda: round(clock.time() * 1e9)
    replace_everywhere(patch, time, clock)
    for function in (wait_drained, ManagerRetry.__init__):
        virtual = {time.monotonic: loop.time, time.sleep: sleep}
        defaults = tuple(virtual.get(value, value) for value in function.__defaults__ or ())
        patch.setattr(function, "__defaults__", defaults)
    for module in _MODULES_WITH_DATES:
        patch.setattr(f"{module}.dt", SimpleNamespace(**vars(dt) | {"datetime": Datetime}))


def _replace_sockets(patch: Patch, loop: VirtualTimeLoop, cluster: "SimulatedCluster") -> None:
    def bind(host: str, port: int, *_: object, **__: object) -> Listener:
        return cluster.network.listen(network.local_address(), port, host)

    async def create_server(make: Callable[[], Any], *, sock: Listener, **_: object) -> Listener:
        sock.serve(lambda _: make())
        return sock

    for method in ("connect", "connect_ex", "sendto"):
        patch.setattr(socket.socket, method, _only_unix(getattr(socket.socket, method)))
    patch.setattr(socket, "getaddrinfo", network.getaddrinfo)
    patch.setattr("aiohttp.connector.aiohappyeyeballs.start_connection", network.start_connection)
    patch.setattr(loop, "create_connection", cluster.network.create_connection)
    patch.setattr(loop, "create_server", create_server)
    patch.setattr(ClusterServer, "start_accepting", _accept_peers)
    patch.setattr(Daemon, "_open_sockets", lambda *_, **__: [current_machine().api_socket])
    patch.setattr(HostChangeWatcher, "run", _do_nothing)
    patch.setattr(port_owners, "find_owners", lambda _: {})
    patch.setattr("node.worker.NetworkController", SimulatedNetworks)
    replace_everywhere(patch, address.bind_tcp, bind)
    replace_everywhere(patch, address.source_address, lambda _: network.local_address())
    replace_everywhere(patch, address.machine_interfaces, _interfaces)
    no_authorities = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    replace_everywhere(patch, tls.internet_client_context, lambda *_: no_authorities)


def _only_unix(method: Callable[..., Any]) -> Callable[..., Any]:
    """Keep a simulated daemon from sending real packets."""

    def guarded(sock: socket.socket, *arguments: Any) -> Any:
        if sock.family is not socket.AF_UNIX:
            raise os_error(errno.ENETUNREACH)
        return method(sock, *arguments)

    return guarded


def _accept_peers(server: Any, listener: Listener) -> None:
    if server.is_closed:
        listener.close()
        return
    server._listening = listener
    server.address = "{}:{}".format(*listener.getsockname())
    visit = UnauthenticatedConnection("", _ignore)
    listener.serve(functools.partial(server._protocol, visit), server._context)


def _interfaces() -> list[address.Interface]:
    host = network.local_address()
    mac = "02:00:" + socket.inet_aton(host).hex(":")
    return [address.Interface("eth0", (host,), True, mac=mac, prefix_lengths=(24,))]


def _replace_disk(patch: Patch, cluster: "SimulatedCluster") -> None:
    def open_database(*arguments: Any, **options: Any) -> sqlite3.Connection:
        database = connect(*arguments, **options)
        if process := CURRENT.get(None):
            process.open_files.callback(database.close)
        return database

    def make_directory(files: Any) -> None:
        files._root.mkdir(parents=True, exist_ok=True)

    def find_on_machine(paths: Iterable[str]) -> object:
        """Leave out the checkouts, which are on their users' computers."""
        hidden = str(cluster.project), tempfile.gettempdir()
        shared = str(cluster.shared)
        return find_existing(
            path for path in paths if path.startswith(shared) or not path.startswith(hidden)
        )

    def check_bind_source(point: Any, make: bool) -> None:
        """Only pretend to create a directory such as /srv/data, which would be the real one."""
        if point.source in current_machine().directories:
            return
        if not make or Path(point.source).is_relative_to(cluster.shared):
            check_source(point, make)

    check_source = container_create._check_source
    patch.setattr(container_create, "_check_source", check_bind_source)
    patch.setattr("worker.engine.lifecycle._make_sources", _do_nothing)
    find_existing = host_paths.find_existing
    patch.setattr(host_paths, "find_existing", find_on_machine)
    connect = sqlite3.connect
    patch.setattr(sqlite3, "connect", open_database)
    patch.setattr(fcntl, "flock", _ignore)  # a killed daemon would keep its locks
    for name in ("fsync", "fdatasync", "chown", "fchown", "lchown"):
        patch.setattr(os, name, _ignore)
    patch.setitem(FileStorage.__init__.__kwdefaults__, "segment_bytes", 1 << 18)
    patch.setattr(SegmentPreallocator, "prepare_spare", _ignore)
    patch.setattr(TmpfsFiles, "_mount", make_directory)
    # As root, a volume with options would be mounted on the real machine.
    refusal = MountFailure(errno.EPERM, "simulated machines mount nothing")
    replace_everywhere(patch, attach, lambda *_: refusal)


def _replace_image_mounts(patch: Patch, root: Path) -> None:
    for module in ("worker.engine.filesystem.changes", "worker.volumes.populate_from_image"):
        patch.setattr(f"{module}.create_overlay", functools.partial(open_merged_copy, root))


def _replace_containers(patch: Patch) -> None:
    def connect_to_shim(on_event: Any, **_: object) -> object:
        return current_machine().shim.connect(on_event)

    patch.setattr("worker.engine.engine.ShimClient", connect_to_shim)
    patch.setattr(start_preflight, "dry_run_process", _do_nothing)
    patch.setattr(start_preflight, "probe_cgroup_limits", _ignore)
    patch.setattr("node.worker.find_obstacle", lambda _: "")
    patch.setattr(AppArmor, "load_default_profile", _ignore)
    patch.setattr(AppArmor, "reload_if_missing", _ignore)
    patch.setattr(FilterCache, "path", lambda *_: Path(os.devnull))
    all_limits = SupportedLimits._make(True for _ in SupportedLimits._fields)
    patch.setattr(CgroupV2, "supported_limits", lambda *_: all_limits)
    patch.setattr(MemorySlots, "prepare", _ignore)
    patch.setattr(capabilities, "permitted_mask", lambda: (1 << 41) - 1)
    patch.setattr(proc_net_sockets, "socket_counts", _socket_counts)
    patch.setattr(proc_net_sockets, "read_table_lines", _socket_lines)
    patch.setattr(socket_diag, "_read", _listening_sockets)
    patch.setattr(PortChecker.__init__, "__defaults__", (_try_port,))
    patch.setattr("worker.probes.front_watcher.MarkedPackets", _MarkedPackets)
    patch.setattr("worker.probes.kept_connections.close_kept", _close_kept)


def _socket_lines(directory: Path, names: Iterable[str]) -> list[str]:
    """Return the lines of /proc/PID/net/tcp."""
    process = current_machine().shim.find(int(directory.parent.name))
    ports = process.open_ports if "tcp" in names else ()
    details = "00000000:00000000 00:00000000 00000000 0 0 1"
    return [f"0: 00000000:{port:04X} 00000000:0000 0A {details}" for port in ports]


def _socket_counts(directory: Path) -> dict[str, int]:
    return {"tcp": len(_socket_lines(directory, ["tcp"])) + 1}  # one is the resolver's


def _listening_sockets(pid: int) -> list[proc_net_sockets.SocketEntry]:
    return proc_net_sockets.listening_sockets(Path(f"/proc/{pid}/net"))


async def _try_port(host: str, port: int) -> None:
    for process in current_machine().shim.processes.values():
        if process.sandbox and process.sandbox.node_address == host and port in process.open_ports:
            return
    raise os_error(errno.ECONNREFUSED)


class _MarkedPackets:
    def __init__(self, pid: int, _: bytes) -> None:
        self._front = current_machine().shim.find(pid)
        self._front.receivers.clear()
        self._front.watchers.add(self)

    def take_receivers(self) -> set[str]:
        sandboxes = [process.sandbox for process in self._front.receivers if process.sandbox]
        self._front.receivers.clear()
        return {one.address.partition("/")[0] for each in sandboxes for one in each.attachments}

    def close(self) -> None:
        self._front.watchers.discard(self)


async def _close_kept(pid: int, *_: object) -> bool:
    front = current_machine().shim.find(pid)
    kept, front.kept = front.kept, None
    return kept is not None


def _replace_measurements(patch: Patch) -> None:
    """Give the figures of the simulated machine, and turn off the guards that watch a real one."""

    def available_memory(_: object) -> int:
        return max(current_machine().memory - sum(_used_memory().values()), 0)

    def disk_capacity(_: object) -> tuple[int, int]:
        return current_machine().disk, current_machine().disk_available

    def describe_machine(description: Any) -> object:
        return replace(describe(description), **current_machine().description)

    describe = agent_factory._Description.now
    patch.setattr(agent_factory._Description, "now", describe_machine)
    for guard in (MemoryGuard, DiskGuard):
        patch.setattr(guard, "open", _do_nothing)
    for watcher in (MemoryGuard, DiskGuard, DiskSpaceMonitor, ImageCleaner):
        patch.setattr(watcher, "run", _do_nothing)
    patch.setattr(MemoryGuard, "used", property(lambda _: _used_memory()))
    patch.setattr(MemoryGuard, "available", property(available_memory))
    patch.setattr(DiskGuard, "capacity", disk_capacity)
    patch.setattr(StatsCollector, "cpu_sample", _cpu_sample)
    patch.setattr(StatsCollector, "container_usages", lambda _: asyncio.sleep(0, []))
    patch.setattr(EngineExecutor, "usage", _task_usage)
    patch.setattr(os, "cpu_count", lambda: 4)
    patch.setattr(os, "getloadavg", lambda: (0.0, 0.0, 0.0))
    replace_everywhere(patch, machine_memory.machine_memory, lambda: current_machine().memory)
    replace_everywhere(patch, machine_memory.free_swap, int)


def _used_memory() -> dict[str, int]:
    processes = current_machine().shim.processes
    return {id: process.program.memory for id, process in processes.items() if process.is_running}


async def _cpu_sample(_: object, container: Container) -> CpuSample | None:
    process = current_machine().shim.processes.get(container.id)
    if process is None or not process.is_running:
        return None
    return CpuSample(process.cpu_s, is_runnable=not process.is_up)


async def _task_usage(_: object, task_id: str) -> TaskUsage | None:
    for process in current_machine().shim.processes.values():
        if process.task_id == task_id and process.is_running:
            cpu_ns = math.floor(process.cpu_s * 1e9)
            return TaskUsage(task_id=task_id, cpu_ns=cpu_ns, memory=process.program.memory)
    return None


def _replace_terminal(patch: Patch, cluster: "SimulatedCluster", root: Path) -> None:
    def connect(connection: Any) -> object:
        assert cluster.command is not None, "run commands with `attempt` or `shoal`"
        return cluster.command.open_socket(connection._path.lstrip("/"), connection.timeout)

    patch.setattr(UnixConnection, "connect", connect)
    patch.setattr("cli.client.parallel_requests._AT_ONCE", 1)  # for a fixed order
    patch.setattr("cli.output.closed_stdio.tolerate_closed_streams", _ignore)
    for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "DOCKER_CONFIG"):
        patch.setenv(name, str(root / "home" / name.lower()))
    # git runs in real time, and a simulation may wait long for the CPU.
    patch.setattr("cli.commands.stacks.stack_deployments._GIT_S", None)
    patch.setattr("cli.project_paths.git_files._GIT_S", None)
    patch.setenv("GIT_CONFIG_GLOBAL", os.devnull)


def _ignore(*_: object, **__: object) -> None:
    pass


async def _do_nothing(*_: object) -> None:
    pass
