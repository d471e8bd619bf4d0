"""Tests what needs the command as a process of its own: its imports, and its terminal."""

import contextlib
import json
import os
import pty
import socketserver
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler

import click
import pytest

from cli.command_table import COMMANDS, SHORT_FORMS
from cli.main import shoal

HOSTILE = "a\x1b]0;TITLE\x07\x1b[31m\x9b2J\u202e\rb\nforged"
ANSWERS = {
    "events": {
        "Type": "container",
        "Action": f"exec_start: {HOSTILE}",
        "timeNano": 10**18,
        "Actor": {"ID": "1", "Attributes": {"label": HOSTILE}},
    },
    "top": {"Titles": ["PID", "CMD"], "Processes": [["1", HOSTILE]]},
    "web": {
        "ID": "1",
        "Spec": {"Name": "web", "Labels": {"k": HOSTILE}, "Mode": {}, "TaskTemplate": {}},
    },
    "networks": [],
}


def test_the_table_of_commands_agrees_with_the_commands() -> None:
    ctx = click.Context(shoal)
    found = {name: shoal.get_command(ctx, name) for name in COMMANDS}
    texts = {name: text for name, (_, text) in COMMANDS.items()}
    assert {name: command.get_short_help_str(60) for name, command in found.items()} == texts
    names = {"ps", "images", "rmi", *found["container"].commands, *found["image"].commands}
    assert sorted(names - {"ls", "prune", *COMMANDS}) == list(SHORT_FORMS)


def modules_after(code: str) -> set[str]:
    code = f"import sys\n{code}\nprint(*sys.modules, file=sys.stderr)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return set(done.stderr.split())


def test_the_help_imports_no_command_and_no_http_client() -> None:
    loaded = modules_after(
        "from cli.main import shoal; shoal.main(['--help'], standalone_mode=False)"
    )
    assert not loaded & {"cli.commands.service", "http.client", "asyncio", "msgspec"}


def test_service_commands_start_without_slow_libraries() -> None:
    loaded = modules_after("import cli.commands.service")
    assert not loaded & {"aiohttp", "asyncio", "msgspec", "yaml"}


def test_all_commands_can_be_imported_without_what_only_linux_has() -> None:
    loaded = modules_after(
        """
import os, select, signal, socket
for name in ("uvloop", "pyroute2", "isal"):
    sys.modules[name] = None
for module, names in {
    os: "O_PATH O_TMPFILE O_DIRECT O_NOATIME P_PIDFD pidfd_open memfd_create eventfd pipe2 splice "
        "getxattr setxattr listxattr sched_getaffinity fdatasync posix_fallocate copy_file_range",
    select: "epoll",
    signal: "SIGPWR SIGRTMIN pidfd_send_signal",
    socket: "AF_NETLINK AF_PACKET SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED TCP_KEEPIDLE TCP_INFO",
}.items():
    for name in names.split():
        delattr(module, name)
import importlib, pkgutil, cli
for found in pkgutil.walk_packages(cli.__path__, "cli."):
    importlib.import_module(found.name)
"""
    )
    assert "cli.commands.stack" in loaded


class Daemon(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        answer = ANSWERS.get(self.path.partition("?")[0].rpartition("/")[2])
        body = json.dumps({"message": HOSTILE} if answer is None else answer).encode() + b"\n"
        self.send_response_only(404 if answer is None else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.mark.parametrize(
    ("command", "is_one_line"),
    [
        ("events", True),
        ("top c", True),
        ("service inspect --pretty web", True),
        ("service inspect --format {{.Spec.Labels.k}} web", False),
        ("node inspect absent", False),
    ],
)
def test_users_control_characters_do_not_reach_the_terminal(tmp_path, command, is_one_line) -> None:
    path, (master, terminal), shown = str(tmp_path / "s"), pty.openpty(), b""
    with socketserver.UnixStreamServer(path, Daemon) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            argv = [sys.executable, "-m", "cli.main", "-H", f"unix://{path}", *command.split()]
            subprocess.run(argv, stdout=terminal, stderr=terminal, check=False)
        finally:
            server.shutdown()
            os.close(terminal)
    with open(master, "rb", buffering=0) as screen, contextlib.suppress(OSError):
        while piece := screen.read(4096):
            shown += piece
    text = shown.decode().replace("\r\n", "\n")
    assert "TITLE" in text
    assert text.replace("\n", "").isprintable()
    assert "\nforged" not in text or not is_one_line
