"""One simulated machine with the real daemon, and the faults that it can have."""

import asyncio
import random
import shutil
import socket
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from common.config import DaemonConfig
from common.version import VERSION
from manager.manager import Manager
from node import main
from node.api.app import make_app
from node.daemon import Daemon
from tests.support.cluster.daemon_process import DaemonProcess
from tests.support.cluster.network import Listener
from tests.support.cluster.overlay import KernelNetworks
from tests.support.cluster.shim import Shim
from tests.support.fakes.memory_proposer import LoopClock

if TYPE_CHECKING:
    from tests.support.cluster.cluster import SimulatedCluster

GB = 1 << 30


class Machine:
    daemon: Daemon
    process: DaemonProcess  # of the last daemon
    api_socket: Listener

    def __init__(
        self, cluster: "SimulatedCluster", name: str, address: str, root: Path, **settings: Any
    ) -> None:
        self.cluster = cluster
        self.name = name
        self.address = address
        self.config = DaemonConfig(
            hostname=settings.pop("hostname", name),
            state_dir=root / "state",
            run_dir=root / "run",
            cgroup_root=root / "cgroup",
            registry_certs=root / "certs",
            plugin_dirs=(root / "plugins",),
            **settings,
        )
        self.memory = 8 * GB
        self.disk = 100 * GB
        self.disk_available = 80 * GB
        # Fields of its `NodeDescription` in which it differs, such as its platform or plugins.
        self.description: dict[str, Any] = {}
        self.directories: dict[str, Path] = {}  # see `make_directory`
        self.is_on = False
        self.is_cut_off = False
        self.overlay_segment = ""  # probes pass only between machines with the same value
        self.is_tunnel_closed = False  # as if it had encrypted networks, and dropped their port
        self.shim = Shim(self)
        self.networks = KernelNetworks()
        self.daemon_processes: list[DaemonProcess] = []
        groups = self.config.cgroup_root
        for group in (groups, groups / self.config.cgroup_parent):
            group.mkdir(parents=True)
            (group / "cgroup.controllers").touch()

    def __repr__(self) -> str:
        return f"<machine {self.name}>"

    @property
    def node_id(self) -> str:
        return self.daemon.swarm.node_id

    @property
    def manager(self) -> Manager | None:
        return None if self.process.has_ended else self.daemon.manager

    @property
    def is_reachable(self) -> bool:
        return self.is_on and not self.is_cut_off

    @property
    def is_responsive(self) -> bool:
        return self.is_reachable and not self.process.is_stopped

    def make_directory(self, path: str) -> None:
        """Give this machine its own directory for bind mounts of `path`, such as /srv/files."""
        self.directories[path] = self.config.state_dir.parent / "binds" / path.lstrip("/")
        self.directories[path].mkdir(parents=True)

    def new_rng(self, purpose: str) -> random.Random:
        """Return numbers that do not depend on how many others have been drawn."""
        starts = len(self.daemon_processes)
        return random.Random(f"{self.cluster.seed} {self.name} {starts} {purpose}")

    async def start(self) -> None:
        """Turn the machine on if it is off, start its daemon, and wait for its API."""
        assert all(process.has_ended for process in self.daemon_processes), "a daemon runs"
        self.is_on = True
        self._update_link()
        self.process = DaemonProcess(self)
        self.daemon_processes.append(self.process)
        self.process.open_files.callback(self.cluster.network.close_connections, self.address)
        context = self.process.new_context()
        context.run(self._create_daemon)
        self._stopping = asyncio.Event()
        loop = asyncio.get_running_loop()
        self._running = loop.create_task(self.daemon.run(self._stopping), context=context)
        await self.api_socket.is_settled.wait()
        if self.api_socket.is_closed:
            await self._running

    def _create_daemon(self) -> None:
        self.api_socket = Listener(self.name, 0)
        self.api_socket.family = socket.AF_UNIX
        self.daemon = Daemon(
            config=self.config,
            version=VERSION,
            clock=LoopClock(),
            rng=self.new_rng("daemon"),
            make_app=make_app,
            make_parts=partial(main._make_parts, self.config),
        )
        self.daemon.ids = self.cluster.ids

    async def stop_daemon(self) -> None:
        """Act as `systemctl stop shoald`. Containers go on."""
        if not self.process.has_ended:
            self.process.resume()
            self._stopping.set()
            await self._running
            self.process.kill()

    async def restart_daemon(self) -> None:
        await self.stop_daemon()
        await self.start()

    def kill_daemon(self) -> None:
        """Act as `kill -9`. Containers go on."""
        self.process.kill()

    def freeze_daemon(self) -> None:
        """Let the daemon hang. Containers go on, and the kernel still accepts connections."""
        self.process.stop()

    def thaw_daemon(self) -> None:
        if not self.process.has_ended:
            self.process.resume()

    async def shut_down(self) -> None:
        """Turn the machine off in order, as at the beginning of a reboot."""
        self.daemon.stop_containers_on_exit(uninstall=False)
        await self.stop_daemon()
        self.power_off()

    def power_off(self) -> None:
        """Pull the plug. Unlike a real disk, this one keeps what was not synced."""
        self.is_on = False
        self._update_link()
        self.process.kill()
        self.shim.lose_power()
        self.networks = KernelNetworks()
        shutil.rmtree(self.config.run_dir, ignore_errors=True)

    def cut_off(self) -> None:
        """Drop all packets from and to this machine."""
        self.is_cut_off = True
        self._update_link()

    def reconnect(self) -> None:
        self.is_cut_off = False
        self._update_link()

    def _update_link(self) -> None:
        self.cluster.network.set_link(self.address, is_up=self.is_reachable)
