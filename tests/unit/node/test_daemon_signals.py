"""Tests whether the daemon ends or starts again after signals."""

import asyncio
import os
import signal
from types import SimpleNamespace

import pytest

import node.daemon
from common.config import DaemonConfig
from node import main as shoald

pytestmark = pytest.mark.real_time

HUP, TERM, USR2 = signal.SIGHUP, signal.SIGTERM, signal.SIGUSR2


class FakeDaemon:
    """A daemon that receives `signals`, one after the other, before it has stopped."""

    signals: tuple[signal.Signals, ...] = ()

    def __init__(self, **_: object) -> None:
        self.kept_sockets = ["a socket"]
        self.swarm = SimpleNamespace(unlock_key="")

    async def check_settings(self, new: DaemonConfig) -> None: ...
    def retain_sockets(self) -> None: ...
    def stop_containers_on_exit(self, *, uninstall: bool) -> None: ...
    def close_retained_sockets(self) -> None:
        self.kept_sockets = []

    async def run(self, stopping: asyncio.Event, unlock_key: str) -> None:
        self.swarm.unlock_key = unlock_key
        for number in self.signals:
            os.kill(os.getpid(), number)
            await asyncio.sleep(0.1)
        assert stopping.is_set()


@pytest.mark.parametrize(
    ("signals", "sockets"),
    [
        ((HUP,), ["a socket"]),
        ((HUP, HUP), ["a socket"]),
        ((TERM,), None),
        ((HUP, TERM), None),
        ((HUP, USR2), None),
        ((HUP, signal.SIGPWR), None),
        ((TERM, HUP), None),
    ],
)
async def test_a_daemon_that_should_stop_does_not_reload_its_settings(
    monkeypatch: pytest.MonkeyPatch,
    signals: tuple[signal.Signals, ...],
    sockets: list[str] | None,
) -> None:
    """Only a daemon that starts again passes on its sockets and its unlock key."""
    monkeypatch.setattr(FakeDaemon, "signals", signals)
    monkeypatch.setattr(node.daemon, "Daemon", FakeDaemon)
    monkeypatch.setattr(shoald, "freeze_gc", lambda: None)
    monkeypatch.setattr(shoald, "trim_modules", lambda: None)
    reload = await shoald._serve(DaemonConfig(), DaemonConfig, "a key")
    assert reload == (None if sockets is None else (sockets, "a key"))
