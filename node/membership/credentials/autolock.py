"""Applies the cluster's autolock setting to the keyring of this manager.

The cluster object contains the unlock key, with which each manager encrypts its own keys. If the
unlock key changes while a manager is off, the user has to unlock this manager with the old key.
Then the manager changes to the new one.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import ShoalError
from common.model.cluster import Cluster
from common.waiting import at_most
from manager.manager import Manager
from manager.raft.keyring import Keyring, key_wrapper_for
from node.membership.credentials.identity import CREDENTIALS
from worker.failure_warnings import PersistentFailures

log = logging.getLogger(__name__)

RETRY_S = 5.0  # wait this long after an error
WAIT_TIMEOUT_S = 5.0  # longest wait of `AutolockWatcher.wait_applied`


class AutolockWatcher:
    """Applies changes of the autolock setting and the unlock key to this manager's keyring."""

    def __init__(self) -> None:
        self._applied = 0  # version of the cluster object that the keyring matches
        self._news = asyncio.Event()  # set and replaced when the keyring matches a new version
        self.failures = PersistentFailures()

    async def wait_applied(self, version: int) -> None:
        """Wait until the keyring matches this `version` of the cluster object.

        Once it matches, a user who has changed the unlock key can safely restart this manager.
        Waits at most `WAIT_TIMEOUT_S` seconds.
        """
        async with at_most(WAIT_TIMEOUT_S):
            while self._applied < version:
                await self._news.wait()

    async def run(
        self, manager: Manager, keyring: Keyring, renew: Callable[[], Awaitable[None]]
    ) -> None:
        """Apply each change of the cluster object to `keyring`, until cancelled.

        Without autolock, the keys on disk are plain text. So when autolock is turned on, all of
        them are replaced: the data key at once, and the certificate's key with `renew`. Then a new
        snapshot replaces the parts of the Raft log that the old data key encrypted.

        The keyring records the progress, so these steps continue after an error or a crash.
        """
        with manager.store.watch(kinds=frozenset({Cluster})) as watcher:
            while True:
                try:
                    await self._apply_with_retries(manager, keyring, renew)
                finally:
                    self.failures.clear()
                await watcher.wait()

    async def _apply_with_retries(
        self, manager: Manager, keyring: Keyring, renew: Callable[[], Awaitable[None]]
    ) -> None:
        while True:
            try:
                await self._follow(manager, keyring)
                if len(keyring.key_ids) > 1:
                    if not keyring.uses_current_key(CREDENTIALS):
                        await renew()
                    manager.drop_old_keys()
            except (ShoalError, OSError) as error:
                reason = str(error)
                log.warning(
                    "cannot apply the cluster's autolock setting yet", extra={"reason": reason}
                )
                text = "this manager cannot apply the autolock setting or unlock key"
                self.failures.record_failure(text, error)
                await asyncio.sleep(RETRY_S)
            else:
                return

    async def _follow(self, manager: Manager, keyring: Keyring) -> None:
        cluster = next(iter(manager.store.view().find(Cluster)), None)
        if cluster is None:
            return
        guard, version = key_wrapper_for(cluster.unlock_key), cluster.version.index
        if keyring.would_change_wrapper(guard, version):
            await run_in_thread_shielded(keyring.set_wrapper, guard, version)
            log.info("applied the autolock setting", extra={"locked": keyring.is_locked})
        self._applied = version
        news, self._news = self._news, asyncio.Event()
        news.set()
