"""A lab machine that is a virtual machine, with a kernel of its own and Shoal's package.

It runs in QEMU, not in namespaces. Its network interface eth1 is connected to the lab's switch.
eth0 has the same address on each machine, as with Vagrant. ssh forwards the API socket of the
machine's daemon to this computer.
"""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Sequence
from ipaddress import IPv4Interface
from pathlib import Path

from lab import process
from lab.api import patience, wait_until
from lab.machine import DaemonEnded, Machine
from lab.namespaces import LabError
from lab.process import Process
from lab.switch import Switch
from lab.vm import vm_qemu
from lab.vm.vm_image import Image

_MEMORY = 1024  # memory of a machine in MiB, as in vagrant/Vagrantfile
# Some providers boot their machines so. No namespace can imitate a kernel without IPv6.
_KERNEL_OPTIONS = {"m3": "ipv6.disable=1"}

# Each reboot of the machine ends ssh's connection. So start ssh again whenever it ends, until QEMU
# ends.
_BRING_SOCKET = 'qemu=$1; shift; while kill -0 "$qemu"; do "$@"; sleep 0.5; done'


class VirtualMachine(Machine):
    """A virtual machine. Its disk begins as a copy of the cluster's image, and survives `kill`.

    `settings` contains the architecture as `arch`.
    """

    socket = "/run/shoal/shoal.sock"  # socket of the daemon's API on the machine

    def __init__(
        self,
        name: str,
        directory: Path,
        switch: Switch,
        address: IPv4Interface,
        cgroup_parent: str,
        settings: dict[str, object] | None = None,
    ) -> None:
        super().__init__(name, directory, switch, address, cgroup_parent, settings)
        self.image = Image(directory.parent / "image", str(self.settings["arch"]))

    @property
    def daemon(self) -> Process | None:
        """The QEMU process, because the daemon's process is only visible on the machine."""
        return self.init

    @property
    def processes(self) -> dict[int, Process]:
        return {}

    @property
    def shell(self) -> list[str]:
        return ["bash", "--login"]

    def replace_file(self, path: str, source: str) -> None:
        self.run(["tee", path], stdin=Path(source).read_bytes())

    def boot(self) -> None:
        if self.init is not None:
            return
        self.run_dir.mkdir(parents=True, exist_ok=True)
        disk = self.directory / "disk.qcow2"
        if not disk.exists():
            backing = ("-F", "raw", "-b", str(self.image.disk))
            subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", *backing, disk], check=True)
        self._switch.run(["sh", "-c", f"ip link show {self.name} 2>/dev/null || {self._plug()}"])
        inner = self.directory / "qemu.pid"
        self._switch.run([*self._qemu(disk), "-daemonize", "-pidfile", str(inner)])
        assert self._switch.init is not None
        number = int(inner.read_text())
        process.record(self._record, process.inside(self._switch.init)[number])
        bring = [*self.ssh("-N", "-o", "StreamLocalBindUnlink=yes"), "-L"]
        bring += [f"{self.api.path}:{self.socket}", f"root@{self.ip}"]
        self._switch.popen(
            ["setsid", "sh", "-c", _BRING_SOCKET, "sh", str(number), *bring],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def start_daemon(self, deadline_s: float = 120, *, code: Path | None = None) -> None:
        """Start the machine if needed, and wait until its API answers.

        Raises DaemonEnded if the machine has ended by itself, and LabError if the API does not
        answer.
        """
        self.boot()
        wait_until(self._is_up, f"{self.name}: the API answers", deadline_s, 0.5)

    def reboot(self, deadline_s: float = 120) -> None:
        before = self._boot_id()
        with contextlib.suppress(LabError):  # the reboot can break the connection
            self.run(["systemctl", "reboot"], check=False)
        wait_until(lambda: self._boot_id() != before, f"{self.name} boots", deadline_s, 0.5)
        self.start_daemon(deadline_s)

    def stop_daemon(self, deadline_s: float = 60) -> None:
        self.exec("systemctl", "stop", "shoald", deadline_s=deadline_s)

    def kill_daemon(self) -> None:
        self.exec("systemctl", "kill", "--signal", "KILL", "shoald")

    def kill(self) -> None:
        """End the machine as in a power failure. The disk stays."""
        self.halt()
        if self._switch.init is not None:
            self._switch.clear(self.name, "frozen")

    def halt(self) -> None:
        """End QEMU. The machine's kernel ends with it, so it closes no connection."""
        qemu = self.init
        if qemu is not None:
            qemu.signal(signal.SIGKILL)
            if not qemu.wait(30):
                raise LabError(f"process {qemu.pid} of {self.name} does not die")
        self._record.unlink(missing_ok=True)
        shutil.rmtree(self.run_dir, ignore_errors=True)

    def enter(self, argv: Sequence[str], directory: Path | None = None) -> list[str]:
        """Return the command that runs `argv` on the machine as root.

        `argv` gets a terminal if this process has one.
        """
        if self.init is None:
            raise LabError(f"{self.name} is off; start it first")
        command = shlex.join(argv)
        if directory:
            command = f"cd {shlex.quote(str(directory))} && {command}"
        terminal = ("-t",) if os.isatty(0) and os.isatty(1) else ()
        return self._switch.enter([*self.ssh(*terminal), f"root@{self.ip}", command])

    def run(
        self,
        argv: Sequence[str],
        *,
        check: bool = True,
        deadline_s: float = 60,
        stdin: bytes | None = None,
    ) -> subprocess.CompletedProcess[bytes]:
        """On an emulated machine, the login alone can take a minute, so extend the deadline."""
        return super().run(argv, check=check, deadline_s=deadline_s * patience(), stdin=stdin)

    def log_tail(self, lines: int = 20) -> str:
        return self.exec("journalctl", "--unit", "shoald", "--lines", str(lines), "--no-pager")

    def _is_up(self) -> bool:
        if self.init is None:
            raise DaemonEnded(f"{self.name} ended by itself; see {self.directory}/console")
        self.api.get("/_ping", deadline_s=10)
        return True

    def _boot_id(self) -> str:
        return self.exec("cat", "/proc/sys/kernel/random/boot_id")

    def _plug(self) -> str:
        return (
            f"ip tuntap add {self.name} mode tap && ip link set {self.name} master lab "
            f"&& ip link set {self.name} up"
        )

    def _qemu(self, disk: Path) -> list[str]:
        address = f"{self.ip}:::{self.address.netmask}::eth1:off"
        hardware = ":".join(f"{byte:02x}" for byte in b"\x02\x00" + self.address.ip.packed)
        command = vm_qemu.command(
            self.image,
            f"file={disk},format=qcow2",
            self.directory / "console",
            f"systemd.hostname={self.name} ip={address} {_KERNEL_OPTIONS.get(self.name, '')}",
            memory=_MEMORY,
            cpus=1,
        )
        return [
            *command,
            *("-netdev", "user,id=nat,restrict=on"),
            *("-device", "virtio-net-pci,netdev=nat,mac=08:00:27:8d:c0:4d"),
            *("-netdev", f"tap,id=lan,ifname={self.name},script=no,downscript=no"),
            *("-device", f"virtio-net-pci,netdev=lan,mac={hardware}"),
        ]

    def ssh(self, *options: str) -> list[str]:
        """Return the beginning of an ssh command that the cluster's machines accept."""
        settings = {
            "BatchMode": "yes",
            "ConnectTimeout": f"{20 * patience():.0f}",
            "ServerAliveInterval": f"{10 * patience():.0f}",
            "StrictHostKeyChecking": "no",
            "UserKnownHostsFile": "/dev/null",
            "LogLevel": "ERROR",
        }
        given = [part for name, value in settings.items() for part in ("-o", f"{name}={value}")]
        return ["ssh", "-F", "none", "-i", str(self.image.key), *given, *options]
