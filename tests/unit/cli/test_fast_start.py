"""Tests what `shoal` does before it imports click."""

import os
import subprocess
import sys

import pytest

from cli import fast_start
from cli.client import early_login
from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.multiplex import HELLO, WELCOME
from lab import process
from tests.support.paths import ROOT
from tests.unit.cli.client.fake_ssh import programs
from tests.unit.cli.fake_daemon import SHOAL, served

__all__ = ["programs"]


@pytest.mark.parametrize(
    ("line", "logins"),
    [
        ("stack deploy", ["ssh://m1"]),
        ("-H ssh://other stack deploy -f a.yaml", ["ssh://other"]),
        ("--host=ssh://other stack deploy", []),
        ("-H ssh://one -H ssh://other stack deploy", []),
        ("-H unix:///none stack deploy", []),
        ("stack deploy --help", []),
        ("run box stack deploy", []),
    ],
)
def test_only_a_deployment_with_a_certain_host_logs_in_early(line, logins, monkeypatch):
    started = []
    monkeypatch.setenv("SHOAL_HOST", "ssh://m1,ssh://m2")
    monkeypatch.setattr(early_login, "start", started.append)
    fast_start.start_connection(line.split())
    assert started == logins


def test_the_client_uses_the_early_login(programs, tmp_path, monkeypatch):
    monkeypatch.setattr(early_login, "_started", {})
    host = f"ssh://node{tmp_path}/api.sock"
    with served(tmp_path, SHOAL):
        fast_start.start_connection(["-H", host, "stack", "deploy"])
        monkeypatch.setenv("PATH", str(tmp_path))  # no second ssh can start
        assert Client(host).get("/info")["Name"] == "x"
        early_login.session_for(host).disconnect()


@pytest.mark.parametrize("askpass", ["", "force"], ids=["ours", "the user's"])
def test_a_mistyped_deployment_ends_its_early_login(programs, askpass):
    # Like one that waits for a passphrase, this ssh does not notice the end of its input.
    (programs / "ssh").write_text("#!/bin/sh\nexec sleep 100\n")
    script = (
        "from cli import fast_start; from cli.client import early_login; "
        "fast_start.start_connection(['-H', 'ssh://node', 'stack', 'deploy', '--typo']); "
        "print(early_login.session_for('ssh://node')._started._process._process.pid)"
    )
    env = os.environ | {"SSH_ASKPASS_REQUIRE": askpass}
    pid = int(subprocess.check_output([sys.executable, "-c", script], env=env, cwd=ROOT))
    ssh = process.of(pid)
    assert ssh is None or ssh.wait(30)


def test_dial_stdio_imports_neither_click_nor_the_client(programs, tmp_path):
    with served(tmp_path, SHOAL) as daemon:
        env = os.environ | {"SHOAL_HOST": daemon.host, "PYTHONPROFILEIMPORTTIME": "1"}
        command = [programs / "shoal", "system", "dial-stdio"]
        done = subprocess.run(command, input=HELLO, env=env, capture_output=True, check=True)
    assert done.stdout == WELCOME
    assert b"stdio_relay" in done.stderr
    assert b"click" not in done.stderr
    assert b"cli.client.errors" not in done.stderr


def test_dial_stdio_explains_a_daemon_that_stops_during_the_session(programs, tmp_path):
    with served(tmp_path, SHOAL):
        client = Client(f"ssh://node{tmp_path}/api.sock")
        assert client.get("/info")["Name"] == "x"
        (tmp_path / "api.sock").rename(tmp_path / "away.sock")
        with pytest.raises(CliError, match="is shoald running"):
            client.get("/info")
