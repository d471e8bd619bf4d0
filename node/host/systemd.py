"""Sends this daemon's state to systemd, and asks systemd whether the machine is shutting down.

Without systemd, nothing is sent.
"""

import asyncio
import contextlib
import os
import socket
import subprocess
from pathlib import Path

from common import subprocesses

_RUNS = Path(
    "/run/systemd/system"
)  # this directory exists if systemd runs this machine: sd_booted(3)
_QUERY_TIMEOUT_S = 5.0
_SHUTDOWN_S = 1800.0  # at shutdown, systemd waits no longer than this for services


def notify_ready() -> None:
    """Tell systemd that this daemon now serves clients: sd_notify(3)."""
    _notify("READY=1")


def extend_timeout(seconds: float) -> None:
    """Ask systemd to wait up to `seconds` more before it kills this daemon.

    The unit's `TimeoutStopSec` is too short if the daemon also has to stop its containers.
    """
    _notify(f"EXTEND_TIMEOUT_USEC={min(seconds, _SHUTDOWN_S) * 1_000_000:.0f}")


def runs_under_systemd() -> bool:
    """Whether systemd started this daemon and receives its messages."""
    return bool(os.environ.get("NOTIFY_SOCKET"))


def add_to_fd_store(name: str, listening: socket.socket) -> None:
    """Have systemd keep a copy of `listening` open, and pass it to the next start of this service.

    The unit needs `FileDescriptorStoreMax`. systemd ignores a socket that it already has.
    """
    _notify(f"FDSTORE=1\nFDNAME={name}", listening.fileno())


def remove_from_fd_store(name: str) -> None:
    """Have systemd close the socket that `add_to_fd_store` stored under `name`."""
    _notify(f"FDSTOREREMOVE=1\nFDNAME={name}")


async def feed_watchdog() -> None:
    """Tell systemd regularly that this daemon is alive.

    Does nothing unless the unit sets `WatchdogSec`.
    """
    period = os.environ.get("WATCHDOG_USEC", "")
    if not period.isdecimal() or os.environ.get("WATCHDOG_PID", str(os.getpid())) != str(
        os.getpid()
    ):
        return
    while True:
        _notify("WATCHDOG=1")
        await asyncio.sleep(int(period) / 1_000_000 / 2)


def _notify(message: str, *descriptors: int) -> None:
    place = os.environ.get("NOTIFY_SOCKET", "")
    if place:
        address = f"\0{place[1:]}" if place.startswith("@") else place
        teller = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        with contextlib.closing(teller), contextlib.suppress(OSError):
            teller.connect(address)
            socket.send_fds(teller, [message.encode()], descriptors)


def is_host_shutting_down(runs: Path = _RUNS) -> bool:
    """Whether systemd is shutting down the whole machine, and not just this daemon.

    Call it in a thread: it blocks.

    `systemctl is-system-running` cannot be used here: it prints "starting" while any unit starts.
    """
    if not runs.exists():
        return False
    command = ("systemctl", "show", "--property=ActiveState,Job", "shutdown.target")
    try:
        done = subprocesses.run_text(command, _QUERY_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired):
        return False
    found = dict(line.split("=", 1) for line in done.stdout.splitlines() if "=" in line)
    # The shutdown target becomes active when all services have stopped. Until then, systemd has a
    # job that starts the target.
    return bool(found.get("Job")) or found.get("ActiveState") in ("active", "activating")
