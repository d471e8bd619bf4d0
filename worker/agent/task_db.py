"""Stores this node's tasks and their last reported states on disk.

The data is mainly needed while no manager can be reached. So it does little harm if a power cut
destroys the newest changes. A thread writes the changes, so tasks do not wait for the disk. If a
write fails, it is repeated after `RETRY_MAX_S` seconds.
"""

import asyncio
import logging
import sqlite3
import threading
from pathlib import Path

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.disk import lookup, state_files
from common.model.task import Task, TaskStatus
from common.protocol.timeouts import RETRY_MAX_S

log = logging.getLogger(__name__)

_FORMAT = 1
_SCHEMA = """
CREATE TABLE IF NOT EXISTS tasks (id TEXT PRIMARY KEY, task BLOB NOT NULL, status BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS facts (name TEXT PRIMARY KEY, value TEXT NOT NULL);
"""
# SQLite's errors for a file with invalid contents. Other errors may be temporary, such as those for
# a full disk, a lock or too many open files.
_DAMAGE = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR}
_DB_ERRORS = (sqlite3.Error, OSError, ValueError)  # msgspec raises ValueErrors for invalid data
_encoder = msgspec.msgpack.Encoder()
_task = msgspec.msgpack.Decoder(Task)
_status = msgspec.msgpack.Decoder(TaskStatus)


class StoredTask(msgspec.Struct, frozen=True):
    """A task as last assigned by a manager, with its last reported state."""

    task: Task
    status: TaskStatus


