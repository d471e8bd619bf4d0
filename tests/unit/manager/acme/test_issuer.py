"""Runs the issuer in virtual time against an authority in memory, and kills its leaders."""

import asyncio
import datetime as dt
import itertools

import pytest

from common.crypto import der
from common.errors import Conflict, Invalid, NotFound, Unavailable
from common.model.base import to_json
from common.model.certificates import ACCOUNT_ID, AcmeAccount
from common.model.secret import Secret, SecretSpec
from common.model.service import Service
from lab.routes import certificate
from manager.acme import account
from manager.acme.account import AccountSettings
from manager.acme.authority_protocol import Failure, Pending
from manager.acme.host_certificates import describe_certificates
from manager.diagnosis.certificate_problems import certificate_problems
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from node.metrics.certificate_metrics import certificate_metrics
from tests.unit.manager.acme.world import API, APP, DIRECTORY, World

HOUR = 3600
WRONG_DNS = "the name leads to 198.51.100.7, which is not this cluster"


@pytest.fixture
async def world():
    made = World()
    await made.route(APP)
    await made.enable()
    return made


async def test_nothing_is_ordered_until_the_terms_are_accepted():
    world = World()
    await world.route(APP)
    async with world.leader():
        with pytest.raises(Invalid, match="--accept-terms"):
            await account.enable_acme(world.store, world, AccountSettings(directory=DIRECTORY))
        await asyncio.sleep(HOUR)
        assert not world.placed
        assert [p.severity for p in world.problems()] == ["warning"]
        await account.disable_acme(world.store)
        await asyncio.sleep(HOUR)
        assert (world.placed, world.problems()) == ([], [])
        await world.enable()
        await asyncio.sleep(60)
    assert (world.states(), world.problems()) == ({APP: "valid"}, [])


@pytest.mark.parametrize("half_seconds", range(1, 26))
async def test_a_leader_that_dies_at_any_moment_costs_no_second_certificate(world, half_seconds):
    await world.lead(half_seconds / 2 + 0.01)
    await world.lead(60)
    [issued] = world.issued.values()
    assert world.stored().chain == issued.chain == f"chain for {world.stored().key}"
    assert len(world.placed) <= 2


@pytest.mark.parametrize("term_s", [2.7, 3.2, 7, 100, HOUR])
@pytest.mark.parametrize("step", ["place", "pursue"])
async def test_no_series_of_leaders_makes_over_five_failing_orders_in_an_hour(world, step, term_s):
    world.refusals[step, APP] = Failure("no", is_final=True)
    for _ in range(int(min(HOUR / term_s, 150))):
        await world.lead(term_s)
    assert 2 <= len(world.orders()) <= 5


async def test_a_name_that_leads_elsewhere_is_not_ordered_and_harms_no_other(world):
    world.dns[APP] = WRONG_DNS
    await world.route(API)
    async with world.leader():
        await asyncio.sleep(600)
        version = world.store.version
        await asyncio.sleep(600)
        assert world.store.version == version
        assert (world.orders(), world.states()) == ([], {API: "valid", APP: "failing"})
        [problem] = world.problems()
        assert (problem.severity, problem.name, problem.reasons) == ("error", "app", (WRONG_DNS,))
        assert "--no-probe" in problem.remedy
        del world.dns[APP]
        await asyncio.sleep(60)
    assert world.states()[APP] == "valid"


async def test_the_probe_delays_a_renewal_but_lets_no_certificate_end(world):
    async with world.leader():
        await asyncio.sleep(60)
        world.dns[APP] = WRONG_DNS
        await asyncio.sleep(24 * HOUR)
        assert (len(world.placed), world.states()) == (1, {APP: "failing"})
        await asyncio.sleep(HOUR)
    assert (len(world.placed), world.states()) == (2, {APP: "valid"})


async def test_an_order_that_cannot_be_read_is_not_kept_forever(world):
    world.refusals["pursue", APP] = Failure("does not answer as ACME asks")
    await world.lead(12 * HOUR)
    assert len(world.placed) == 2


async def test_the_probe_can_be_switched_off(world):
    world.dns[APP] = WRONG_DNS
    async with world.leader():
        await asyncio.sleep(60)
        await world.enable(probes=False)
        await asyncio.sleep(20)
    assert world.states() == {APP: "valid"}


async def test_the_pause_of_a_429_outlasts_leaders_and_users_but_spares_other_names(world):
    world.refusals["place", APP] = Failure("rate limit", pause_s=5 * HOUR)
    await world.lead(10)
    world.refusals.clear()
    await world.route(API)
    await world.enable(email="ops@example.com")
    with pytest.raises(Conflict, match="takes no order"):
        await account.request_renewal(world.store, world.clock, APP)
    await world.lead(6 * HOUR)
    first, second = world.orders()
    assert 5 * HOUR <= (second - first).total_seconds() < 5 * HOUR + 60
    assert 60 <= (world.orders(API)[0] - first).total_seconds() < 120
    assert set(world.states().values()) == {"valid"}


async def test_renewals_come_after_two_thirds_of_the_lifetime_with_new_keys(world):
    await world.lead(61 * HOUR)
    gaps = [(b - a).total_seconds() / HOUR for a, b in itertools.pairwise(world.orders())]
    assert gaps == [pytest.approx(20, abs=0.1)] * 3
    assert world.stored().key == "KEY-4"


async def test_the_authority_can_ask_for_an_earlier_renewal_but_not_for_endless_ones(world):
    world.advice = world.clock.now()
    await world.lead(13 * HOUR)
    assert len(world.orders()) == 3


