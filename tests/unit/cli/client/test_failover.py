"""Tests the choice among several managers, and that a dead connection ends each kind of wait."""

import contextlib
import errno
import json
import socket
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from cli.client import failover, multiplex, tls, watchdog
from cli.client.client import Client
from cli.client.errors import CliError, ConnectionLost
from cli.client.hosts import split_hosts
from cli.client.terminal import exec_exit_code
from cli.console.daemon_client import DaemonClient
from cli.console.socket_proxy import proxy_daemon_socket
from tests.unit.cli.client.fake_ssh import programs
from tests.unit.cli.fake_daemon import CHANGES, OBJECT, SHOAL, run

__all__ = ["programs"]


class Node(socketserver.BaseRequestHandler):
    """Answers as a daemon in the state `swarm`. Without `is_enabled`, it is silent."""

    server: Any

    def handle(self) -> None:
        node = self.server
        with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
            sock = self.request
            if node.context is not None:
                sock = opened.enter_context(node.context.wrap_socket(sock, server_side=True))
            stream, head = opened.enter_context(sock.makefile("rb")), b""
            while (line := stream.readline()).strip():
                head += line
            method, path = head.decode().replace("?", " ").split()[:2]
            node.asked.append((method, path))
            node.requests.release()
            if path == "/drop":
                return
            if not node.is_on or path == "/hang":
                node.ended.wait()
            elif path == "/stream":
                sock.sendall(b"HTTP/1.1 101 UPGRADED\r\n\r\n")
                node.ended.wait()
                sock.sendall(b"last")
            else:
                found = {"/version": SHOAL, "/containers/json": []}.get(path, OBJECT)
                sock.sendall(f"HTTP/1.1 200 OK\r\nSwarm: {node.swarm}\r\n".encode())
                sock.sendall(b"Shoal-Leader: none\r\n" * node.is_cut_off)
                sock.sendall(f"Content-Type: json\r\n\r\n{json.dumps(found)}".encode())
                if node.context is None:
                    sock.shutdown(socket.SHUT_WR)
                    stream.read()


@contextlib.contextmanager
def node(swarm: str = "active/manager", context: ssl.SSLContext | None = None) -> Iterator[Any]:
    server: Any = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Node)
    server.daemon_threads = True
    server.swarm, server.context, server.is_on, server.asked = swarm, context, True, []
    server.is_cut_off = False
    server.ended, server.requests = threading.Event(), threading.Semaphore(0)
    server.host = f"tcp://127.0.0.1:{server.server_address[1]}"
    with server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.ended.set()
            server.shutdown()


def test_a_list_is_split_only_before_a_scheme() -> None:
    assert split_hosts("ssh://a, tcp://b:1,unix:///c,d") == ["ssh://a", "tcp://b:1", "unix:///c,d"]
    for text in ("ssh://a,b", "ssh://a,ssh://b,", "tcp://a:1,b:1"):
        assert "needs its scheme" in str(run("ps", SHOAL_HOST=text).exception)


def test_only_the_first_manager_is_asked_if_it_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "HEAD_START_S", 60)
    with node() as first, node() as second:
        done = run("rm c", SHOAL_HOST=f"{first.host},{second.host}")
    assert (done.exception, done.stderr, second.asked) == (None, "", [])
    assert first.asked[-1] == ("DELETE", "/containers/c")


def test_hosts_that_cannot_be_used_are_skipped_and_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "HEAD_START_S", 0.01)
    with node() as silent, node("locked") as locked, node() as good:
        silent.is_on = False
        done = run("secret rm s", SHOAL_HOST=f"{silent.host},{locked.host},{good.host}")
    assert done.exception is None
    assert done.stderr.startswith(f"Warning: using {good.host}, with the containers")
    assert f"{silent.host}: no answer in time\n  {locked.host}: " in done.stderr
    assert {*silent.asked, *locked.asked} <= {("GET", "/_ping")}
    assert good.asked.count(("DELETE", "/secrets/s")) == 1


def test_a_manager_without_a_leader_is_the_last_choice() -> None:
    with node() as first, node() as second:
        hosts = f"{first.host},{second.host}"
        first.is_cut_off = True
        assert f"{first.host}: it has no leader" in run("secret rm s", SHOAL_HOST=hosts).stderr
        second.is_cut_off = True
        assert run("secret rm t", SHOAL_HOST=hosts).stderr == ""
    assert ("DELETE", "/secrets/s") in second.asked
    assert ("DELETE", "/secrets/t") in first.asked


def test_without_a_quorum_a_silent_manager_gets_no_long_wait(monkeypatch, tmp_path) -> None:
    with node() as alone, node() as silent:
        alone.is_cut_off, silent.is_on = True, False
        ping = failover._ping

        def shorten_head_start(client):
            if client.host == alone.host:
                answer = ping(client)
                monkeypatch.setattr(failover, "HEAD_START_S", 0.01)
                return answer
            return ping(client)

        monkeypatch.setattr(failover, "_ping", shorten_head_start)
        monkeypatch.setattr(failover, "HEAD_START_S", 60)
        monkeypatch.setattr(failover, "LAST_WAIT_S", -1)  # such a wait raises ValueError
        done = run("secret rm s", SHOAL_HOST=f"unix://{tmp_path}/none,{alone.host},{silent.host}")
    assert done.exception is None


