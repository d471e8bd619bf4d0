"""Faults of lab machines. Each lasts as long as its context."""

import contextlib
import random
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from lab.machine import Machine
from lab.switch import Direction

Fault = Callable[[Machine], contextlib.AbstractContextManager[None]]

# A node is down after 3 seconds, and its tasks are replaced after 13. Faults end around both times.
LASTS_S = (0.2, 1.5, 3.2, 5.0, 13.2, 15.0)


def shims(machine: Machine) -> list[int]:
    """Return the ids that the machine's shims have inside the machine."""
    return [inner for inner, one in machine.processes.items() if _is_shim(one.pid)]


def send(machine: Machine, signal: str, pids: Sequence[int]) -> None:
    """Send a signal to processes of the machine. Those that have just ended are skipped."""
    if pids:
        machine.exec("sh", "-c", f"kill -{signal} {' '.join(map(str, pids))} || true")


def _daemons(machine: Machine) -> list[int]:
    daemon = machine.daemon
    return [inner for inner, one in machine.processes.items() if one == daemon]


def _is_shim(pid: int) -> bool:
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return False
    return any(word.endswith(b"/worker/runtime/shim/run.py") for word in words)


@contextlib.contextmanager
def _killed(machine: Machine, *, daemon: bool, shim: bool) -> Iterator[None]:
    if daemon:
        machine.kill_daemon()
    if shim:
        send(machine, "KILL", shims(machine))
    yield
    machine.start_daemon()


@contextlib.contextmanager
def _frozen(machine: Machine, find: Callable[[Machine], list[int]]) -> Iterator[None]:
    pids = find(machine)
    send(machine, "STOP", pids)
    yield
    send(machine, "CONT", pids)


@contextlib.contextmanager
def _cut(machine: Machine, direction: Direction) -> Iterator[None]:
    machine.cut(direction)
    yield
    machine.heal()


@contextlib.contextmanager
def _machine_frozen(machine: Machine) -> Iterator[None]:
    machine.freeze()
    yield
    machine.thaw()


@contextlib.contextmanager
def _lossy(machine: Machine) -> Iterator[None]:
    machine.lose_packets(10)
    yield
    machine.heal()


@contextlib.contextmanager
def _off(machine: Machine) -> Iterator[None]:
    machine.kill()
    yield
    machine.start_daemon()


@contextlib.contextmanager
def _rebooted(machine: Machine) -> Iterator[None]:
    machine.reboot()
    yield


# If these last up to 10 seconds, they may delay requests, and cost nothing else.
HICCUPS: dict[str, Fault] = {
    "machine frozen": _machine_frozen,
    "packet loss": _lossy,
    "cable cut": partial(_cut, direction="both"),
    "cable cut for incoming packets": partial(_cut, direction="in"),
    "cable cut for outgoing packets": partial(_cut, direction="out"),
}
FAULTS: dict[str, Fault] = {
    "daemon killed": partial(_killed, daemon=True, shim=False),
    "keeper killed": partial(_killed, daemon=False, shim=True),
    "daemon and keeper killed": partial(_killed, daemon=True, shim=True),
    "daemon frozen": partial(_frozen, find=_daemons),
    "keeper frozen": partial(_frozen, find=shims),
    **HICCUPS,
    "power off": _off,
    "reboot": _rebooted,
}


def cause(
    names: Sequence[str],
    machines: Sequence[Machine],
    rng: random.Random,
    say: Callable[[str], None],
) -> None:
    """Cause each of the named faults once, in a random order, on random machines.

    Sometimes two faults happen at the same time. At the end, all machines work again.
    """
    left = rng.sample(names, len(names))
    while left:
        count = min(rng.choice([1, 1, 2]), len(left), len(machines))
        lasts_s = rng.choice(LASTS_S)
        with contextlib.ExitStack() as stack:
            for machine in rng.sample(machines, count):
                name = left.pop()
                say(f"{machine.name}: {name}, for {lasts_s:g} s")
                stack.enter_context(FAULTS[name](machine))
            time.sleep(lasts_s)
        if left:
            time.sleep(rng.uniform(0, 2))
