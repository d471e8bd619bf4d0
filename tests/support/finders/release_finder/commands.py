"""Runs `shoal` in forks of one process, since its imports cost more than all the rest of a command.

As a program, this module is that process.
"""

import contextlib
import gc
import importlib
import json
import os
import pkgutil
import socket
import socketserver
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator, Mapping
from pathlib import Path

import cli
import cli.main
from tests.support.finders.release_finder.facts import Command

_CRASHED = 70  # Python would exit with 1, which looks like a verdict


class Shoal:
    """The command line."""

    def __init__(self, address: Path, limit_s: float) -> None:
        self._address = address
        self._limit_s = limit_s

    def run(self, *words: str, given: str = "") -> Command:
        """Run a command whose standard input has `given`. Raises TimeoutError."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self._address))
            connection.settimeout(self._limit_s)
            connection.sendall(json.dumps([words, given]).encode() + b"\n")
            with connection.makefile() as answer:
                exit_code, output = json.load(answer)
        return Command(exit_code, output, time.monotonic())


@contextlib.contextmanager
def command_line(environment: Mapping[str, str], limit_s: float) -> Iterator[Shoal]:
    """Yield the command line of a shell with `environment`, in an empty directory."""
    with tempfile.TemporaryDirectory() as directory:
        address = Path(directory, "socket")
        arguments = [sys.executable, "-m", __name__, directory]
        with subprocess.Popen(arguments, env=environment, stdout=subprocess.PIPE) as server:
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
        words, given = json.loads(self.rfile.readline())
        with tempfile.TemporaryFile("w+") as source, tempfile.TemporaryFile("w+") as output:
            source.write(given)
            source.seek(0)
            os.dup2(source.fileno(), 0)
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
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
