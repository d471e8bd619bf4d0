"""Takes the steps that `renewal_schedule.py` asks for, while this manager leads."""

import asyncio
import contextlib
import datetime as dt
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from common.clock import Clock
from common.errors import Unavailable
from common.model.certificates import ACCOUNT_ID, AcmeAccount, Certificate
from common.model.service import Service
from common.reason_codes import Cause
from manager.acme import renewal_schedule
from manager.acme.authority_protocol import AcmeAuthority, Failure, Issued, Pending, Placed
from manager.acme.host_certificates import routed_hosts
from manager.acme.renewal_schedule import SECOND, CertificateStep
from manager.store.store import Store, Tx, View
from manager.store.watch import WatchLagged

log = logging.getLogger(__name__)

AT_ONCE = 8  # host names in work; only their probes overlap
PAUSE_S = 0.25  # between two looks at all certificates
LOOK_S = 60.0  # the longest sleep, because the time of day can jump
PROBE_PAUSE_MAX = 30 * SECOND


class Issuer:
    """Keeps a certificate for each host name of a route.

    `probe` is that of `challenge_probe.py`.
    """

    def __init__(
        self,
        *,
        store: Store,
        clock: Clock,
        authority: AcmeAuthority,
        probe: Callable[[str, str], Awaitable[Cause]],
    ) -> None:
        self._store = store
        self._clock = clock
        self._authority = authority
        self._probe = probe
        self._hosts: set[str] | None = None  # None: services have changed
        self._busy: set[str] = set()
        # Host name -> first and last failure of its probe. Probes cost the authority nothing, so a
        # new leader may start anew.
        self._failing: dict[str, tuple[dt.datetime, dt.datetime]] = {}
        self._turn = asyncio.Lock()  # one child process at a time, and none right after a 429

    async def run(self) -> None:
        """Run until cancelled."""
        with self._store.watch(kinds=frozenset({AcmeAccount, Certificate, Service})) as watcher:
            async with asyncio.TaskGroup() as group:
                while True:
                    due, sleep_s = await self._look()
                    for host in due:
                        self._busy.add(host)
                        group.create_task(self._work(host, watcher.wake), name="certificate")
                    await asyncio.sleep(PAUSE_S)
                    await watcher.wait(sleep_s)
                    try:
                        if any(
                            isinstance(event.object, Service) for event in watcher.take_events()
                        ):
                            self._hosts = None
                    except WatchLagged:
                        self._hosts = None

    async def _look(self) -> tuple[list[str], float | None]:
        """Return the host names to work on now, and the seconds until the next look."""
        view, now = self._store.view(), self._clock.now()
        if (account := view.get(AcmeAccount, ACCOUNT_ID)) is None:
            return [], None
        if self._hosts is None:
            self._hosts = {each.host for each in routed_hosts(view) if not each.secret}
            self._failing = {h: times for h, times in self._failing.items() if h in self._hosts}
        in_use = self._hosts | self._busy
        for unused in view.all(Certificate):
            if unused.id not in in_use and renewal_schedule.unused_cert_delete_at(unused) <= now:
                with contextlib.suppress(Unavailable):
                    await self._store.update(partial(_delete, unused.id))
        waiting = () if account.is_off else self._hosts - self._busy
        times = sorted((self._due_at(view, account, host), host) for host in waiting)
        due = [host for at, host in times if at <= now]
        later = [(at - now).total_seconds() for at, _ in times[len(due) :][:1]]
        return due[: AT_ONCE - len(self._busy)], min([LOOK_S, *later])

    def _due_at(self, view: View, account: AcmeAccount, host: str) -> dt.datetime:
        certificate = _stored(view, host)
        at, _ = renewal_schedule.next_step(certificate, account)
        # Without a status, a user has asked for another attempt.
        if host in self._failing and certificate.status and account.probes:
            first, last = self._failing[host]
            return max(at, last + min(SECOND + (last - first) / 4, PROBE_PAUSE_MAX))
        return at

    async def _work(self, host: str, on_end: Callable[[], None]) -> None:
        # If a write fails, the step is taken again, as it would be by a new leader.
        with contextlib.suppress(Unavailable):
            await self._step(host)
        self._busy.discard(host)
        on_end()

    async def _step(self, host: str) -> None:
        if (due := self._due(host, self._store.view())) is None:
            return
        account, certificate, step = due
        probes = step is CertificateStep.PLACE and renewal_schedule.needs_probe(
            certificate, account, self._clock.now()
        )
        if probes and not await self._is_reached(account, host):
            return
        async with self._turn:
            # Unlike a view, a transaction sees writes that are under way.
            due = await self._store.update(partial(self._due, host))
            if due is None or due[2] is not step:
                return
            account, certificate, _ = due
            result: Placed | Pending | Issued | Failure
            if step is CertificateStep.ASK:
                advice = await self._authority.get_renewal_info(account, certificate.chain)
                await self._change(
                    host, lambda old, now: renewal_schedule.apply_renewal_info(old, advice, now)
                )
                return
            if (order := renewal_schedule.current_attempts(certificate, account).order) is not None:
                result = await self._authority.advance_order(account, host, order)
            else:
                await self._change(
                    host, lambda old, now: renewal_schedule.record_attempt(old, account, now)
                )
                replaced = certificate.chain if certificate.directory == account.directory else ""
                result = await self._authority.place_order(account, host, replaced)
            await self._store.update(partial(self._record, account, host, result))
        if isinstance(result, Failure):
            log.warning("no certificate for %s: %s", host, result.text)
        elif isinstance(result, Issued):
            log.info("got a certificate for %s", host)

    def _due(
        self, host: str, view: View
    ) -> tuple[AcmeAccount, Certificate, CertificateStep] | None:
        account, certificate = view.get(AcmeAccount, ACCOUNT_ID), _stored(view, host)
        if account is None or account.is_off:
            return None
        at, step = renewal_schedule.next_step(certificate, account)
        return (account, certificate, step) if at <= self._clock.now() else None

    async def _is_reached(self, account: AcmeAccount, host: str) -> bool:
        trouble = await self._probe(host, account.probe_answer)
        if trouble:
            now = self._clock.now()
            self._failing[host] = self._failing.get(host, (now, now))[0], now
            text, code = trouble.text, trouble.reason.value
            await self._change(host, lambda old, _: replace(old, status=text, reason_code=code))
        elif self._failing.pop(host, None):
            await self._change(host, lambda old, _: replace(old, status=""))
        return not trouble

    async def _change(
        self, host: str, change: Callable[[Certificate, dt.datetime], Certificate]
    ) -> None:
        await self._store.update(lambda tx: tx.put(change(_stored(tx, host), self._clock.now())))

    def _record(
        self, account: AcmeAccount, host: str, result: Placed | Pending | Issued | Failure, tx: Tx
    ) -> None:
        """Store `result` as one of `account`, which a user may have changed meanwhile."""
        now = self._clock.now()
        tx.put(renewal_schedule.apply_order_result(_stored(tx, host), account, result, now))
        present = tx.get(AcmeAccount, ACCOUNT_ID)
        is_same = present is not None and present.directory == account.directory
        if present and is_same and isinstance(result, Failure) and result.pause_s:
            tx.put(renewal_schedule.apply_rate_limit(present, result, now))


def _stored(view: View, host: str) -> Certificate:
    return view.get(Certificate, host) or Certificate(id=host)


def _delete(host: str, tx: Tx) -> None:
    tx.delete(Certificate, host)
