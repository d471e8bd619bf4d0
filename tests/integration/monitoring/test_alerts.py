"""A cluster posts a lasting error to a receiver on its leader's loopback."""

import json
import subprocess
import sys

import pytest

from lab import images
from lab.api import wait_until
from tests.integration.volume_commands import shoal

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

RECEIVER = """
import http.server, sys, threading
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode(), flush=True)
        self.send_response(204)
        self.end_headers()
server = http.server.HTTPServer(("127.0.0.1", 8099), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
print("{}", flush=True)
sys.stdin.read()
"""


def test_a_test_message_reaches_the_receiver(cluster):
    cluster.up(2, managers=2)
    leader, follower = cluster.machines
    shoal(follower, "alert", "add", "--name", "pager", "http://127.0.0.1:8099/")
    command = leader.enter([sys.executable, "-c", RECEIVER])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as receiver:
        assert receiver.stdout.readline() == b"{}\n"
        shoal(follower, "alert", "test", "pager")
        message = json.loads(receiver.stdout.readline())["message"]
    assert message == "Shoal on m1\nThis is a test of the alert pager."
    shoal(follower, "alert", "rm", "pager")


@pytest.mark.release_check
def test_a_lasting_error_is_posted_and_the_url_stays_secret(cluster, tmp_path):
    cluster.up(2, managers=2)
    leader, follower = cluster.machines
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))
    said = shoal(follower, "alert", "add", "--name", "chat", "http://127.0.0.1:8099/hunter2")
    said += (refusal := shoal(follower, "alert", "test", is_refused=True))
    assert "alert chat cannot be delivered: cannot connect: Connection refused" in refusal
    said += (warning := shoal(follower, "why", "--check"))
    assert "warning chat: the alert cannot be delivered" in warning
    shoal(
        follower, "service", "create", "--detach", "--no-resolve-image", "--name", "db",
        "--constraint", "node.hostname==m9", "busybox", "sleep", "1000",
    )  # fmt: skip

    path = tmp_path / "messages"

    def messages():
        return [json.loads(line).get("message") for line in path.read_text().split("\n")[:-1]]

    receiver = leader.enter([sys.executable, "-c", RECEIVER])
    with path.open("w") as file, subprocess.Popen(receiver, stdin=subprocess.PIPE, stdout=file):
        wait_until(messages, "the receiver listens", 30)
        shoal(follower, "alert", "test", "chat")
        wait_until(lambda: len(messages()) == 3, "the error is posted", 150)
    _, tried, posted = messages()
    assert tried == "Shoal on m1\nThis is a test of the alert chat."
    assert posted.startswith("Shoal on m1\nerror db: ")
    said += (problems := shoal(follower, "why", "--check", is_refused=True))
    assert "chat" not in problems

    said += shoal(follower, "alert", "ls", "--format", "json")
    said += shoal(follower, "alert", "rm", "chat")
    said += (audit := shoal(follower, "audit", "--format", "json"))
    records = [one for one in map(json.loads, audit.splitlines()) if one["Kind"] == "alert"]
    assert {one["Action"] for one in records} == {"create", "test", "remove"}
    assert "hunter2" not in said + leader.log.read_text() + follower.log.read_text()
