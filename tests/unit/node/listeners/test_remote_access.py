"""Tests that the port of `shoal access` follows the addresses of its machine."""

import contextlib
import datetime as dt
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from common.clock import SystemClock
from common.config import DaemonConfig
from manager.access import certificates
from node.host.address import Interface
from node.listeners import remote_access
from node.listeners.remote_access import RemoteAccessListener

pytestmark = pytest.mark.real_time


class Machine:
    """`open` has the addresses that listen, and `names` those in the certificate."""

    def __init__(self, patch, **settings):
        self.open, self.names, self.interfaces = [], [], []
        self.clock_offset_s = 0.0
        patch.setattr(remote_access, "machine_interfaces", lambda: self.interfaces)
        patch.setattr(remote_access, "bind_tcp", lambda host, *_: contextlib.nullcontext(host))
        patch.setattr(remote_access, "run_in_process", self._issue)
        root = certificates.create_root_ca(SystemClock().now())
        view = SimpleNamespace(get=lambda *_: root, count=lambda _: 1, all=lambda _: ())
        watch = SimpleNamespace(facts=self)
        self.port = RemoteAccessListener(
            DaemonConfig(**settings), SystemClock(), self._serve, watch
        )
        self.port._manager = SimpleNamespace(store=SimpleNamespace(view=lambda: view))

    async def _issue(self, issue, *words):
        self.names, self.valid_from = words[2:4]
        return issue(*words)

    async def _serve(self, host, _):
        self.open.append(host)
        return SimpleNamespace(close=lambda: self.open.remove(host))

    async def has(self, *addresses, listen="0.0.0.0"):
        self.interfaces = [Interface("eth0", addresses)]
        self.port._manager.address = f"{addresses[0]}:2377"
        self.port._listen = lambda: f"{listen}:2377"
        await self.port._follow()
        assert not self.port.trouble


async def test_the_port_moves_with_the_cluster_listener(monkeypatch):
    machine = Machine(monkeypatch)
    await machine.has("192.0.2.1", listen="192.0.2.1")
    await machine.has("192.0.2.2", listen="192.0.2.2")
    assert machine.open == ["192.0.2.2"]


@pytest.mark.parametrize(("setting", "bound"), [("", "0.0.0.0"), ("eth0", "192.0.2.1")])
async def test_the_certificate_gets_an_address_that_comes_later(monkeypatch, setting, bound):
    machine = Machine(monkeypatch, access_addr=setting)
    await machine.has("192.0.2.1")
    await machine.has("192.0.2.1", "192.0.2.9")
    assert "192.0.2.9" in machine.names
    assert machine.open == [bound]


@pytest.mark.parametrize(("api", "bound"), [("127.0.0.1", ["192.0.2.1"]), ("0.0.0.0", [])])
async def test_the_port_is_left_to_the_api_only_at_the_same_address(monkeypatch, api, bound):
    machine = Machine(monkeypatch, access_addr="192.0.2.1", hosts=(f"tcp://{api}:2376",))
    machine.port.own_context = Mock()
    await machine.has("192.0.2.1")
    assert machine.open == bound


async def test_the_certificate_is_made_again_when_a_wrong_clock_is_set(monkeypatch):
    machine, now = Machine(monkeypatch), SystemClock().now()
    machine.port._clock = Mock(now=lambda: now + dt.timedelta(seconds=machine.clock_offset_s))
    for hours in (8, 0):
        machine.clock_offset_s = hours * 3600.0
        await machine.has("192.0.2.1")
    assert machine.valid_from == now
    assert machine.open == ["0.0.0.0"]
