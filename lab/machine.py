"""One machine of the lab: its namespaces, network cable and directories, and its daemon."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from ipaddress import IPv4Interface
from pathlib import Path
from typing import cast

from common.disk import atomic_files
from lab import cgroups, process
from lab.api import Api, Unreachable, wait_until
from lab.namespaces import LabError, Namespaces
from lab.process import Process
from lab.size import SYSTEM, Size, in_cgroup, limit_memory, mount_disk
from lab.switch import Direction, Switch
from lab.toml_text import toml

_PROJECT = Path(__file__).resolve().parents[1]
_START = 'echo $$ > "$1.new" && mv "$1.new" "$1" && shift && exec "$@"'
# The units of shoald and dockerd have this score. Without CAP_SYS_RESOURCE, it remains 0.
_AS_SERVICE = '{ echo -500 >/proc/self/oom_score_adj; } 2>/dev/null; exec "$@"'
_SHOW_ONLY = 'top=$1; shift; for hierarchy; do mount -n --bind "$hierarchy/$top" "$hierarchy"; done'


class Machine(Namespaces):
    """A simulated machine. Its state directory survives `kill`, like a disk.

    `name` is its host name, and also the name of its port at the switch. With a `size`, the
    daemon and all that it starts share that much memory; commands of `exec` do not count.
    """

    def __init__(
        self,
        name: str,
        directory: Path,
        switch: Switch,
        address: IPv4Interface,
        cgroup_parent: str,
        settings: dict[str, object] | None = None,
    ) -> None:
        super().__init__(name, directory)
        self.directory = directory
        self.state_dir = directory / "state"
        self.run_dir = directory / "run"
        self.log = directory / "daemon.log"
        self.address = address
        self.cgroup_parent = cgroup_parent
        self.api = Api(self.run_dir / "shoal.sock")
        self._switch = switch
        self._frozen: set[Process] = set()
        # The daemon's settings, which it reads at its next start.
        self.settings = dict(settings or {})
        self.size = Size()

    @property
    def containers_cgroup(self) -> str:
        """The parent of the containers' cgroups, as the machine itself sees it."""
        return "shoal" if self.size.memory else self.cgroup_parent

    @property
    def ip(self) -> str:
        """The machine's address on the switch."""
        return str(self.address.ip)

    @property
    def host(self) -> str:
        """The value of DOCKER_HOST for the machine's daemon."""
        return f"unix://{self.api.path}"

    @property
    def daemon(self) -> Process | None:
        """The running daemon, or None. Its process id is the one outside the machine."""
        init = self.init
        if init is None:
            return None
        with contextlib.suppress(FileNotFoundError, ValueError):
            return process.find_inside(init, int((self.directory / "daemon.pid").read_text()))
        return None

    @property
    def processes(self) -> dict[int, Process]:
        """All processes of the machine, by their process ids inside the machine."""
        init = self.init
        return process.inside(init) if init else {}

    def boot(self) -> None:
        """Create the machine's namespaces and cable, without a daemon. Safe to repeat."""
        for directory in (self.state_dir, self.run_dir):
            directory.mkdir(parents=True, exist_ok=True)
        if self.size.disk:
            mount_disk(self.directory / "disk.img", self.state_dir, self.size)
        if self.size.memory and self.init is None:
            self._up_with_memory_limit()
        super().up()
        if not self._is_plugged():
            self._switch.plug(self, self.address)

    def start_daemon(self, deadline_s: float = 30, *, code: Path | None = None) -> None:
        """Start the machine and its daemon, and wait until the API answers.

        `code` is the directory with the packages of another release (default: those of this
        project). Raises LabError, and DaemonEnded if the daemon ends at once.
        """
        self.launch_daemon(code)
        wait_until(self._answers, f"{self.name}: the API answers", deadline_s)

    def launch_daemon(self, code: Path | None = None) -> None:
        """Do the same as `start_daemon`, but do not wait for the API."""
        self.boot()
        if self.daemon is None:
            self._launch(code or _PROJECT)

    def stop_daemon(self, deadline_s: float = 30) -> None:
        """Stop the daemon with SIGTERM, and wait until it has ended. Its containers keep running.

        Raises LabError if the daemon still runs after `deadline_s` seconds.
        """
        self._end_daemon(signal.SIGTERM, deadline_s)

    def kill_daemon(self) -> None:
        """Kill the daemon with SIGKILL. Its containers keep running."""
        self._end_daemon(signal.SIGKILL, 10)

    def kill(self) -> None:
        """End the machine as in a power failure.

        All processes, mounts and network interfaces disappear, but the disk stays. Other machines
        are not told: their connections to it stay open, and get no answers.
        """
        if self._switch.init is None:
            self.halt()
            return
        with self._switch.unplug(self.name):  # the kernel closes the sockets of killed processes
            self.halt()
        self._switch.clear(self.name, "frozen")

    def halt(self) -> None:
        """End the machine as the last step of a shutdown does, which closes its connections."""
        cgroups.thaw(self.cgroup_parent)
        super().down()
        left = cgroups.remove(self.cgroup_parent)
        if left:
            raise LabError(f"{self.name}: cgroup {left[0]} cannot be removed")
        shutil.rmtree(self.run_dir, ignore_errors=True)
        (self.directory / "daemon.pid").unlink(missing_ok=True)

    def reboot(self, deadline_s: float = 60) -> None:
        """Restart the machine after the daemon has stopped the containers.

        Returns when the daemon's API answers again. Raises LabError and DaemonEnded.
        """
        self._end_daemon(signal.SIGPWR, deadline_s)  # the daemon reacts as at a shutdown by systemd
        self.halt()
        self.start_daemon(deadline_s)

    def cut(self, direction: Direction = "both") -> None:
        """Disconnect the machine's cable.

        With `in`, only packets to the machine are lost. With `out`, only packets from it are lost.
        """
        self._switch.cut(self.name, direction)

    def cut_path(self, other: "Machine") -> None:
        """Drop the packets between this machine and `other`, until one of them is healed."""
        if other.name == self.name:
            raise LabError(f"a path needs two machines, but both are {self.name}")
        self._switch.cut_path(self.name, other.name)

    def lose_packets(self, percent: int) -> None:
        """Drop `percent` of the machine's packets at random, in each direction."""
        self._switch.drop(self.name, "lossy", percent)

    def heal(self) -> None:
        """End the machine's cuts and its packet loss. Safe to repeat."""
        self._switch.heal(self.name)

    def freeze(self) -> None:
        """Pause the machine as a hypervisor does: nothing runs, and its packets are lost."""
        init = self._require_init()
        self._switch.drop(self.name, "frozen")
        self._frozen = set()
        while running := process.tree(init) - self._frozen:  # they may have forked meanwhile
            for one in running:
                one.signal(signal.SIGSTOP)
            self._frozen |= running

    def thaw(self) -> None:
        """Let a frozen machine continue. Its clocks have not stood still. Safe to repeat."""
        init = self._require_init()
        # On a busy computer, a second search would make the freeze noticeably longer.
        stopped = self._frozen if init in self._frozen else process.tree(init)
        self._frozen = set()
        self._switch.clear(self.name, "frozen")
        for one in stopped:
            one.signal(signal.SIGCONT)

    def exec(self, *argv: str, deadline_s: float = 60) -> str:
        """Run `argv` on the machine, and return its output. Raises LabError if it fails."""
        return self.run(argv, deadline_s=deadline_s).stdout.decode(errors="replace")

    def replace_file(self, path: str, source: str) -> None:
        """Give the machine's file `path` the content of this computer's file `source`."""
        self.exec("mount", "--bind", source, path)  # its files are ours, but its mounts are not

    def log_tail(self, lines: int = 20) -> str:
        """Return the last lines of the daemon's log."""
        with contextlib.suppress(FileNotFoundError):
            return "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:])
        return ""

    @property
    def shell(self) -> list[str]:
        """The command that opens a shell on the machine."""
        return [os.environ.get("SHELL", "/bin/sh")]

    def shell_environment(self) -> dict[str, str]:
        """Return the environment of a shell that uses this machine's daemon.

        `shoal` and `docker` connect to it by default.
        """
        path = f"{Path(sys.executable).parent}:{os.environ.get('PATH', '')}"
        return {**os.environ, "DOCKER_HOST": self.host, "SHOAL_HOST": self.host, "PATH": path}

    def _up_with_memory_limit(self) -> None:
        cgroups.remove(self.cgroup_parent)  # in version 2, a used cgroup takes no new process
        limit_memory(self.cgroup_parent, self.size.memory)
        super().up()
        cgroups.join(f"{self.cgroup_parent}/{SYSTEM}", self._require_init().pid)
        hierarchies = map(str, cgroups.hierarchies())
        self.exec("sh", "-ec", _SHOW_ONLY, "sh", self.cgroup_parent, *hierarchies)

    def _init_command(self) -> list[str]:
        command = super()._init_command()
        if self.size.memory:
            return in_cgroup(self.cgroup_parent, ["unshare", "--cgroup", *command])
        return command

    def _kinds(self) -> list[str]:
        return [*super()._kinds(), "--cgroup"] if self.size.memory else super()._kinds()

    def _require_init(self) -> Process:
        init = self.init
        if init is None:
            raise LabError(f"{self.name} is not up; start it first")
        return init

    def _is_plugged(self) -> bool:
        return "eth0:" in Path(f"/proc/{self._require_init().pid}/net/dev").read_text()

    def daemon_command(self) -> list[str]:
        """Write the daemon's configuration, and return the command that starts the daemon."""
        config = self.directory / "shoald.toml"
        settings = {"hostname": self.name, "cgroup_parent": self.containers_cgroup} | self.settings
        settings["hosts"] = [self.host, *cast(list[str], settings.get("hosts", []))]
        atomic_files.replace(config, toml(settings).encode())
        daemon = [sys.executable, "-m", "node.main", "--config", str(config)]
        return [*daemon, "--state-dir", str(self.state_dir), "--run-dir", str(self.run_dir)]

    def _launch(self, code: Path) -> None:
        pid_file = str(self.directory / "daemon.pid")
        argv = ["setsid", "--fork", "sh", "-c", _START, "sh", pid_file, *self.daemon_command()]
        Path(pid_file).unlink(missing_ok=True)
        self.run_dir.mkdir(parents=True, exist_ok=True)
        with self.log.open("ab") as log:
            command = self.enter(argv, directory=code)
            if self.size.memory:
                command = in_cgroup(f"{self.cgroup_parent}/{SYSTEM}", command)
            if self.size != Size():
                command = ["sh", "-c", _AS_SERVICE, "sh", *command]
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)
        wait_until(Path(pid_file).exists, f"{self.name}: the daemon starts", 10, 0.005)

    def _answers(self) -> bool:
        try:
            self.api.get("/_ping", deadline_s=5)
        except Unreachable as error:
            if self.daemon is None:
                raise DaemonEnded(
                    f"{self.name}: the daemon ended at once; its log says:\n{self.log_tail()}"
                ) from error
            raise
        return True

    def _end_daemon(self, number: int, deadline_s: float) -> None:
        daemon = self.daemon
        if daemon is None:
            return
        daemon.signal(number)
        if not daemon.wait(deadline_s):
            raise LabError(f"{self.name}: the daemon does not end within {deadline_s:g} s")


class DaemonEnded(Exception):
    """The daemon, or its machine, ended before the API answered. It is useless to wait longer."""
