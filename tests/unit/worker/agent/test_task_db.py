"""Tests the agent's database of tasks."""

import asyncio
import shutil
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from common.asyncio_tasks import cancel_and_wait
from common.model.task import TaskState, TaskStatus
from common.protocol.timeouts import RETRY_MAX_S
from tests.support import build
from worker.agent.task_db import StoredTask, TaskDatabase

RUNNING = TaskStatus(state=TaskState.RUNNING)


async def reopen(path: Path) -> tuple[list[StoredTask], dict[str, str]]:
    database = TaskDatabase(path)
    found = await database.open()
    await database.close()
    return found


async def test_tasks_and_states_are_kept_across_a_restart(tmp_path: Path) -> None:
    path = tmp_path / "agent" / "journal.db"
    database = TaskDatabase(path)
    assert await database.open() == ([], {})
    one, two = build.task(id="one"), build.task(id="two")
    database.put(one, one.status)
    database.put(one, RUNNING)
    database.put(two, RUNNING)
    database.put_metadata("boot", "b1")
    await database.flush()
    database.delete_task("two")
    await database.close()
    assert await reopen(path) == ([StoredTask(one, RUNNING)], {"boot": "b1"})


async def test_no_task_is_lost_if_the_agent_is_killed_after_a_flush(tmp_path: Path) -> None:
    path = tmp_path / "journal.db"
    database = TaskDatabase(path)
    await database.open()
    database.put(build.task(id="one"), RUNNING)
    await database.flush()
    assert "journal.db-shm" not in read_directory(tmp_path), "on a full disk, it causes SIGBUS"
    left = shutil.copytree(tmp_path, tmp_path / "left")  # the first database was not closed
    entries, _ = await reopen(left / "journal.db")
    assert [entry.task.id for entry in entries] == ["one"]
    await database.close()


def read_directory(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


async def write_database(path: Path, count: int = 40) -> bytes:
    """Write a database with `count` tasks, and return the content of the file."""
    database = TaskDatabase(path)
    await database.open()
    for number in range(count):
        database.put(build.task(id=f"t{number}"), RUNNING)
    database.put_metadata("boot", "b1")
    await database.close()
    return read_directory(path.parent)[path.name]


async def test_a_damaged_task_database_is_renamed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Each damaged file gets its own new name, together with SQLite's write-ahead log."""
    path = tmp_path / "journal.db"
    content = await write_database(path)
    cut, changed = content[: len(content) // 2], b"SQLighter" + content[9:]
    for damage in (cut, b"garbage" * 999, changed):
        path.write_bytes(damage)
        path.with_name("journal.db-wal").write_bytes(b"frames")
        assert await reopen(path) == ([], {})
        assert str(path) in caplog.text
        assert "its managers send them again" in caplog.text
    found = read_directory(tmp_path)
    assert found["journal.db.damaged-3"] == changed
    assert len([name for name in found if not name.endswith("-wal")]) == 4
    assert not [name for name in found if name.startswith("journal.db-")]


@pytest.mark.parametrize("empty", [True, False])
async def test_an_empty_or_missing_task_database_is_created(tmp_path: Path, empty: bool) -> None:
    path = tmp_path / "journal.db"
    if empty:
        path.touch()
    assert await reopen(path) == ([], {})
    assert [*read_directory(tmp_path)] == ["journal.db"]


async def test_a_damaged_byte_in_the_task_database_does_not_stop_the_agent(tmp_path: Path) -> None:
    path = tmp_path / "journal.db"
    content = await write_database(path, 3)
    for position in [*range(0, 110, 3), *range(110, len(content), 397)]:
        path.write_bytes(content[:position] + b"\x93" + content[position + 1 :])
        await reopen(path)


async def test_the_task_database_of_a_later_release_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "journal.db"
    await write_database(path)
    with closing(sqlite3.connect(path)) as db:
        db.execute("PRAGMA user_version = 9")
    assert await reopen(path) == ([], {})
    with closing(sqlite3.connect(tmp_path / "journal.db.damaged")) as db:
        assert db.execute("SELECT count(*) FROM tasks").fetchone() == (40,)


@pytest.mark.parametrize(
    "code",
    [sqlite3.SQLITE_BUSY, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_FULL,
     sqlite3.SQLITE_CANTOPEN],
)  # fmt: skip
async def test_temporary_errors_do_not_count_as_database_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """No data is lost if the database is locked or the disk is full."""
    path = tmp_path / "journal.db"
    await write_database(path, 1)
    database = TaskDatabase(path)
    error = sqlite3.OperationalError("not now")
    error.sqlite_errorcode = code

    def refuse(*args: object, **kwargs: object) -> sqlite3.Connection:
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", refuse)
        assert await database.open() == ([], {})
        database.put(build.task(id="new"), RUNNING)
        await database.flush()
    await database.close()
    entries, facts = await reopen(path)
    assert [entry.task.id for entry in entries] == ["new", "t0"]
    assert facts == {"boot": "b1"}
    assert [*read_directory(tmp_path)] == ["journal.db"]


async def test_a_failed_write_to_the_task_database_is_repeated(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A task is written as soon as the disk works again, even if nothing has changed since."""
    path = tmp_path / "missing" / "journal.db"
    path.parent.write_text("a file in place of the folder")
    database = TaskDatabase(path)
    database.put(build.task(id="one"), RUNNING)
    running = asyncio.get_running_loop().create_task(database.run())
    await asyncio.sleep(2 * RETRY_MAX_S)
    assert "cannot write the task database" in caplog.text
    path.parent.unlink()
    await asyncio.sleep(2 * RETRY_MAX_S)
    entries, _ = await reopen(shutil.copytree(path.parent, tmp_path / "copy") / path.name)
    assert [entry.task.id for entry in entries] == ["one"]
    await cancel_and_wait(running)
    await database.close()


@pytest.mark.real_time
async def test_an_agent_can_stop_while_it_reads_its_database(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The thread that reads the file must finish before the file is closed.

    Otherwise, the daemon crashes.
    """
    for number in range(40):
        database = TaskDatabase(tmp_path / str(number) / "journal.db")
        opening = asyncio.get_running_loop().create_task(database.open())
        await asyncio.sleep(number / 20_000)
        database.put_metadata("a", "b")
        opening.cancel()
        await asyncio.gather(opening, return_exceptions=True)
        await database.close()
        assert database._db is None
    assert caplog.records == []


@pytest.mark.real_time
async def test_changes_are_written_at_the_end_even_if_an_earlier_write_was_cancelled(
    tmp_path: Path,
) -> None:
    """The write has not begun yet, because all threads are busy."""
    path, free = tmp_path / "journal.db", threading.Event()
    database = TaskDatabase(path)
    await database.open()
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    loop.run_in_executor(None, free.wait)
    database.put(build.task(id="one"), RUNNING)
    writing = loop.create_task(database.flush())
    await asyncio.sleep(0)
    writing.cancel()
    await asyncio.sleep(0)
    free.set()
    await asyncio.wait([writing])
    await database.close()
    entries, _ = await reopen(path)
    assert [entry.task.id for entry in entries] == ["one"]
