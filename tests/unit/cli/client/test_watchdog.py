"""Tests which waits end when a daemon freezes, and that a slow one is waited for."""

import contextlib
import errno
import socket
import socketserver
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cli.client import failover, reconnect, retry, watchdog
from cli.client.client import Client
from cli.client.errors import MalformedResponse, NoResponse
from cli.machines import upgrader
from cli.machines.machine_facts import MachineFacts
from cli.waiting.manager_retry import ask_leader
from tests.unit.cli.client.fake_ssh import programs

__all__ = ["programs"]


class Daemon(socketserver.ThreadingUnixStreamServer):
    """Sends a first line at /stream, and the last one after `finish` is set."""

    daemon_threads = True

    def __init__(self, path):
        super().__init__(str(path), socketserver.BaseRequestHandler)
        self.host = f"unix://{path}"
        self.is_frozen = False
        self.leader = b"known"
        self.finish = threading.Event()
        self.pings = threading.Semaphore(0)

    def finish_request(self, request, client_address):
        with contextlib.suppress(OSError):
            asked = request.recv(65536)
            if self.is_frozen:
                self.finish.wait()
            request.sendall(
                b"HTTP/1.1 200 OK\r\nSwarm: active/manager\r\nShoal-Leader: %b\r\n\r\nfirst\n"
                % self.leader
            )
            if b"/stream" in asked:
                self.finish.wait()
                request.sendall(b"last\n")
            else:
                self.pings.release()

    def wait_for_pings(self, count):
        assert all(self.pings.acquire(timeout=60) for _ in range(count))


@pytest.fixture
def daemons(tmp_path):
    with Daemon(tmp_path / "a") as first, Daemon(tmp_path / "b") as second:
        for daemon in (first, second):
            threading.Thread(target=daemon.serve_forever, args=(0.01,)).start()
        yield first, second
        for daemon in (first, second):
            daemon.finish.set()
            daemon.shutdown()


@pytest.fixture(autouse=True)
def quick_ticks(monkeypatch):
    """Let time race, but without a limit until a test sets one."""
    monkeypatch.setattr(watchdog, "_wait_for_tick", lambda: threading.Event().wait(0.002))
    monkeypatch.setattr(watchdog, "SILENCE_S", 1e6)
    monkeypatch.setattr(failover, "HEAD_START_S", 60)
    monkeypatch.setattr(retry, "PAUSE_S", 0)
    monkeypatch.setattr(reconnect, "PAUSE_S", 0)


def open_stream(client):
    return client.open("GET", "/stream", patient=True)


def follow(client):
    def read(response):
        with response:
            yield from response

    return reconnect.stream_with_reconnect(client, "the log", lambda: read(open_stream(client)))


@pytest.mark.parametrize("scheme", ["unix://", "ssh://node"])
def test_a_frozen_daemon_is_named_and_then_ends_the_stream(daemons, programs, monkeypatch, scheme):
    daemon, notes = daemons[0], []
    client = Client(daemon.host.replace("unix://", scheme), notes.append)
    with open_stream(client) as stream:
        assert stream.readline() == b"first\n"
        daemon.is_frozen = True
        monkeypatch.setattr(watchdog, "SILENCE_S", 60)
        with pytest.raises(MalformedResponse, match="does not answer"):
            stream.read()
    assert set(notes) == {f"Waiting for the daemon at {client.host} to answer"}


def test_a_slow_request_outlasts_the_limit_while_pings_are_answered(daemons, monkeypatch):
    daemon, notes = daemons[0], []
    # No tick passes during a ping, however busy this computer is.
    monkeypatch.setattr(watchdog.Watchdog, "_start_unless_running", lambda _, work: work())
    monkeypatch.setattr(watchdog, "SILENCE_S", 60)
    with open_stream(Client(daemon.host, notes.append)) as stream:
        daemon.wait_for_pings(int(2 * watchdog.SILENCE_S / watchdog.QUIET_S))
        daemon.finish.set()
        assert (stream.read(), notes) == (b"first\nlast\n", [])


