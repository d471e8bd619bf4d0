"""Starts a program in rootlesskit's namespaces and a cgroup of its own, and removes all again."""

import contextlib
import errno
import fcntl
import os
import pwd
import secrets
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

import msgspec

from common.disk import atomic_files
from common.trial_cluster import CLUSTER, USER_VARIABLE
from lab import process
from lab.api import wait_until
from lab.dev import requirements
from lab.namespaces import LabError
from lab.process import Process

ROOTLESSKIT = "rootlesskit"  # the directory of its sockets
_MARK = "created-by-shoal-dev"  # without this file, nothing in a directory is deleted
_CODE = Path(__file__).resolve().parents[2]
# With a namespace for processes, the kernel ends all machines when their supervisor ends.
_NAMESPACES = ("--pidns", "--ipcns", "--cgroupns", "--evacuate-cgroup2=init", "--copy-up=/run")
# If the caller dies before it has recorded the process, nothing starts.
_WHEN_RECORDED = 'read -r _ && exec "$@" </dev/null'
# Root has no subordinate ids, and needs none: each id can stand for itself.
_ALL_IDS = "root:1:4294967294\n"
_WITH_IDS = 'for f in uid gid; do mount -n --bind "$0" /etc/sub$f || exit; done; exec "$@"'
_END_S = 300


class NotOurs(LabError):
    """A directory belongs to another user, program or running command."""


class _Record(msgspec.Struct, frozen=True):
    """What a start has created. `cgroup` is "" if systemd owns it."""

    boot_id: str
    process: Process
    cgroup: str


