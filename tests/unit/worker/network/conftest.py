"""Provides a fake kernel for tests of the daemon's network code."""

import random
import socket
from collections.abc import Iterator

import pytest

from tests.support.fakes.fake_kernel import FakeKernel
from worker.network import netns


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeKernel]:
    kernel = FakeKernel(random.Random(0))
    kernel.install(monkeypatch)
    yield kernel
    kernel.end()


@pytest.fixture
def sockets(kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the DNS sockets of all simulated daemons after the test."""
    made: list[socket.socket] = []
    make = netns.open_dns_sockets

    def noted(address: str) -> tuple[socket.socket, socket.socket]:
        made.extend(make(address))
        return made[-2], made[-1]

    monkeypatch.setattr(netns, "open_dns_sockets", noted)
    yield
    for sock in made:
        sock.close()
