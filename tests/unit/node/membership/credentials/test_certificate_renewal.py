"""Tests when a node tries to renew its certificate."""

import asyncio
import copy
import datetime as dt
import itertools
import random
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from common.crypto import der
from common.crypto.tls import CertificateInfo, Identity
from common.errors import Unavailable
from common.protocol.dispatcher import TrustUpdate
from manager.ca.certificates import new_root
from node.membership.credentials.identity import IdentityFiles
from node.membership.credentials.security_config import RENEWAL_RETRY_S, SecurityConfig
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.node.membership.identities import HELD


async def test_a_failed_renewal_is_repeated_after_a_minute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, loop = LoopClock(), asyncio.get_running_loop()
    monkeypatch.setattr(
        "node.membership.credentials.security_config._inspect", lambda _: certificate
    )
    life = dt.timedelta(days=1)
    certificate = CertificateInfo(
        identity=Identity("n", "worker", "c"), not_before=clock.now(), not_after=clock.now() + life
    )
    trust = SecurityConfig(
        credentials=HELD,
        files=IdentityFiles(tmp_path),
        managers=list,
        clock=clock,
        rng=random.Random(1),
    )
    tries: list[float] = []

    async def renew() -> None:
        tries.append(loop.time())
        raise Unavailable("no manager answers")

    monkeypatch.setattr(trust, "renew_certificate", renew)
    renewing = loop.create_task(trust.run_renewal_loop())
    await asyncio.sleep(0.8 * life.total_seconds())
    renewing.cancel()
    await trust.close()
    waits = {round(after - before) for before, after in itertools.pairwise(tries)}
    assert waits == {RENEWAL_RETRY_S}


async def test_an_outdated_certificate_is_renewed_until_that_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, life = LoopClock(), dt.timedelta(days=90)
    certificate = CertificateInfo(
        identity=Identity("n", "manager", "c"), not_before=clock.now(), not_after=clock.now() + life
    )
    monkeypatch.setattr(
        "node.membership.credentials.security_config._inspect", lambda _: certificate
    )
    trust = SecurityConfig(
        credentials=HELD,
        files=IdentityFiles(tmp_path),
        managers=list,
        clock=clock,
        rng=random.Random(1),
    )
    tries = []

    async def renew() -> None:
        tries.append(trust.certificate)
        if len(tries) < 3:
            raise Unavailable("no manager answers")
        trust.certificate = copy.copy(certificate)

    monkeypatch.setattr(trust, "renew_certificate", renew)
    renewing = asyncio.get_running_loop().create_task(trust.run_renewal_loop())
    await asyncio.sleep(600)
    assert tries == []
    trust.renew_soon()
    await asyncio.sleep(600)
    renewing.cancel()
    await trust.close()
    assert tries == [certificate] * 3


async def test_an_overdue_renewal_is_reported_before_the_certificate_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, life = LoopClock(), dt.timedelta(days=1)
    certificate = CertificateInfo(
        identity=Identity("n", "worker", "c"), not_before=clock.now(), not_after=clock.now() + life
    )
    monkeypatch.setattr(
        "node.membership.credentials.security_config._inspect", lambda _: certificate
    )
    trust = SecurityConfig(
        credentials=HELD,
        files=IdentityFiles(tmp_path),
        managers=list,
        clock=clock,
        rng=random.Random(1),
    )
    await trust.close()
    await asyncio.sleep(0.81 * life.total_seconds())
    assert trust.warnings == ()
    await asyncio.sleep(0.05 * life.total_seconds())
    assert "certificate was not renewed" in trust.warnings[0]
    assert trust.warnings[0].endswith("journalctl -u shoald | grep renew")
    monkeypatch.setenv("SHOAL_TRIAL_CLUSTER", "/dev-cluster")
    assert trust.warnings[0].endswith("/daemon.log | grep renew")


@pytest.mark.parametrize(("days_left", "is_reported"), [(91, False), (89, True)])
async def test_the_end_of_the_root_certificate_is_reported_in_time(
    tmp_path: Path, days_left: int, is_reported: bool
) -> None:
    now = der.validity_period(HELD.root)[1] - dt.timedelta(days=days_left)
    trust = SecurityConfig(
        credentials=HELD,
        files=IdentityFiles(tmp_path),
        managers=list,
        clock=Mock(now=lambda: now),
        rng=random.Random(1),
    )
    await trust.close()
    assert any("shoal swarm ca --rotate" in text for text in trust.warnings) is is_reported


@pytest.mark.parametrize("is_withdrawn", [False, True])
async def test_a_new_root_leads_to_a_delayed_renewal_unless_it_is_withdrawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_withdrawn: bool
) -> None:
    roots = new_root("c" * 25, dt.datetime.now(dt.UTC))[0] + HELD.root
    trust = SecurityConfig(
        credentials=replace(HELD, root=roots),
        files=IdentityFiles(tmp_path),
        managers=list,
        clock=LoopClock(),
        rng=Mock(uniform=lambda low, high: (low + high) / 2),
    )
    monkeypatch.setattr(trust, "renew_certificate", renew := AsyncMock())
    monkeypatch.setattr(trust, "_save", AsyncMock())
    async with asyncio.TaskGroup() as group:
        applying = group.create_task(trust.apply_trust_updates())
        trust.on_trust_update(TrustUpdate(roots=roots.decode(), renew_within_s=60))
        await asyncio.sleep(29)
        renew.assert_not_awaited()
        if is_withdrawn:
            trust.on_trust_update(TrustUpdate(roots=HELD.root.decode(), renew_within_s=60))
        await asyncio.sleep(31)
        applying.cancel()
    await trust.close()
    assert renew.await_count == (0 if is_withdrawn else 1)


async def test_a_certificate_from_the_future_is_renewed_once_the_clock_is_right(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = LoopClock().now()
    ahead, life = right + dt.timedelta(days=400), dt.timedelta(days=90)
    certificate = CertificateInfo(
        identity=Identity("n", "manager", "c"), not_before=ahead, not_after=ahead + life
    )
    monkeypatch.setattr(
        "node.membership.credentials.security_config._inspect", lambda _: certificate
    )
    clock = Mock(now=lambda: ahead)
    trust = SecurityConfig(
        credentials=HELD,
        files=IdentityFiles(tmp_path),
        managers=list,
        clock=clock,
        rng=random.Random(1),
    )
    renew = AsyncMock(side_effect=Unavailable("no manager answers"))
    monkeypatch.setattr(trust, "renew_certificate", renew)
    renewing = asyncio.get_running_loop().create_task(trust.run_renewal_loop())
    await asyncio.sleep(600)
    renew.assert_not_called()
    clock.now = lambda: right
    trust.on_clock_change()
    await asyncio.sleep(1)
    renewing.cancel()
    await trust.close()
    renew.assert_called()
