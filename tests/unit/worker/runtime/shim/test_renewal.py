"""Tests when the shim switches to new code, and when it keeps the old one."""

import os
import sys
from typing import NoReturn

import pytest

from worker.runtime.reactor import Reactor
from worker.runtime.shim import renewal
from worker.runtime.shim.handover import ShimState


class Shim:
    """A shim that is busy for some time. Its loop ends if it keeps its code."""

    def __init__(self, busy: int) -> None:
        self.busy = busy
        self.reactor = Reactor()
        self.messages: list[str] = []
        self.pipe = os.pipe()

    def can_upgrade(self) -> bool:
        self.busy -= 1
        return self.busy < 0

    def export_state(self) -> ShimState:
        return ShimState("/run", "/containers", "/cgroup", 0, *self.pipe)

    def prepare_for_upgrade(self) -> None:
        self.messages.append("work stopped")

    def report_upgrade_refused(self, reason: str) -> None:
        self.messages.append(reason)
        self.reactor.running = False

    def renew(self, code: str) -> list[str]:
        """Try to switch to `code`, and return the result."""
        binary = os.open(sys.executable, os.O_RDONLY)
        program = renewal.Program(binary, [sys.executable, "-I", "-S", "-c", code])
        renewal.LiveUpgrade(self.reactor, program, self).begin()
        self.reactor.run(lambda: None)
        self.reactor._epoll.close()
        return self.messages


def execve(path: str, arguments: list[str], environment: object) -> NoReturn:
    assert os.get_inheritable(int(arguments[-1]))
    raise OSError(f"executed with {arguments[-2]}")


def test_the_shim_switches_to_new_code_only_when_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "execve", execve)
    shim = Shim(busy=3)
    assert shim.renew("") == ["work stopped", "executed with take-over"]
    assert shim.busy == -1
    # after the failure, other programs must not inherit the shim's descriptors any more
    assert not any(os.get_inheritable(fd) for fd in shim.pipe)
    for fd in shim.pipe:
        os.close(fd)


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("", "containers or commands in them are being started all the time"),
        ("import missing", "ModuleNotFoundError: No module named 'missing'"),
        ("import os; os._exit(4)", "the new code ended with code 4"),
        ("import time; time.sleep(1000)", "the new code ended with code -9"),
    ],
)
def test_the_shim_reports_why_it_keeps_its_old_code(
    code: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewal, "_QUIET_ATTEMPTS", 2)
    if "sleep" in code:
        monkeypatch.setattr(renewal, "_CHECK_S", 0.0)
    shim = Shim(busy=1000)
    [said] = shim.renew(code)
    assert said.partition(". ")[0] == reason  # Python may add a hint
    for fd in shim.pipe:
        os.close(fd)
