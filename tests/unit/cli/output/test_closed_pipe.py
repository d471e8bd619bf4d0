"""Tests commands whose reader has gone, as after `| head`."""

import contextlib
import json
import os
import socketserver
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler

import pytest

FRAME = b"\1\0\0\0\0\0\0\2x\n"
STREAMS = {"events": b"{}\n", "logs": FRAME, "start": FRAME}
ANSWERS = {
    "version": {"Platform": {"Name": "Shoal"}},
    "web": {"ID": "1", "Spec": {"TaskTemplate": {}}},
    "exec": {"Id": "1"},
    "run": {"Id": "1"},
}


class Daemon(BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.path.partition("?")[0].rpartition("/")[2]
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.command == "DELETE":
            self.server.removed.append(name)
        self.send_response_only(404 if name == "absent" else 200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        with contextlib.suppress(ConnectionError):
            while name in STREAMS:
                self.wfile.write(STREAMS[name])
            self.wfile.write(json.dumps(ANSWERS.get(name, [])).encode())

    do_POST = do_DELETE = do_GET


@pytest.fixture
def unread(tmp_path):
    """Return a function that runs a command, and returns its exit code, errors and removals."""
    reader, writer = os.pipe()
    os.close(reader)

    def run(words, *, both=False):
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", "-H", f"unix://{tmp_path}/s", *words.split()],
            stdin=subprocess.DEVNULL,
            stdout=writer,
            stderr=writer if both else subprocess.PIPE,
            env=os.environ | {"PYTHONUNBUFFERED": ""},
            text=True,
            timeout=60,
        )
        return done.returncode, done.stderr, server.removed

    with socketserver.UnixStreamServer(str(tmp_path / "s"), Daemon) as server:
        server.removed = []
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield run
        server.shutdown()
    os.close(writer)


def test_a_command_finishes_its_work(unread):
    assert unread("service rm a b c") == (0, "", ["a", "b", "c"])


@pytest.mark.parametrize(("words", "code"), [("service rm", 1), ("rm --force", 0)])
def test_the_exit_code_is_that_of_the_work(unread, words, code):
    assert unread(f"{words} a absent c", both=True) == (code, None, ["a", "absent", "c"])


@pytest.mark.parametrize("words", ["events --format json", "service logs -f web", "stats"])
def test_endless_output_ends(unread, words):
    assert unread(words) == (0, "", [])


def test_a_one_off_command_that_is_cut_off_has_not_succeeded(unread):
    code, said, _ = unread("stack run shop migrate")
    assert (code, "result is not known" in said) == (1, True)


def test_a_process_whose_exit_code_is_not_known_has_not_succeeded(unread):
    assert unread("exec db migrate") == (141, "", [])
