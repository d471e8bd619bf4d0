"""Tests when a node tries to renew its certificate."""

import asyncio
import copy
import datetime as dt
import itertools
import random
from pathlib import Path
from unittest.mock import Mock

import pytest

from common.crypto import der
from common.crypto.tls import CertificateInfo, Identity
from common.errors import Unavailable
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
