"""Records events of the cluster on every manager, and saves those of the last hour on disk."""

import asyncio
import logging
from pathlib import Path

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.clock import Clock
from common.disk import atomic_files, state_files
from common.errors import ShoalError
from manager.history.timeline import KINDS, Timeline, TimelineEntry
from manager.raft.keyring import Keyring
from manager.store.store import Store, Watcher, WatchLagged

log = logging.getLogger(__name__)

# Seconds to wait for more changes, so that a large deployment does not wake the recorder often.
PAUSE_S = 0.25
# Seconds between two saves. A manager that is killed loses at most this much of its timeline.
SAVE_EVERY_S = 30.0


class _Saved(msgspec.Struct, frozen=True):
    """The content of the history file. `version` is the store's version at the time of the save."""

    version: int
    entries: tuple[TimelineEntry, ...]


class HistoryRecorder:
    """Adds the changes in the store to `timeline`, while this manager runs."""

    def __init__(self, *, store: Store, clock: Clock, path: Path, keyring: Keyring) -> None:
        """The timeline is saved in the file `path`, encrypted with a key of `keyring`."""
        self.timeline = Timeline()
        self._store = store
        self._clock = clock
        self._path = path
        self._keyring = keyring
        self._entries: tuple[TimelineEntry, ...] = ()  # the timeline entries in the file
        self._version = 0  # version of the store up to which the timeline is complete
        self._watcher: Watcher | None = None  # None unless the recorder is running

    async def load(self) -> None:
        """Load the saved timeline, if any.

        Call this before Raft runs: its snapshots delete the data keys of files that were not read.
        """
        saved = await run_in_thread_shielded(self._load)
        self.timeline.load(saved.entries)
        self._version, self._entries = saved.version, tuple(self.timeline)

    async def run(self) -> None:
        """Record changes of the cluster until cancelled.

        Call `load` first. Call this after the store has all committed changes. Otherwise, old
        objects would be recorded as new ones.
        """
        with self._store.watch(since=self._version or self._store.version, kinds=KINDS) as watcher:
            self._store.disable_watch_history()
            self._watcher = watcher
            try:
                while True:
                    await self._record(watcher)
                    await self._save()
            finally:
                self._watcher = None
                await self._save()

    def catch_up(self) -> None:
        """Add the changes that are committed by now to `timeline`.

        `run` does this only after a pause, and not during a save. A client that has learned of a
        change must find its events, because it may have no reason to ask again.
        """
        if self._watcher is None:
            return
        self._version = self._store.version
        try:
            for event in self._watcher.take_events():
                self.timeline.record_event(event)
        except WatchLagged:
            log.info(
                "the timeline of the cluster is incomplete, because this manager was too slow, "
                "or not running for a while"
            )

    async def _record(self, watcher: Watcher) -> None:
        """Add committed changes to the timeline, until it is time to save it."""
        loop = asyncio.get_running_loop()
        save_at = loop.time() + SAVE_EVERY_S
        while (left_s := save_at - loop.time()) > 0:
            await watcher.wait(left_s)
            await asyncio.sleep(PAUSE_S)
            self.catch_up()
        self.timeline.drop_expired(self._clock.now())

    async def _save(self) -> None:
        saved = _Saved(self._version, tuple(self.timeline))
        if saved.entries != self._entries:
            await run_in_thread_shielded(self._write, saved)

    def _load(self) -> _Saved:
        """Return the saved timeline. If it cannot be read, return an empty one."""
        try:
            plain = self._keyring.unseal(self._path, self._path.read_bytes())
            return msgspec.msgpack.decode(plain, type=_Saved)
        except FileNotFoundError:
            pass
        except (OSError, ShoalError, msgspec.MsgspecError) as error:
            # The messages of a ShoalError are about the Raft log, which is not affected.
            reason = "it cannot be decrypted" if isinstance(error, ShoalError) else error
            remedy = "The timeline of the last hour begins anew; there is nothing to do."
            try:
                state_files.quarantine(self._path, reason, remedy)
            except OSError:
                log.warning("cannot read the timeline in %s: %s. %s", self._path, reason, remedy)
        return _Saved(0, ())

    def _write(self, saved: _Saved) -> None:
        try:
            sealed = self._keyring.seal(self._path.name, msgspec.msgpack.encode(saved))
            atomic_files.replace(self._path, sealed, sync=False, mode=0o600)
            self._keyring.on_file_sealed(self._path.name)
            self._entries = saved.entries
        except OSError as error:
            log.warning("cannot save the timeline in %s: %s", self._path, error.strerror)
