"""Tests the exit code of `shoal why --check`, with a server on loopback."""

import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest


class Daemon(BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.partition("?")[0]
        found = self.server.problems if path.endswith("/problems") else []
        if path == "/shoal/backups":
            found = {"Note": "1 volume has no backup"}
        if path == "/shoal/diagnosis/web":
            found = {"Stack": "", "Problems": self.server.problems, "Incidents": [], "Events": []}
        raw = json.dumps(found).encode()
        self.send_response(self.server.backups if path == "/shoal/backups" else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(raw)))
        if self.server.is_stale:
            self.send_header("Shoal-Stale", "index=7, seconds=900")
        self.end_headers()
        self.wfile.write(raw)


def why(*words, severity="", is_stale=False, backups=200, stdout=subprocess.PIPE):
    problem = {
        "Severity": severity, "Kind": "service", "ID": "id", "Name": "web", "Text": "waits",
        "Reasons": [], "Tried": "", "Remedy": "",
    }  # fmt: skip
    with HTTPServer(("127.0.0.1", 0), Daemon) as server:
        server.problems, server.is_stale = [problem] * bool(severity), is_stale
        server.backups = backups
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        host = f"tcp://127.0.0.1:{server.server_port}"
        command = [sys.executable, "-m", "cli.main", "--host", host, "why", *words]
        try:
            return subprocess.run(
                command, stdout=stdout, stderr=subprocess.PIPE, text=True, timeout=60, check=False
            )
        finally:
            server.shutdown()


@pytest.mark.parametrize(("severity", "code"), [("warning", 0), ("error", 1)])
def test_only_an_error_fails_even_if_nobody_reads_it(severity, code):
    reader, writer = os.pipe()
    os.close(reader)
    try:
        ended = why("--check", severity=severity, stdout=writer)
    finally:
        os.close(writer)
    assert (ended.returncode, ended.stderr) == (code, "")


@pytest.mark.parametrize(("words", "code"), [(("--check",), 1), (("--check", "web"), 1), ((), 0)])
def test_an_answer_without_a_leader_passes_no_check(words, code):
    ended = why(*words, is_stale=True)
    assert (ended.returncode, "no leader has answered" in ended.stderr) == (code, bool(code))


@pytest.mark.parametrize("status", [200, 403, 404, 503])
def test_data_without_a_backup_is_only_mentioned(status):
    ended = why("--check", backups=status)
    note = "1 volume has no backup\n" if status == 200 else ""
    assert (ended.returncode, ended.stderr) == (0, "")
    assert ended.stdout == f"The cluster has no problems.\n{note}"


def test_json_has_only_problems():
    assert why("--format", "json").stdout == ""


def test_without_a_leader_nothing_is_said_to_have_no_problems():
    assert why("web", is_stale=True).stdout.startswith("Without a leader, it is not known")