def test_the_error_has_the_reason_of_each_host(programs: Path, tmp_path: Path) -> None:
    (programs / "ssh").write_text("#!/bin/sh\necho 'No route to host' >&2; exit 255")
    with node("active/worker") as worker:
        hosts = f"ssh://m1,unix://{tmp_path}/none,{worker.host}"
        lines = str(run(f"-H {hosts} node ls").exception).split("\n  ")
    assert lines[:2] == [
        "no manager of -H can be used:",
        "ssh://m1: cannot talk to the daemon: No route to host",
    ]
    assert "none: cannot reach the daemon (there is no socket)" in lines[2]
    assert lines[3:] == [f"{worker.host}: it is a worker"]


def test_a_change_without_an_answer_goes_to_no_other_manager() -> None:
    with node() as first, node() as second:
        client = failover.FailoverClient([first.host, second.host], len, None, "-H")
        with pytest.raises(CliError, match="not known whether the request took effect"):
            client.post("/drop")
    assert (first.asked + second.asked).count(("POST", "/drop")) == 1


_OF_A_NODE = ("run", "rm", "rmi", "exec", "attach", "stop", "kill", "volume", "create", "pull")


@pytest.mark.parametrize(
    "line", [one for one in CHANGES if one.split()[0] in _OF_A_NODE or "prune" in one]
)
def test_no_other_node_is_changed_in_place_of_the_first(line: str, tmp_path: Path) -> None:
    with node() as other:
        done = run(line, SHOAL_HOST=f"unix://{tmp_path}/none,{other.host}")
    assert f"name only that one: shoal -H {other.host}" in f"{done.exception}{done.stderr}"
    assert {method for method, _ in other.asked} <= {"GET", "HEAD"}


@pytest.fixture
def secure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Any, Client]]:
    for name in ("TICK_S", "QUIET_S"):
        monkeypatch.setattr(watchdog, name, 0.01)
    cert, key = str(tmp_path / "cert"), str(tmp_path / "key")
    make = (
        "openssl req -x509 -newkey ed25519 -nodes -subj /CN=m -addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run([*make.split(), "-out", cert, "-keyout", key], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    with node(context=context) as server:
        yield server, Client(server.host, tls=tls.client_context(cert, cert, key))


def lose_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the open connections stay silent. Unlike with a frozen daemon, new ones fail."""
    no_route = OSError(errno.EHOSTUNREACH, "No route to host")
    monkeypatch.setattr(socket, "create_connection", Mock(side_effect=no_route))
    monkeypatch.setattr(watchdog, "SILENCE_S", 0.05)


def test_a_quiet_stream_stays_open_while_pings_are_answered(secure: tuple[Any, Client]) -> None:
    server, client = secure
    with client.hijack("/stream", {})[0] as raw:
        for _ in range(6):
            server.requests.acquire()
        server.ended.set()
        assert (raw.recv(9), raw.recv(9)) == (b"last", b"")


def test_a_dead_tls_connection_ends_a_stream(
    secure: tuple[Any, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, client = secure
    with client.hijack("/stream", {})[0] as raw:
        lose_machine(monkeypatch)
        with pytest.raises(ConnectionLost, match="does not answer"):
            raw.recv(9)


@pytest.mark.parametrize("is_upload", [False, True])
def test_a_dead_tls_connection_ends_a_request_without_a_time_limit(secure, monkeypatch, is_upload):
    _, client = secure

    def body():
        lose_machine(monkeypatch)
        while is_upload:
            yield bytes(1 << 20)

    unknown = r"was lost .* not known whether the request took effect"
    with pytest.raises(CliError, match="does not answer" if is_upload else unknown):
        client.open("POST", "/hang", body=body(), patient=True)


@pytest.mark.real_time
async def test_a_dead_connection_ends_the_waits_of_the_console(
    secure: tuple[Any, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    server, client = secure
    async with proxy_daemon_socket(client) as host, DaemonClient(host) as upstream:
        reader, writer = await upstream.hijack("/stream", {})
        server.is_on = False
        monkeypatch.setattr(watchdog, "SILENCE_S", 0.05)
        assert await reader.read() == b""
        writer.close()
        async with upstream.session.get("/hang") as answer:
            assert answer.status == 502
            assert f"no answer from {server.host}" in await answer.text()


def test_a_dead_login_is_not_taken_for_the_end_of_a_stream(programs: Path) -> None:
    welcome = multiplex.WELCOME.decode().encode("unicode_escape").decode()
    # ssh ends after the node has read the greeting, and the opening of a connection.
    opening = f"head -c {len(multiplex.HELLO)} >&2; printf '{welcome}'; head -c 9 >&2"
    (programs / "shoal").write_text(f"#!/bin/sh\n{opening}; exit 255\n")
    with Client("ssh://node").dial() as raw, pytest.raises(ConnectionLost):
        raw.recv(9)


def test_a_command_that_still_runs_has_no_exit_code() -> None:
    assert exec_exit_code({"ExitCode": 3}, has_left=False) == 3
    assert exec_exit_code({"ExitCode": None}, has_left=True) == 0
    with pytest.raises(CliError, match="may still run"):
        exec_exit_code({"ExitCode": None}, has_left=False)


@pytest.mark.parametrize("same_manager", [False, True])
def test_a_check_goes_to_the_next_manager_if_its_own_is_lost(same_manager: bool) -> None:
    with node() as second:
        with node() as first:
            client = failover.FailoverClient([first.host, second.host], print, None, "SHOAL_HOST")
            client.post("/check")
        outcome = pytest.raises(CliError) if same_manager else contextlib.nullcontext()
        with client.waiting_for_leader(same_manager=same_manager), outcome:
            client.post("/check")
        assert second.asked.count(("POST", "/check")) == (0 if same_manager else 1)
