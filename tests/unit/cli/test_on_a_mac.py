"""Runs the command as on a Mac.

The tests with `Laptop` of tests/support/lab/ssh_lab.py do so, too.
"""

import json
import os
import re
import signal
import socketserver
import subprocess
import sys
import tarfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from common.version import VERSION
from tests.support.fakes.mac import as_mac, libraries
from tests.support.paths import ROOT
from tests.unit.cli.sample_backup import FILE, KEY

SHOAL = "import shoal; shoal.shoal()"


def command(code: str, *words: object) -> list[str]:
    return [sys.executable, "-u", "-c", f"{as_mac()}\n{code}", *map(str, words)]


def run(code: str, *words: object, exit_code: int = 0, given: bytes = b"") -> str:
    done = subprocess.run(command(code, *words), input=given, capture_output=True, check=False)
    said = (done.stdout + done.stderr).decode()
    assert (done.returncode, "Traceback" in said) == (exit_code, False), said
    return said


class Daemon(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n")
        answer = {"Platform": {"Name": "Shoal"}, "Version": VERSION, "Role": "admin"}
        self.wfile.write(json.dumps(answer).encode())


@pytest.fixture
def daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("SHOAL_HOST", f"unix://{tmp_path}/s")
    with socketserver.UnixStreamServer(str(tmp_path / "s"), Daemon) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield
        server.shutdown()


def test_a_mac_gets_none_of_the_daemons_compiled_libraries() -> None:
    assert libraries().isdisjoint({"isal", "uvloop"})
    assert "ModuleNotFoundError" in run("try: import uvloop\nexcept Exception as e: print(repr(e))")


def test_all_that_the_command_may_import_is_there(tmp_path: Path) -> None:
    sources = list(ROOT.glob("cli/**/*.py"))
    late = re.compile(r"^ +(?:import|from) ([\w.]+)(?:$| import | as )", re.MULTILINE)
    names = {name for path in sources for name in late.findall(path.read_text())}
    assert "common.state_backups.backup_file" in names
    code = """
import importlib, pkgutil, cli
for name in [*sys.argv[1:], *(one.name for one in pkgutil.walk_packages(cli.__path__, "cli."))]:
    importlib.import_module(name)
"""
    run(code, *names, "package.build_deb")
    # `node add` writes the man pages when it builds the package.
    run("from package.manual import main; main()", "man", tmp_path)
    assert (tmp_path / "man1/shoal-backup-enable.1").exists()


@pytest.mark.parametrize(
    "line", ["shoal check", "shoal uninstall", "shoal migrate node", "shoald", "shoal_runtime"]
)
def test_commands_for_nodes_say_that_they_need_linux(line: str) -> None:
    program, *words = line.split()
    assert "needs Linux" in run(f"import shoal; shoal.{program}()", *words, exit_code=1)


def test_windows_is_sent_to_wsl() -> None:
    windows = "import cli.main; sys.platform = 'win32'; sys.modules['fcntl'] = None"
    assert "run shoal in WSL" in run(f"{windows}\n{SHOAL}", "uninstall", exit_code=1)


def test_a_backup_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOAL_BACKUP_KEY", KEY)
    words = "swarm", "backup", "--check", "-"
    assert "is complete" in run(SHOAL, *words, given=FILE)


def test_a_report_is_written(daemon: None, tmp_path: Path) -> None:
    run(f"import cli.commands.host.report as r; r._DAEMON = ['/missing']\n{SHOAL}",
        "system", "report", "-o", tmp_path / "report")  # fmt: skip
    with tarfile.open(tmp_path / "report") as report:
        assert b"needs Linux" in report.extractfile("shoal-report/check.txt").read()


def test_the_console_opens_a_browser(daemon: None, tmp_path: Path) -> None:
    (tmp_path / "index.html").touch()
    code = f"""
import pathlib, urllib.request, webbrowser, cli.console.server as server
server.PAGE = pathlib.Path({str(tmp_path)!r})
direct = urllib.request.build_opener(urllib.request.ProxyHandler({{}}))
webbrowser.open = lambda link: print("opened", direct.open(link).status)
{SHOAL}"""
    without_screen = os.environ | {"DISPLAY": "", "WAYLAND_DISPLAY": ""}
    with subprocess.Popen(
        command(code, "console"), env=without_screen, stdout=subprocess.PIPE, text=True
    ) as console:
        try:
            assert "opened 200\n" in console.stdout
        finally:
            console.send_signal(signal.SIGTERM)
    assert console.returncode == 0
