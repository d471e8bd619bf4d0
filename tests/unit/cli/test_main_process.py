"""Tests what needs the command as a process of its own: its imports, and its terminal."""

import contextlib
import json
import os
import pty
import re
import socketserver
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler

import click
import pytest

from cli import main_help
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
    ctx = click.Context(shoal, **shoal.context_settings)
    found = {name: shoal.get_command(ctx, name) for name in COMMANDS}
    texts = {name: text for name, (_, text) in COMMANDS.items()}
    assert {name: command.get_short_help_str(60) for name, command in found.items()} == texts
    names = {"ps", "images", "rmi", *found["container"].commands, *found["image"].commands}
    assert sorted(names - {"ls", "prune", *COMMANDS}) == list(SHORT_FORMS)


def test_the_help_of_stack_lists_each_command_once(capsys) -> None:
    shoal.main(["stack", "--help"], "shoal", standalone_mode=False)
    listed = re.findall(r"^  ([a-z-]+)  ", capsys.readouterr().out, re.MULTILINE)
    commands = shoal.get_command(click.Context(shoal), "stack").commands
    assert sorted(listed) == sorted(name for name in commands if not commands[name].hidden)


def modules_of(*words: str) -> set[str]:
    """Return the modules that `shoal WORDS` imports, in addition to those of Python's start."""
    run = (
        f"sys.argv[1:] = {words!r}; before = set(sys.modules); import shoal\n"
        "try: shoal.shoal()\n"
        "except SystemExit as end: assert not end.code\n"
        "print(*set(sys.modules) - before, file=sys.stderr)"
    )
    # -S: coverage, for example, would import many modules at the start.
    code = f"import sys; sys.path[:] = {sys.path!r}; {run}"
    command, env = [sys.executable, "-S", "-c", code], os.environ | {"COLUMNS": "80"}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return set(done.stderr.split())


def test_the_help_imports_neither_click_nor_a_command() -> None:
    loaded = modules_of("--help")
    assert "cli.main_help" in loaded
    assert not loaded & {"click", "typing", "cli.main", "cli.commands", "common", "shutil"}


@pytest.mark.parametrize("columns", ["80", "200", "79"])
def test_the_help_is_the_same_without_click(columns, monkeypatch, capfd) -> None:
    monkeypatch.setenv("COLUMNS", columns)
    monkeypatch.setattr(sys, "argv", ["shoal", "-h"])
    is_printed = main_help.print_if_requested()
    printed = capfd.readouterr().out
    shoal.main(["-h"], "shoal", standalone_mode=False)
    expected = (False, "") if columns == "79" else (True, capfd.readouterr().out)
    assert (is_printed, printed) == expected


SLOW = {
    "aiohttp", "asyncio", "dataclasses", "email", "http.client", "logging", "msgspec", "ssl",
    "subprocess", "tarfile", "tempfile", "yaml", "cli.flags.service.options",
}  # fmt: skip


@pytest.mark.parametrize(
    ("words", "others"),
    [
        ("service ls", {"shutil", "cli.output.views.tasks", "cli.client.terminal"}),
        ("ps", {"cli.flags.container_options"}),
        ("images", set()),
        ("network ls", set()),
        ("secret ls", set()),
        ("stack ls", set()),
    ],
)
def test_lists_import_no_slow_modules(words, others, tmp_path) -> None:
    with socketserver.UnixStreamServer(str(tmp_path / "s"), EmptyDaemon) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            loaded = modules_of("-H", f"unix://{tmp_path}/s", *words.split())
        finally:
            server.shutdown()
    assert "cli.client.connection" in loaded
    assert not loaded & (SLOW | others)


class EmptyDaemon(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n[]")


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