@pytest.mark.parametrize("lifetime_s", [-10, 90])
async def test_short_and_expired_certificates_cause_no_storm_of_orders(world, lifetime_s):
    world.lifetime = dt.timedelta(seconds=lifetime_s)
    await world.lead(300)
    assert 2 <= len(world.orders()) <= 5


async def test_a_failing_renewal_keeps_the_certificate_and_is_reported_long_before_its_end(world):
    async with world.leader():
        await asyncio.sleep(60)
        chain = world.stored().chain
        world.refusals["pursue", APP] = Failure("CAA forbids it", is_final=True)
        for hours, severity in (20.1, "warning"), (5, "error"):
            await asyncio.sleep(hours * HOUR)
            [problem] = world.problems()
            assert (problem.severity, problem.reasons) == (severity, ("CAA forbids it",))
        *_, failing = certificate_metrics(world.store.view(), world.clock.now())
        assert failing.values == [({"host": APP}, 1)]
        assert world.stored().chain == chain
        world.refusals.clear()
        await account.request_renewal(world.store, world.clock, "App.Test.")
        await asyncio.sleep(20)
    assert (world.states(), world.problems()) == ({APP: "valid"}, [])


async def test_an_order_survives_an_outage_of_the_authority_but_not_an_endless_wait(world):
    world.refusals["pursue", APP] = Failure("cannot be reached")
    await world.lead(600)
    assert len(world.placed) == 1
    world.refusals["pursue", APP] = Pending()
    await world.lead(1.5 * HOUR)
    assert len(world.placed) == 2


async def test_another_authority_replaces_the_certificates_with_the_same_account_key(world):
    await world.lead(60)
    with pytest.raises(Invalid, match="not accepted"):
        await account.enable_acme(
            world.store, world, AccountSettings(directory="https://other.test/")
        )
    await world.enable("https://other.test/")
    await world.lead(60)
    assert (world.stored().directory, len(world.issued)) == ("https://other.test/", 2)
    assert world.store.view().get(AcmeAccount, ACCOUNT_ID).key == "KEY"


async def test_a_certificate_outlives_its_route_until_it_expires(world):
    async with world.leader():
        await asyncio.sleep(60)
        for hours in 1, 31:
            await world.route(APP)
            await asyncio.sleep(60)
            await world.store.update(lambda tx: tx.delete(Service, "service-app"))
            await asyncio.sleep(hours * HOUR)
    assert (len(world.placed), world.stored()) == (1, None)


async def test_a_name_with_its_own_certificate_is_not_ordered(world):
    secret = Secret(id="s", spec=SecretSpec(name="wildcard", data=certificate(API, days=1)))
    await world.store.update(lambda tx: tx.put(secret))
    await world.route(API, cert="wildcard")
    await world.lead(60)
    assert (world.orders(API), world.states()[API]) == ([], "own")
    start, end = der.validity_period(secret.spec.data)
    assert list(certificate_problems(ClusterSnapshot(world.store.view(), start))) == []
    late = certificate_problems(ClusterSnapshot(world.store.view(), end - dt.timedelta(hours=1)))
    assert [one.remedy for one in late] == ["store a new one: shoal secret update wildcard FILE"]
    with pytest.raises(Conflict, match="secret wildcard"):
        await account.request_renewal(world.store, world.clock, API)
    with pytest.raises(NotFound):
        await account.request_renewal(world.store, world.clock, "unknown.test")


async def test_redirected_names_are_ordered_but_wildcards_never(world):
    await world.route(API, redirect="www.api.test")
    await world.route("*.wild.test")
    await world.lead(60)
    assert sorted(host for host, _ in world.placed) == [API, APP, "www.api.test"]
    assert world.problems() == []
    with pytest.raises(Conflict, match="no certificate for a wildcard"):
        await account.request_renewal(world.store, world.clock, "*.wild.test")


async def test_no_key_is_shown_at_any_moment(world):
    async with world.leader():
        for _ in range(20):
            await asyncio.sleep(1)
            view = world.store.view()
            shown = to_json(
                [describe_certificates(view, world.clock.now()), account.describe_account(view)]
            )
            assert "KEY" not in f"{shown} {world.stored()} {view.get(AcmeAccount, ACCOUNT_ID)}"
    assert "KEY" in world.stored().key


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *(("directory", url) for url in ("http://a.test/", "a.test", "https://", "https://a:b/")),
        *(("directory", url) for url in ("https://u:p@a.test/", "https://a.test/\n", "https://[")),
        *(("email", text) for text in ("ops", "a@b.test,c@d.test", "a@b.test\n")),
        ("directory_ca", "text"),
        ("directory_ca", "-----BEGIN CERTIFICATE-----\nä\n-----END CERTIFICATE-----"),
    ],
)
async def test_bad_settings_change_nothing(world, field, value):
    version = world.store.version
    with pytest.raises(Invalid, match=f"(?i){field.replace('_', '')}"):
        await world.enable(**{field: value})
    assert world.store.version == version


async def test_an_authority_that_does_not_answer_is_not_stored(world):
    world.refusals["register", ""] = Failure("cannot be reached")
    with pytest.raises(Unavailable, match="nothing was changed"):
        await world.enable("https://other.test/")
    assert account.describe_account(world.store.view()).directory == DIRECTORY


async def test_the_failure_of_an_authority_that_was_left_is_not_reported(world):
    await world.lead(60)
    world.refusals["place", APP] = Failure("no", is_final=True)
    for directory, state in ("https://other.test/", "failing"), (DIRECTORY, "valid"):
        await world.enable(directory)
        await world.lead(60)
        assert world.states() == {APP: state}