class Sandbox:
    """The namespaces whose data is in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._record_file = directory / "sandbox.json"

    @property
    def is_running(self) -> bool:
        record = self._record()
        return record is not None and record.process.alive

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Create the directory, and keep other commands out. Raises NotOurs."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self.directory.stat().st_uid != os.geteuid():
            raise NotOurs(f"{self.directory} belongs to another user; run this as that user")
        descriptor = os.open(self.directory, os.O_RDONLY)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise NotOurs(f"another command uses {self.directory}; wait for it") from None
            self._claim()
            yield
        finally:
            os.close(descriptor)

    def start(
        self, role: str, options: Sequence[str] = (), log: IO[bytes] | None = None
    ) -> subprocess.Popen[bytes]:
        """Start `inside.py` in a new session, which a closed terminal does not end."""
        self.kill()
        state = self.directory / ROOTLESSKIT
        shutil.rmtree(state, ignore_errors=True)
        state.mkdir()
        command = ["rootlesskit", f"--state-dir={state}", *_NAMESPACES, *options]
        command += [sys.executable, "-m", "lab.dev.inside", role, str(self.directory)]
        name = f"shoal-{self.directory.name}-{secrets.token_hex(4)}"
        cgroup = ""
        if requirements.has_systemd():
            command = [*_in_scope(name), *command]
        else:
            cgroup = f"{requirements.parent_cgroup()}/{name}"
        if os.geteuid() == 0:
            ids = self.directory / "subordinate-ids"
            ids.write_text(_ALL_IDS)
            command = ["unshare", "--mount", "sh", "-c", _WITH_IDS, str(ids), *command]
        child = subprocess.Popen(
            ["sh", "-c", _WHEN_RECORDED, "sh", *command],
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            cwd=_CODE,
            env=_environment() | {USER_VARIABLE: self._user_name()},
            umask=0o022,
            start_new_session=True,
        )
        started = process.of(child.pid)
        assert started is not None
        assert child.stdin is not None
        with child.stdin:
            record = _Record(_boot_id(), started, cgroup)
            atomic_files.replace(self._record_file, msgspec.json.encode(record))
            if cgroup:
                os.mkdir(cgroup)
                Path(cgroup, "cgroup.procs").write_text(str(child.pid))
            child.stdin.write(b"\n")
        return child

    def kill(self) -> None:
        """End all processes, and remove the cgroup. Safe to repeat."""
        record = self._record()
        if record is None:
            return
        members = process.tree(record.process) if record.process.alive else set()
        for member in members:
            # A process whose security profile refuses the signal ends with its namespace.
            with contextlib.suppress(PermissionError):
                member.signal(signal.SIGKILL)
        wait_until(
            lambda: not any(member.alive for member in members),
            "the processes of the trial cluster end",
            _END_S,
        )
        if record.cgroup:
            wait_until(lambda: _remove_cgroup(record.cgroup), f"{record.cgroup} is empty", _END_S)
        self._record_file.unlink()

    def clear(self) -> None:
        """End all processes, and delete all files in the directory but its mark."""
        self.kill()
        # After an interruption, the next start must not find machines with half of their files.
        with contextlib.suppress(FileNotFoundError):
            (self.directory / CLUSTER).rename(self.directory / f"deleted-{secrets.token_hex(4)}")
        delete = ["find", f"{self.directory}/", "-xdev", "-mindepth", "1"]
        delete += ["!", "-samefile", str(self.directory / _MARK), "-delete"]
        # Files that subordinate ids own can be deleted only inside the user namespace.
        for command in (delete, ["rootlesskit", *delete]):
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode == 0:
                return
        raise LabError(f"cannot delete {self.directory}: {done.stderr.strip()[:1000]}")

    def remove(self) -> None:
        """End all processes, and delete the directory."""
        self.clear()
        (self.directory / _MARK).unlink()
        if self.directory.is_symlink():
            self.directory.unlink()
        else:
            self.directory.rmdir()
        with contextlib.suppress(OSError):  # it may have other files
            self.directory.parent.rmdir()

    def _claim(self) -> None:
        """Mark the directory as ours. Raises NotOurs if it is unmarked and not empty."""
        mark = self.directory / _MARK
        if mark.exists():
            return
        if other := next(self.directory.iterdir(), None):
            raise NotOurs(
                f"{self.directory} has other files than those of `shoal dev`, such as "
                f"{other.name}; move them away, or set XDG_DATA_HOME to another directory"
            )
        mark.touch()
        with contextlib.suppress(KeyError):  # `requirements.py` refuses a user without a name
            mark.write_text(pwd.getpwuid(os.geteuid()).pw_name)

    def _user_name(self) -> str:
        """Return the user's name in the cluster, which is root in one that 0.8.0 has created.

        It must not change: a deployment refuses to change variables that another name has stored.
        """
        return (self.directory / _MARK).read_text() or "root"

    def _record(self) -> _Record | None:
        try:
            record = msgspec.json.decode(self._record_file.read_bytes(), type=_Record)
        except FileNotFoundError:
            return None
        # After a reboot, another process may have the same id and start time.
        return record if record.boot_id == _boot_id() else None


def is_listening(path: Path) -> bool:
    """Whether a process listens at a Unix socket. Does not wait for one that is frozen."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.setblocking(False)
        return connection.connect_ex(str(path)) in (0, errno.EAGAIN)


def _in_scope(name: str) -> list[str]:
    manager = "--system" if os.geteuid() == 0 else "--user"
    options = ["--scope", "--quiet", "--collect", "--property=Delegate=yes"]
    return ["systemd-run", manager, f"--unit={name}", *options]


def _environment() -> dict[str, str]:
    environment = dict(os.environ)
    environment.pop("NOTIFY_SOCKET", None)  # the daemons are no services of systemd
    environment["PATH"] = requirements.search_path()
    environment["XDG_RUNTIME_DIR"] = requirements.runtime_directory()
    environment.setdefault("SHOAL_LAB_PATIENCE", "20")  # the lab's deadlines are meant for tests
    return environment


def _boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def _remove_cgroup(path: str) -> bool:
    for directory, _, _ in os.walk(path, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(directory)
    return not os.path.exists(path)