class TaskDatabase:
    """The SQLite file with this node's tasks.

    Call `open` once to read it, and `put`, `delete_task` and `put_metadata` for changes. `run`
    writes them.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._db: sqlite3.Connection | None = None
        self._entries: dict[str, StoredTask | None] = {}  # changes to write; None deletes the task
        self._facts: dict[str, str] = {}
        self._news = asyncio.Event()
        # Two callers may each have a thread that uses the file. This lock keeps the file
        # open until both are done.
        self._in_use = threading.Lock()
        self._ended = False

    async def open(self) -> tuple[list[StoredTask], dict[str, str]]:
        """Return all stored tasks and facts, such as the machine's boot id.

        If the file is corrupt, or has the format of another release, it is renamed and replaced by
        a new one. If it cannot be read now, it is kept. In all these cases, the result is empty.
        This does little harm: the manager sends the tasks again, and the engine still has their
        containers.
        """
        try:
            try:
                return await run_in_thread_shielded(self._open)
            except _DB_ERRORS as error:
                await run_in_thread_shielded(self._close)
                if not _is_damage(error):
                    raise
                await run_in_thread_shielded(self._put_aside, error)
                return await run_in_thread_shielded(self._open)
        except _DB_ERRORS as error:
            log.error("cannot read the task database %s: %s", self._path, error)
            return [], {}

    def put(self, task: Task, status: TaskStatus) -> None:
        self._entries[task.id] = StoredTask(task, status)
        self._news.set()

    def delete_task(self, task_id: str) -> None:
        self._entries[task_id] = None
        self._news.set()

    def put_metadata(self, name: str, value: str) -> None:
        self._facts[name] = value
        self._news.set()

    async def run(self) -> None:
        """Write changed tasks to disk as they come, until cancelled."""
        while True:
            await self._news.wait()
            if not await self.flush():
                await asyncio.sleep(RETRY_MAX_S)
                self._news.set()

    async def flush(self, *, sync: bool = False) -> bool:
        """Write all waiting changes to disk. Return whether this succeeded.

        With `sync`, they outlast a power cut. After an error or a cancellation, the changes are
        kept for the next call.
        """
        self._news.clear()
        entries, self._entries = self._entries, {}
        facts, self._facts = self._facts, {}
        try:
            await run_in_thread_shielded(self._write, entries, facts)
            if sync:
                await run_in_thread_shielded(self._sync)
        except BaseException as error:
            self._entries = entries | self._entries
            self._facts = facts | self._facts
            if not isinstance(error, _DB_ERRORS):
                raise
            log.error("cannot write the task database %s: %s", self._path, error)
            return False
        return True

    async def close(self) -> None:
        """Write the remaining changes to disk, and close the file."""
        await self.flush()
        self._ended = True
        await run_in_thread_shielded(self._close)

    def _open(self) -> tuple[list[StoredTask], dict[str, str]]:
        with self._in_use:
            return ([], {}) if self._ended else self._read(self._connect())

    def _connect(self) -> sqlite3.Connection:
        self._path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        db = sqlite3.connect(self._path, check_same_thread=False)
        try:
            _prepare(db)
        except BaseException:
            db.close()
            raise
        self._db = db
        return db

    def _read(self, db: sqlite3.Connection) -> tuple[list[StoredTask], dict[str, str]]:
        entries = [
            StoredTask(_task.decode(task), _status.decode(status))
            for task, status in db.execute("SELECT task, status FROM tasks ORDER BY id")
        ]
        return entries, dict(db.execute("SELECT name, value FROM facts"))

    def _put_aside(self, error: Exception) -> None:
        """Rename the corrupt database, and the write-ahead log with its newest changes."""
        wal, index = (self._path.with_name(self._path.name + end) for end in ("-wal", "-shm"))
        aside = state_files.quarantine(
            self._path,
            error,
            "The tasks of this node keep running, and its managers send them again.",
        )
        if lookup.exists(wal):
            # the name that SQLite expects for the write-ahead log of the renamed database
            wal.rename(aside.with_name(aside.name + "-wal"))
        index.unlink(missing_ok=True)  # SQLite creates it again from the write-ahead log

    def _write(self, entries: dict[str, StoredTask | None], facts: dict[str, str]) -> None:
        with self._in_use:
            if not self._ended:
                self._put_all(self._db or self._connect(), entries, facts)

    def _sync(self) -> None:
        with self._in_use:
            if self._db is not None:
                self._db.execute("PRAGMA wal_checkpoint(FULL)")  # the only step that calls fsync

    def _put_all(
        self, db: sqlite3.Connection, entries: dict[str, StoredTask | None], facts: dict[str, str]
    ) -> None:
        with db:
            db.executemany(
                "INSERT OR REPLACE INTO tasks VALUES (?, ?, ?)",
                [
                    (id, _encoder.encode(entry.task), _encoder.encode(entry.status))
                    for id, entry in entries.items()
                    if entry is not None
                ],
            )
            db.executemany(
                "DELETE FROM tasks WHERE id = ?",
                [(id,) for id, entry in entries.items() if entry is None],
            )
            db.executemany("INSERT OR REPLACE INTO facts VALUES (?, ?)", facts.items())

    def _close(self) -> None:
        with self._in_use:
            if self._db is not None:
                self._db.close()
                self._db = None


def _prepare(db: sqlite3.Connection) -> None:
    """Set up the database. Raises ValueError if the file has the format of another release."""
    # Otherwise SQLite maps a new file into memory. On a full disk, that fails, or ends in SIGBUS.
    db.execute("PRAGMA locking_mode = EXCLUSIVE")
    db.execute("PRAGMA journal_mode = WAL")
    db.execute("PRAGMA synchronous = NORMAL")
    found = db.execute("PRAGMA user_version").fetchone()[0]
    if found not in (0, _FORMAT):
        raise ValueError(f"another release wrote it: it has format {found}, not {_FORMAT}")
    db.executescript(_SCHEMA)
    if not found:  # a full disk must not keep the file from being read
        db.execute(f"PRAGMA user_version = {_FORMAT}")


def _is_damage(error: Exception) -> bool:
    """Whether `error` means that the file was read, but has invalid contents."""
    if not isinstance(error, sqlite3.Error):
        return not isinstance(error, OSError)
    return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF in _DAMAGE
