"""Runs `shoal` in forks of one process, since its imports cost more than all the rest of a command.

As a program, this module is that process.
"""

import contextlib
import gc
import importlib
import json
import os
import pkgutil
import re
import select
import socket
import socketserver
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import cli
import cli.main
from tests.support.finders.release_finder.facts import Command
from tests.support.paths import ROOT

_CRASHED = 70  # Python would exit with 1, which looks like a verdict
_ESCAPES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|\r(?=\n)")


class Shoal:
    """The command line."""

    def __init__(self, address: Path, limit_s: float, shell: tuple[object, ...] = ()) -> None:
        self._address = address
        self._limit_s = limit_s
        self._shell = shell or (".", {})

    def within(self, directory: Path, variables: Mapping[str, str]) -> "Shoal":
        """Return the command line of a shell in `directory`, which also has `variables`."""
        return Shoal(self._address, self._limit_s, (str(directory), dict(variables)))

    def run(self, *words: str, given: str = "") -> Command:
        """Run a command whose standard input has `given`. Raises TimeoutError."""
        with self._start(words, given, "") as connection, connection.makefile() as answer:
            exit_code, output = json.load(answer)
        return Command(exit_code, output, time.monotonic())

    def run_at_terminal(self, *words: str, reply: Callable[[str], str]) -> Command:
        """Run a command, and type what `reply` returns for its unfinished last line.

        Raises TimeoutError.
        """
        screen, terminal = os.openpty()
        shown = ""
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(os.close, screen)
            cleanup.callback(os.close, terminal)
            connection = cleanup.enter_context(self._start(words, "", os.ttyname(terminal)))
            deadline_s = time.monotonic() + self._limit_s
            while True:
                left_s = deadline_s - time.monotonic()
                ready, _, _ = select.select([screen, connection], [], [], max(left_s, 0))
                if not ready or left_s < 0:
                    raise TimeoutError(f"`shoal {' '.join(words)}` does not end:\n{shown}")
                if screen not in ready:
                    break
                shown += _ESCAPES.sub("", os.read(screen, 1 << 16).decode(errors="replace"))
                os.write(screen, reply(shown.rpartition("\n")[2]).encode())
            exit_code, _ = json.load(cleanup.enter_context(connection.makefile()))
        return Command(exit_code, shown, time.monotonic())

    @contextlib.contextmanager
    def _start(self, words: tuple[str, ...], given: str, terminal: str) -> Iterator[socket.socket]:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self._address))
            connection.settimeout(self._limit_s)
            connection.sendall(json.dumps([words, given, terminal, *self._shell]).encode() + b"\n")
            yield connection


@contextlib.contextmanager
def command_line(
    environment: Mapping[str, str], limit_s: float, code: Path | None = None
) -> Iterator[Shoal]:
    """Yield the command line of a shell with `environment`, in an empty directory.

    `code` has the command of another release.
    """
    if code is not None:
        environment = {**environment, "PYTHONPATH": str(ROOT)}  # it comes after the directory
    with tempfile.TemporaryDirectory() as directory:
        address = Path(directory, "socket")
        command = [sys.executable, "-m", __name__, directory]
        with subprocess.Popen(command, env=environment, cwd=code, stdout=subprocess.PIPE) as server:
            try:
                assert server.stdout is not None
                server.stdout.readline()  # it listens
                yield Shoal(address, limit_s)
            finally:
                server.terminate()


class _Server(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    max_children = 1000
    request_queue_size = 256


class _Fork(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        words, given, terminal, directory, variables = json.loads(self.rfile.readline())
        os.chdir(directory)
        os.environ.update(variables)
        with tempfile.TemporaryFile("w+") as source, tempfile.TemporaryFile("w+") as output:
            source.write(given)
            source.seek(0)
            os.dup2(source.fileno(), 0)
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            for number in (0, 1, 2) if terminal else ():
                os.dup2(os.open(terminal, os.O_RDWR | os.O_NOCTTY), number)
            exit_code = _exit_code_of(words)
            sys.stdout.flush()
            sys.stderr.flush()
            output.seek(0)
            self.wfile.write(json.dumps([exit_code, output.read()]).encode())


def _exit_code_of(words: list[str]) -> str | int | None:
    sys.argv = ["shoal", *words]
    try:
        cli.main.main()
    except SystemExit as end:
        return end.code
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    return _CRASHED


def _serve(directory: str) -> None:
    for module in pkgutil.walk_packages(cli.__path__, "cli."):
        importlib.import_module(module.name)
    gc.freeze()  # or each fork copies all memory that the collector looks at
    os.chdir(directory)
    with _Server("socket", _Fork) as server:
        os.write(1, b"\n")
        server.serve_forever()


if __name__ == "__main__":
    _serve(sys.argv[1])
