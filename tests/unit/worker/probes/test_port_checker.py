"""Checks real sockets of this process, which stands in for a container at 127.0.0.2."""

import contextlib
import errno
import os
import socket

import pytest

from common.probes import half_open
from common.protocol.port_checks import CLOSED, STALLED, UNREACHABLE, PortCheck, TargetPorts
from tests.support.ports import free_port
from worker.agent.container_sockets import RunningContainer
from worker.probes import port_checker
from worker.probes.port_checker import PortChecker

pytestmark = pytest.mark.real_time
OWN = "127.0.0.2"


def checker(connect=half_open.connect, **more):
    return PortChecker({"t": RunningContainer(os.getpid(), OWN, **more)}.get, connect)


async def faults(checker, *tcp, udp=(), expected=(), checks=2):
    check = PortCheck(
        targets=((TargetPorts(frozenset(tcp), frozenset(udp), frozenset(expected)), ("t", "gone")),)
    )
    return [await checker.check(check) for _ in range(checks)][-1].faults


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def server(port):
    with socket.create_server((OWN, port)) as sock:
        yield sock


async def test_the_program_does_not_see_the_checks(server, port):
    assert await faults(checker(), port, checks=10) == ()
    server.setblocking(False)
    accepted = 0
    with contextlib.suppress(BlockingIOError):
        while True:
            server.accept()[0].close()
            accepted += 1
    assert accepted < 5  # the handshake completes if this process stalls in the middle of it


async def test_a_listener_that_dies_counts_although_another_port_works(server, port):
    node, other = checker(), free_port()
    assert await faults(node, port, other) == ()
    with socket.create_server((OWN, other)):
        assert await faults(node, port, other) == ()
    assert await faults(node, port, other, checks=1) == ()
    [fault] = await faults(node, port, other, checks=1)
    assert (fault.port, fault.kind, fault.was_open, fault.is_optional) == (
        other,
        CLOSED,
        True,
        False,
    )


async def test_a_listener_at_another_address_is_named(server, port):
    other = free_port()
    with socket.create_server(("127.0.0.1", other)):
        [alone], [beside] = await faults(checker(), other), await faults(checker(), port, other)
    assert (alone.kind, alone.listeners[0]) == (CLOSED, f"127.0.0.1:{other}")
    assert (alone.is_optional, beside.is_optional) == (False, True)


async def test_the_report_says_which_ports_are_open(server, port):
    other = free_port()
    check = PortCheck(targets=((TargetPorts(frozenset({port, other})), ("t", "gone")),))
    [tried] = (await checker().check(check)).tried
    assert (tried.task_id, tried.is_open) == ("t", {port: True, other: False})


async def test_a_port_that_an_earlier_task_has_opened_is_missed(server, port):
    other = free_port()
    assert await faults(checker(), port, other) == ()
    [fault] = await faults(checker(), port, other, expected=[other])
    assert (fault.port, fault.was_open, fault.is_optional) == (other, False, True)


async def test_a_program_may_serve_only_udp(port):
    assert await faults(checker(), port, udp=[port])
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((OWN, port))
        assert await faults(checker(), port, udp=[port]) == ()


async def test_a_client_that_stays_in_the_backlog_shows_a_hang(server, port, monkeypatch):
    node = checker()
    with socket.create_connection((OWN, port)):
        assert await faults(node, port) == ()
        monkeypatch.setattr(port_checker, "RESPONSE_S", 0)
        assert [one.kind for one in await faults(node, port)] == [STALLED]
        with server.accept()[0]:
            assert await faults(node, port, checks=1) == ()


@pytest.mark.parametrize(
    ("code", "kinds"),
    [
        (errno.ECONNREFUSED, [UNREACHABLE]),
        (errno.ETIMEDOUT, [UNREACHABLE]),
        (errno.EHOSTUNREACH, [UNREACHABLE]),
        (errno.EPERM, []),
        (errno.EMFILE, []),
    ],
)
async def test_only_errors_that_visitors_get_count(server, port, code, kinds):
    async def connect(address, port):
        raise OSError(code, "")

    assert [one.kind for one in await faults(checker(connect), port)] == kinds


async def test_the_ports_of_a_range_may_close_again():
    listening, tried = {21, 30001}, set()

    async def connect(address, port):
        tried.add(port)
        if port not in listening:
            raise ConnectionRefusedError

    node, ports = checker(connect, has_kernel_sockets=False), (21, *range(30000, 37000))
    assert await faults(node, *ports) == ()
    listening.remove(30001)
    assert await faults(node, *ports) == ()
    listening.remove(21)
    assert [one.port for one in await faults(node, *ports)] == [21]
    assert len(tried) == port_checker.PORTS_MAX
