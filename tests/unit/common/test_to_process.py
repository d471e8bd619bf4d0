import asyncio
import datetime as dt
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from common.crypto.tls import Identity
from common.errors import Invalid, Unavailable
from common.to_process import run_in_process

pytestmark = pytest.mark.real_time


def shift(identity: Identity, by: dt.timedelta, now: dt.datetime) -> tuple[str, dt.datetime, int]:
    if not by:
        raise Invalid("shift by nothing")
    if by < dt.timedelta(0):
        raise ValueError("backwards")
    return identity.role, now + by, os.getpid()


async def test_arguments_and_result_keep_their_types() -> None:
    now = dt.datetime.now(dt.UTC)
    role, later, process = await run_in_process(
        shift, Identity("n", "r", "c"), dt.timedelta(1), now
    )
    assert (role, later) == ("r", now + dt.timedelta(1))
    assert process != os.getpid()


async def test_errors_of_the_process_reach_the_caller() -> None:
    now, identity = dt.datetime.now(dt.UTC), Identity("n", "r", "c")
    with pytest.raises(Invalid, match="shift by nothing"):
        await run_in_process(shift, identity, dt.timedelta(0), now)
    with pytest.raises(Unavailable, match="shift failed: ValueError: backwards"):
        await run_in_process(shift, identity, dt.timedelta(-1), now)


async def test_a_process_that_cannot_be_started_is_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("sys.executable", "/nowhere/python")
    with pytest.raises(Unavailable, match="shift cannot be started: No such file"):
        await run_in_process(
            shift, Identity("n", "r", "c"), dt.timedelta(1), dt.datetime.now(dt.UTC)
        )


def doze(path: str) -> None:
    Path(path).write_text(str(os.getpid()))
    time.sleep(600)


async def test_a_function_that_takes_too_long_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("common.to_process.DEADLINE_S", 0.01)
    with pytest.raises(Unavailable, match=r"doze took longer than 0.01 s: .* too slow"):
        await run_in_process(doze, str(tmp_path / "pid"))


def compute(seconds: float) -> None:
    while time.process_time() < seconds:
        pass


async def test_computing_does_not_count_for_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("common.to_process.DEADLINE_S", 1.0)
    monkeypatch.setattr("common.to_process._BUSY_MAX", 100)  # other tests use the CPUs, too
    await run_in_process(compute, 1.5)
    monkeypatch.undo()
    monkeypatch.setattr("common.to_process.DEADLINE_S", 0.1)
    with pytest.raises(Unavailable, match="compute took longer"):
        await run_in_process(compute, 600)


async def test_a_cancelled_call_leaves_no_process_behind(tmp_path: Path) -> None:
    told = tmp_path / "pid"
    async with asyncio.TaskGroup() as group:
        dozing = group.create_task(run_in_process(doze, str(told)))
        early = group.create_task(run_in_process(doze, str(tmp_path / "early")))
        await asyncio.sleep(0)
        early.cancel()
        while not told.exists() or not told.read_text():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        pid = int(told.read_text())
        dozing.cancel()
        dozing.cancel()
    async with asyncio.timeout(10):
        while Path(f"/proc/{pid}").exists():  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.01)


async def test_a_long_call_does_not_block_the_thread_pool(tmp_path: Path) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    told = tmp_path / "pid"
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        dozing = group.create_task(run_in_process(doze, str(told)))
        while not await asyncio.to_thread(told.exists):  # noqa: ASYNC110, TID251
            await asyncio.sleep(0.01)
        dozing.cancel()


async def test_nothing_is_imported_from_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "msgspec.py").write_text("raise SystemExit('a file of the user')")
    monkeypatch.chdir(tmp_path)
    await run_in_process(shift, Identity("n", "r", "c"), dt.timedelta(1), dt.datetime.now(dt.UTC))