def test_only_a_repeatable_request_leaves_a_frozen_manager(daemons):
    first, second = daemons
    client = failover.FailoverClient([first.host, second.host], len, None, "-H")
    second.leader = b"none"  # so that a slow start cannot move the log
    with open_stream(client) as build, ThreadPoolExecutor(1) as reader:
        log = follow(client)
        assert next(log) == b"first\n"
        first.is_frozen = True
        line = reader.submit(next, log)
        second.wait_for_pings(3)
        has_left_early = line.done()
        second.leader = b"known"
        assert (line.result(), client.host, has_left_early) == (b"first\n", second.host, False)
        log.close()
        first.finish.set()
        assert build.read() == b"first\nlast\n"


def test_a_poll_goes_on_at_the_next_manager(daemons):
    first, second = daemons
    client = failover.FailoverClient([first.host, second.host], len, None, "-H")
    client.get("/tasks")
    first.is_frozen = True
    assert ask_leader(client, lambda: client.call("GET", "/tasks", patient=True)) == "first\n"
    assert client.host == second.host


def upgrader_of(client, *managers):
    """Return an upgrader that has logged in to `managers`."""
    made = upgrader.NodeUpgrader(options=None, client=client, say=len)
    for daemon in managers:
        login = SimpleNamespace(daemon_client=Client(daemon.host))
        made._examined.append(upgrader._Machine(login, MachineFacts("m", is_manager=True)))
    return made


@pytest.mark.parametrize("has_logins", [True, False])
def test_an_upgrade_leaves_a_frozen_manager_once(daemons, has_logins):
    first, second = daemons
    client = failover.FailoverClient([first.host, second.host], len, None, "-H")
    client.get("/nodes")
    upgrade = upgrader_of(client, *(daemons if has_logins else ()))
    first.is_frozen = True
    asked = []

    def request(manager):
        asked.append(manager.host)
        return manager.get("/nodes")

    assert upgrade._ask(request) == upgrade._ask(request) == "first\n"
    assert asked == [first.host, second.host, second.host]


def test_an_upgrade_waits_for_a_silent_manager_while_no_other_has_a_leader(daemons):
    first, second = daemons
    first.is_frozen = True
    second.leader = b"none"
    upgrade = upgrader_of(None, first, second)
    with ThreadPoolExecutor(1) as asker:
        host = asker.submit(upgrade._ask, lambda manager: manager.get("/nodes") and manager.host)
        second.wait_for_pings(3)
        first.finish.set()
        assert host.result() == first.host


def test_a_standby_may_itself_change_to_another_host(daemons, tmp_path):
    standby = failover.FailoverClient([f"unix://{tmp_path}/none", daemons[1].host], len, None, "-H")
    assert failover._first_with_leader([standby]) is standby


def test_a_tls_handshake_with_a_frozen_daemon_is_aborted(monkeypatch):
    monkeypatch.setattr(watchdog, "SILENCE_S", 60)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        host = f"tcp://127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(NoResponse, match="does not answer"):
            open_stream(Client(host, tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)))


def test_a_missing_route_is_not_blamed_on_the_daemon(monkeypatch):
    def connect(*_):
        raise OSError(errno.EHOSTUNREACH, "No route to host")

    monkeypatch.setattr(socket, "create_connection", connect)
    with pytest.raises(NoResponse, match=r"\(No route to host\): check the address"):
        Client("tcp://127.0.0.1:2376").get("/info")


