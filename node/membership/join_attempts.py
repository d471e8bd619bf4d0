"""Asks the leader to remove the node entries that this machine's interrupted joins have left.

The leader adds a node before it answers. If that answer is lost, or the daemon ends before it has
saved it, nothing on the machine would know of the entry. So each request has a secret, which is on
disk before it is sent, and with which the leader later finds the entry.

The file is outside the membership's directory, because it has to outlast the next join and leave.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable
from pathlib import Path

import msgspec

from common.asyncio_tasks import cancel_and_wait, read_in_thread, run_in_thread_shielded
from common.backoff import Backoff
from common.crypto import tls
from common.disk import atomic_files, state_files
from common.errors import ShoalError, Unavailable
from common.protocol.ca import WithdrawJoin
from common.wire import rpc

log = logging.getLogger(__name__)

ATTEMPTS_MAX = 8  # limits the file if a script retries `swarm join` in a loop
PAUSE_MIN_S = 1.0
PAUSE_MAX_S = 300.0
# How often to ask the manager to remove a leftover node. That takes about a day, after which the
# manager is probably gone. If it is not, the node stays in its list until `node rm`.
TRIES = 300


class JoinAttempt(msgspec.Struct, frozen=True, kw_only=True):
    manager: str  # HOST:PORT
    root: str  # the cluster's root certificate (PEM)
    secret: str


class SavedAttempts(msgspec.Struct, frozen=True):
    attempts: tuple[JoinAttempt, ...]


class JoinAttempts:
    """The requests to join for which a cluster may have an entry that no machine uses."""

    def __init__(self, path: Path, may_withdraw: Callable[[], bool]) -> None:
        """`may_withdraw` is false while the node may need an entry that has not connected yet."""
        self._path = path
        self._may_withdraw = may_withdraw
        self._attempts: list[JoinAttempt] = []
        self._withdrawals: dict[JoinAttempt, asyncio.Task[None]] = {}
        self._saving = asyncio.Lock()

    async def load(self) -> None:
        """Take over the attempts of an earlier daemon."""
        try:
            data = await read_in_thread(self._path.read_bytes)
            self._attempts = list(state_files.decode(data, SavedAttempts).attempts)
        except FileNotFoundError:
            pass
        except (OSError, state_files.CorruptFile) as error:
            log.warning("cannot read %s, which lists interrupted joins: %s", self._path, error)

    async def begin(self, manager: str, root: bytes) -> JoinAttempt:
        """Record a request to `manager`, before it is sent. Raises OSError."""
        attempt = JoinAttempt(manager=manager, root=root.decode(), secret=secrets.token_hex(16))
        self._attempts = [*self._attempts, attempt][-ATTEMPTS_MAX:]
        await self._save()
        return attempt

    async def forget(self, attempt: JoinAttempt) -> None:
        """Drop an attempt of which nothing is left to withdraw."""
        self._attempts = [other for other in self._attempts if other != attempt]
        with contextlib.suppress(OSError):  # a needless withdrawal does no harm
            await self._save()

    def withdraw_soon(self) -> None:
        """Withdraw all attempts in the background, until `stop`."""
        loop = asyncio.get_running_loop()
        for attempt in self._attempts:
            if attempt not in self._withdrawals:
                work = self._withdraw(attempt)
                self._withdrawals[attempt] = loop.create_task(work, name="withdraw a join")

    async def stop(self) -> None:
        withdrawals, self._withdrawals = self._withdrawals, {}
        if withdrawals:
            await cancel_and_wait(*withdrawals.values())

    async def _withdraw(self, attempt: JoinAttempt) -> None:
        backoff = Backoff(PAUSE_MIN_S, PAUSE_MAX_S)
        for _ in range(TRIES):
            while not self._may_withdraw():  # noqa: ASYNC110 (no event covers all its causes)
                await asyncio.sleep(PAUSE_MIN_S)
            if attempt not in self._attempts or await _send_withdrawal(attempt):
                break
            await asyncio.sleep(backoff.next_delay_s())
        await self.forget(attempt)
        self._withdrawals.pop(attempt, None)

    async def _save(self) -> None:
        async with self._saving:  # two simultaneous saves would use the same temporary file
            await run_in_thread_shielded(_write, self._path, tuple(self._attempts))


def _write(path: Path, attempts: tuple[JoinAttempt, ...]) -> None:
    if attempts:
        path.parent.mkdir(parents=True, exist_ok=True)
        atomic_files.replace(path, state_files.encode(SavedAttempts(attempts)), mode=0o600)
    else:
        path.unlink(missing_ok=True)


async def _send_withdrawal(attempt: JoinAttempt) -> bool:
    """Ask the manager to remove the attempt's entry. Return False if another try may do better."""
    try:
        client = rpc.Client(tls.client_context(attempt.root.encode()))
        try:
            body = WithdrawJoin(secret=attempt.secret)
            await client.call(attempt.manager, "POST", "/ca/withdraw", body)
        finally:
            await client.close()
    except Unavailable:
        return False
    except (ShoalError, OSError) as error:  # such as from a manager before 0.8.0
        log.info("cannot withdraw an interrupted join", extra={"reason": str(error)})
    return True
