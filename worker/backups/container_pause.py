"""Keeps all containers that can write to some volumes frozen, while their files are copied.

The containers' state stays "running", so the cluster and the load balancer notice nothing. What
users ask for is more important than the pause: `stop`, `kill`, `pause` and `unpause` end it, and a
container may start. The copy is then of no use, and the caller gets `PauseInterrupted`.
"""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path

from common.asyncio_tasks import race, read_in_thread, run_in_thread_shielded
from common.errors import Conflict, ShoalError
from worker.backups import pause_process
from worker.engine.engine import Engine
from worker.engine.model.container import Container, uses_volume
from worker.volumes.cancellation_shield import run_uninterrupted

_ROOT = Path(__file__).resolve().parents[2]
_ANSWER_S = 30.0  # time for the pause's process to start or to end, on an overloaded machine
_SETTLE_S, _LOOK_S = 60.0, 0.1  # wait so long for containers that are just starting or stopping

Work = Callable[[], Coroutine[None, None, None]]


class PauseInterrupted(Conflict):
    """The volumes may have changed during the pause. Another attempt can succeed."""


class PauseLimitExceeded(ShoalError):
    """`needed_s` is the estimate for a pause that was not begun."""

    def __init__(self, limit_s: float, needed_s: float = 0.0) -> None:
        result = "so the containers continued"
        if needed_s:
            result = f"as that takes about {needed_s:.1f}s. So nothing was paused"
        longer_s = max(round(2 * needed_s or 3 * limit_s), 10)
        super().__init__(
            f"the files that change cannot be copied within the pause of {limit_s:g}s, {result}, "
            "and no backup was made. Give the service a longer pause with the label "
            f"shoal.backup.pause={longer_s}s, or let it write a dump into the volume with the "
            "label shoal.backup.before, and set shoal.backup.pause=0s"
        )


def containers_that_can_write(engine: Engine, volumes: Sequence[str]) -> list[Container]:
    """Return the containers that can write to one of `volumes`, also those that do not run."""
    directories = [engine.volumes.root / name for name in volumes]

    def writes(container: Container) -> bool:
        if container.is_corrupt:
            return any(uses_volume(container.record, name) for name in volumes)
        return any(
            point.name in volumes
            or (point.type == "bind" and any(map(Path(point.source).is_relative_to, directories)))
            for point in container.record.mounts
            if not point.read_only
        )

    return list(filter(writes, engine.list(all=True)))


async def run_while_paused(
    engine: Engine, volumes: Sequence[str], limit_s: float, work: Work
) -> float:
    """Run `work` while no container writes to `volumes`, and return the seconds of the pause.

    If the pause ends early, `work` is cancelled. Raises PauseInterrupted and PauseLimitExceeded.
    If no writer runs, there is no pause and no limit.
    """

    def unsettled() -> list[str]:
        return [
            one.name
            for one in containers_that_can_write(engine, volumes)
            if engine.freezer.are_backups_blocked(one)
            or (one.lock.locked() and not one.has_process)
        ]

    def starts() -> object:
        """Return a value that changes with each start, even of a container that is gone again."""
        pids = {
            one.id: (one.pid, one.exits)
            for one in containers_that_can_write(engine, volumes)
            if one.has_process
        }
        return pids, [engine.volumes.acquire_count(name) for name in volumes]

    for _ in range(round(_SETTLE_S / _LOOK_S)):
        if not unsettled():
            break
        await asyncio.sleep(_LOOK_S)
    else:
        raise PauseInterrupted(f"container {unsettled()[0]} is still starting or stopping")
    before, live = (
        starts(),
        [one for one in containers_that_can_write(engine, volumes) if one.has_process],
    )
    running = [one for one in live if one.state == "running"]
    with engine.freezer.reserve_for_backup(live) as wanted:
        pause = _pause(engine, running, limit_s, work)
        async with race(pause, wanted.wait(), cancel_once=True) as (pausing, _):
            pass
    if wanted.is_set():
        raise PauseInterrupted("one of its containers was stopped, paused or unpaused")
    paused_s = pausing.result()
    if starts() != before or unsettled():
        raise PauseInterrupted("one of its containers has started or ended")
    return paused_s


async def _pause(engine: Engine, running: list[Container], limit_s: float, work: Work) -> float:
    if not running:
        await work()
        return 0.0
    process = _Process()
    try:
        cgroups = [engine.freezer.cgroup(one) for one in running]
        await process.start(str(engine.freezer.cgroup_root), str(limit_s), *cgroups)
        answer = await process.answer(limit_s + _ANSWER_S)
        if answer == pause_process.FROZEN:
            end = process.answer(limit_s + _ANSWER_S)
            async with race(work(), end, cancel_once=True) as (working, ending):
                process.release()
                answer = await ending
            if not working.cancelled():
                working.result()
    finally:
        await run_uninterrupted(_end(engine, running, process))
    word, _, rest = answer.partition(" ")
    if word == pause_process.IN_TIME:
        return float(rest)
    if word == pause_process.LATE:
        raise PauseLimitExceeded(limit_s)
    raise PauseInterrupted(
        f"its containers could not be paused: {rest or 'the pausing process has ended'}"
    )


async def _end(engine: Engine, running: list[Container], process: "_Process") -> None:
    await process.end()
    await engine.freezer.thaw(running)  # the process may have been killed before it did so


class _Process:
    """The daemon's side of `pause_process.py`."""

    def __init__(self) -> None:
        self._socket, self._theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self._process: subprocess.Popen[bytes] | None = None

    async def start(self, *arguments: str) -> None:
        def start() -> None:
            with self._theirs as theirs:
                self._process = subprocess.Popen(
                    [sys.executable, "-P", "-m", pause_process.__name__, *arguments],
                    stdin=theirs.fileno(),
                    stdout=theirs.fileno(),
                    env={**os.environ, "PYTHONPATH": str(_ROOT)},
                    start_new_session=True,  # signals for the daemon's group must not reach it
                )

        await run_in_thread_shielded(start)

    async def answer(self, timeout_s: float) -> str:
        """Return the next line of the process; "" if it has ended, or says nothing in time."""
        with contextlib.suppress(OSError):
            async with asyncio.timeout(timeout_s):
                line = await asyncio.get_running_loop().sock_recv(self._socket, 4096)
                return line.decode().strip()
        return ""

    def release(self) -> None:
        """Ask the process to thaw the containers."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    async def end(self) -> None:
        if self._process is not None:
            self._process.kill()
            await read_in_thread(self._process.wait)
        self._socket.close()
