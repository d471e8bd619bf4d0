"""Namespaces for network, mounts, processes and host name, kept alive by one process."""

import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any

from lab import process
from lab.process import Process

_INIT = Path(__file__).with_name("init.py")
_NEEDED = {"nsenter": "util-linux", "setsid": "util-linux", "env": "coreutils"}


class LabError(Exception):
    """An expected error. The lab's command line prints it without a traceback."""


def check_tools() -> None:
    """Check that the needed commands exist.

    Raises LabError if one is missing. The message contains the Debian package to install.
    """
    for tool, package in _NEEDED.items():
        if shutil.which(tool) is None:
            raise LabError(f"the lab needs the command `{tool}`: apt-get install {package}")


class Namespaces:
    """The namespaces of one machine. Their data in `directory` lets later commands find them."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self._directory = directory
        self._record = directory / "init.json"

    @property
    def init(self) -> Process | None:
        """The process that keeps the namespaces alive, or None."""
        return process.recorded(self._record)

    def up(self) -> None:
        """Create the namespaces, unless they exist. Raises LabError."""
        if self.init is not None:
            return
        self._directory.mkdir(parents=True, exist_ok=True)
        with (
            (self._directory / "init.log").open("wb") as log,
            subprocess.Popen(
                self._init_command(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,
            ) as starter,
        ):
            self._begin(starter)

    def down(self) -> None:
        """Kill all processes in the namespaces. This also removes the namespaces. Safe to repeat.

        Raises LabError if the processes do not end.
        """
        init = self.init
        if init is not None:
            init.signal(signal.SIGKILL)
            if not init.wait(30):
                raise LabError(f"process {init.pid} of {self.name} does not die")
        self._record.unlink(missing_ok=True)

    def enter(self, argv: Sequence[str], directory: Path | None = None) -> list[str]:
        """Return the command that runs `argv` in the namespaces.

        Raises LabError if they do not exist.
        """
        init = self.init
        if init is None:
            raise LabError(f"{self.name} is not up; start it first")
        command = ["nsenter", f"--target={init.pid}", *self._kinds(), "--"]
        return [*command, "env", f"--chdir={directory or '/'}", *argv]

    def run(
        self,
        argv: Sequence[str],
        *,
        check: bool = True,
        deadline_s: float = 60,
        stdin: bytes | None = None,
    ) -> subprocess.CompletedProcess[bytes]:
        """Run `argv` in the namespaces, and return the result.

        Raises LabError if the program takes longer than `deadline_s` seconds. With `check`, also
        raises LabError if the program fails.
        """
        try:
            done = subprocess.run(
                self.enter(argv), capture_output=True, timeout=deadline_s, input=stdin, check=False
            )
        except subprocess.TimeoutExpired as error:
            raise LabError(f"{self.name}: `{' '.join(argv)}` took over {deadline_s:g} s") from error
        if check and done.returncode != 0:
            said = (done.stderr or done.stdout).decode(errors="replace").strip()
            raise LabError(f"{self.name}: `{' '.join(argv)}` failed ({done.returncode}): {said}")
        return done

    def popen(self, argv: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
        """Start `argv` in the namespaces. `options` are those of subprocess.Popen."""
        return subprocess.Popen(self.enter(argv), **options)

    def _init_command(self) -> list[str]:
        return [sys.executable, "-I", "-S", str(_INIT), self.name, str(self._directory)]

    def _kinds(self) -> list[str]:
        """Return nsenter's options for the namespaces."""
        return ["--mount", "--uts", "--net", "--pid"]

    def _begin(self, starter: subprocess.Popen[bytes]) -> None:
        assert starter.stdin is not None
        assert starter.stdout is not None
        init = process.of(_number(starter.stdout))
        if init is None:
            raise LabError(f"cannot make namespaces for {self.name}: {self._complaint()}")
        process.record(self._record, init)
        starter.stdin.write(b"recorded\n")
        starter.stdin.close()
        if starter.stdout.readline() != b"ready\n":
            self._record.unlink(missing_ok=True)
            raise LabError(f"cannot set up {self.name}: {self._complaint()}")

    def _complaint(self) -> str:
        text = (self._directory / "init.log").read_text(errors="replace").strip()
        return text.splitlines()[-1] if text else "no reason given; are you root?"


def _number(pipe: IO[bytes]) -> int:
    line = pipe.readline().strip()
    return int(line) if line.isdigit() else -1