@pytest.fixture
def pass_silence(monkeypatch):
    """Return a function that lets seconds pass for a watchdog. No ping is answered."""
    ticks, idle = threading.Semaphore(0), threading.Semaphore(0)
    run = watchdog.Watchdog._run
    threads, has_ticked = [], set()

    def run_and_report(self):
        threads.append(threading.current_thread())
        run(self)
        idle.release(10_000)

    def wait_for_tick():
        if (thread := threading.current_thread()) in threads:
            if thread in has_ticked:
                idle.release()
            has_ticked.add(thread)
            ticks.acquire()
        else:  # the watchdog of an earlier test
            threading.Event().wait(0.002)

    def pass_silence(seconds):
        count = int(seconds / watchdog.TICK_S)
        ticks.release(count)
        assert all(idle.acquire(timeout=60) for _ in range(count))

    monkeypatch.setattr(watchdog, "SILENCE_S", 60)
    monkeypatch.setattr(watchdog, "_wait_for_tick", wait_for_tick)
    monkeypatch.setattr(watchdog.Watchdog, "_run", run_and_report)
    monkeypatch.setattr(watchdog.Watchdog, "_start_unless_running", lambda *_: None)
    yield pass_silence
    ticks.release(10_000)


@pytest.mark.parametrize("last_sign", ["data", "ping"])
def test_the_notice_comes_three_seconds_after_the_last_sign_of_life(
    daemons, pass_silence, last_sign
):
    notes = []
    client = Client(daemons[0].host, notes.append)
    with open_stream(client) as stream:
        assert stream.readline() == b"first\n"
        if last_sign == "ping":
            pass_silence(3)  # the answer is slow, but in time
            client.watchdog._ping()
        pass_silence(3)
        assert notes == []
        pass_silence(watchdog.TICK_S)
        assert notes == [f"Waiting for the daemon at {client.host} to answer"]
        pass_silence(30)
        assert len(notes) == 1


def test_an_upload_that_crowds_out_the_pings_goes_on(pass_silence):
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.ExitStack() as opened:

        def body():
            peer = opened.enter_context(listener.accept()[0])
            for _ in range(5):
                yield bytes(8192)
                peer.recv(65536)
                pass_silence(30)
            peer.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")

        client = Client(f"tcp://127.0.0.1:{listener.getsockname()[1]}")
        with client.open("POST", "/build", body=body(), patient=True) as response:
            assert response.status == 204


@pytest.mark.parametrize("is_typed", [False, True])
def test_piped_input_is_a_sign_of_life_but_typing_is_not(pass_silence, is_typed):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connection = Client(f"tcp://127.0.0.1:{listener.getsockname()[1]}").connection()
        with connection.connect() as raw:
            for _ in range(2):
                raw.send(b"\x03" if is_typed else bytes(8192))
                pass_silence(40)
            assert connection.is_open is not is_typed


@pytest.mark.parametrize("scheme", ["unix://", "ssh://node"])
def test_a_build_and_an_exec_outlast_an_overload(daemons, programs, pass_silence, scheme):
    client = Client(daemons[0].host.replace("unix://", scheme))
    raw, output = client.hijack("/stream", {})
    with raw, client.open("POST", "/stream", patient=True) as build:
        pass_silence(300)
        daemons[0].finish.set()
        assert output + raw.recv(9) == build.read() == b"first\nlast\n"


def test_a_build_does_not_wait_for_good(daemons, pass_silence):
    with Client(daemons[0].host).open("POST", "/stream") as build:
        pass_silence(660)
        with pytest.raises(MalformedResponse, match="does not answer"):
            build.read()


@pytest.mark.parametrize(("machine_runs", "limit_s"), [(True, 615), (False, 62)])
def test_over_tcp_a_build_outlasts_an_overload_but_not_its_machine(
    pass_silence, monkeypatch, machine_runs, limit_s
):
    with socket.create_server(("127.0.0.1", 0)) as listener:  # only the kernel answers
        client = Client(f"tcp://127.0.0.1:{listener.getsockname()[1]}")
        build = client.connection(None)
        build.is_change = True
        with build.connect():
            with monkeypatch.context() as patch:
                patch.setattr(watchdog, "SILENCE_S", 0.05)  # the ping's time limit
                if not machine_runs:
                    patch.setattr(socket, "create_connection", Mock(side_effect=TimeoutError))
                client.watchdog._ping()
            pass_silence(limit_s - 5)
            assert build.is_open
            pass_silence(5)
            assert not build.is_open
