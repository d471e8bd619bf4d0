"""Runs leaders in virtual time, with the real ACME client, against a stand-in for Boulder."""

import asyncio
import datetime as dt
import ssl
from types import SimpleNamespace

import pytest
import requests
from msgspec.structs import replace

from common.errors import Conflict
from common.model.certificates import ACCOUNT_ID, AcmeAccount, AcmeOrder
from manager.acme import account, acme_session
from manager.acme.acme_session import AcmeSession
from manager.acme.authority_protocol import Issued, Pending
from tests.support.certificates import Authority
from tests.support.fakes.boulder import UNPAUSE, Boulder, id_of
from tests.support.fakes.internet import serving
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.acme.world import APP, World

CAA = "CAA record for app.test prevents issuance"


class RealClient(World):
    """Each request takes a second, and reaches the server in the middle of it."""

    def __init__(self):
        super().__init__()
        self.clock = LoopClock(dt.datetime.now(dt.UTC))

    async def _ask(self, account, *step):
        await asyncio.sleep(0.5)
        result = AcmeSession(account=account, proxy="").run_step(*step)
        await asyncio.sleep(0.5)
        return result

    async def register(self, account):
        return await self._ask(account, AcmeSession.register)

    async def place_order(self, account, host, replaced=""):
        return await self._ask(account, AcmeSession.place_order, host, replaced)

    async def get_renewal_info(self, account, chain):
        return await self._ask(account, AcmeSession.get_renewal_info, chain)

    async def advance_order(self, account, host, order):
        return await self._ask(account, AcmeSession.advance_order, host, order)

    async def probe(self, host, answer):
        return ""

    @property
    def account(self):
        return self.store.view().get(AcmeAccount, ACCOUNT_ID)


@pytest.fixture
def boulder(request):
    return Boulder(refuses_repeats=getattr(request, "param", True))


@pytest.fixture
async def world(boulder, tmp_path, monkeypatch):
    passed = []  # so that each conversation polls three times, without waiting
    fast = SimpleNamespace(monotonic=lambda: 2.5 * len(passed), sleep=passed.append)
    monkeypatch.setattr(acme_session, "time", fast)
    Authority().issue(tmp_path, "authority")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    with serving(boulder.answer, context) as port:
        boulder.base = f"https://127.0.0.1:{port}"
        made = RealClient()
        start, loop = dt.datetime.now(dt.UTC), asyncio.get_running_loop()
        boulder.now = lambda: start + dt.timedelta(seconds=loop.time())
        await made.route(APP)
        await made.enable(f"{boulder.base}/dir", directory_ca=(tmp_path / "ca.pem").read_text())
        yield made


@pytest.mark.long_matrix
@pytest.mark.parametrize("boulder", [True, False], ids=["409", "no 409"], indirect=True)
async def test_a_slow_validation_is_started_once_whoever_leads(world, boulder):
    for _ in range(2):
        await world.lead(8)
        assert (world.states(), world.stored().status) == ({APP: "ordering"}, "")
    boulder.end_validation()
    await world.lead(15)
    assert (world.states(), world.problems()) == ({APP: "valid"}, [])
    assert (boulder.states, boulder.validations, boulder.conflicts) == (["valid"], [0], 0)


async def test_the_reason_of_a_failed_validation_reaches_the_user(world, boulder):
    await world.lead(8)
    boulder.end_validation(CAA)
    await world.lead(8)
    [problem] = world.problems()
    assert problem.reasons == (f"the authority could not verify the name: {CAA}",)
    assert boulder.validations == [0]


async def test_a_leader_that_dies_before_it_has_stored_the_order_causes_no_failure(world, boulder):
    async with world.leader():
        while not boulder.validations:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    assert world.stored().attempts.order is None
    await world.lead(20)
    assert (boulder.conflicts, world.stored().status) == (1, "")
    boulder.end_validation()
    await world.lead(15)
    assert (world.states(), boulder.validations) == ({APP: "valid"}, [0])


async def test_an_order_whose_challenge_was_never_answered_goes_on(world, boulder):
    boulder._neworder("", {"identifiers": [{"value": APP}]})
    placed_at = dt.datetime.now(dt.UTC) - acme_session.VALIDATION_MAX
    order = AcmeOrder(url=f"{boulder.base}/order/0", key=world.account.key, placed_at=placed_at)
    for conflicts in (0, 1):
        assert await world.advance_order(world.account, APP, order) == Pending()
        assert (boulder.validations, boulder.conflicts) == ([0], conflicts)


async def test_a_repeated_finalization_loses_no_certificate(world, boulder):
    placed = await world.place_order(world.account, APP)
    order = AcmeOrder(url=placed.url, key=placed.key, placed_at=dt.datetime.now(dt.UTC))
    boulder.end_validation()
    assert await world.advance_order(world.account, APP, order) == Pending(3)
    issued = await world.advance_order(world.account, APP, order)
    assert isinstance(issued, Issued)
    boulder.is_stale = True
    assert await world.advance_order(world.account, APP, order) == issued


async def issue(world, boulder):
    await world.lead(8)
    boulder.end_validation()
    await world.lead(15)
    return id_of(boulder.orders[-1].certificate)


async def renew(world):
    await account.request_renewal(world.store, world.clock, APP)
    await world.lead(15)


async def test_refused_nonces_cause_no_failure(world, boulder):
    boulder.bad_nonces = 5
    await world.lead(8)
    assert (boulder.validations, world.stored().status) == ([0], "")


@pytest.mark.release_check
async def test_a_valid_authorization_is_used_again_until_the_limit_is_reached(world, boulder):
    await issue(world, boulder)
    for _ in range(5):
        await renew(world)
    assert (boulder.states, boulder.validations) == (["valid"] * 5, [0])
    [problem] = world.problems()
    assert 'too many certificates (5) for "app.test"' in problem.reasons[0]
    assert world.stored().attempts.retry_at - world.clock.now() > dt.timedelta(days=6)
    with pytest.raises(Conflict, match="too many certificates"):
        await renew(world)


@pytest.mark.release_check
async def test_a_renewal_in_its_time_is_exempt_from_limits(world, boulder, monkeypatch):
    old = await issue(world, boulder)
    monkeypatch.setattr(boulder, "_check_limits", lambda _: 1 / 0)
    await asyncio.sleep(59 * 86400)
    await world.lead(86400)
    assert [order.replaces for order in boulder.orders][:2] == ["", old]


async def test_a_revoked_certificate_is_replaced_within_hours(world, boulder):
    boulder.revoked.add(old := await issue(world, boulder))
    await world.lead(7 * 3600)
    assert [order.replaces for order in boulder.orders] == ["", old]
    assert (boulder.states, world.problems()) == (["valid"] * 2, [])


@pytest.mark.long_matrix
@pytest.mark.parametrize("refusal", ["it is replaced", "an order replaces it", "it is unknown"])
async def test_no_refusal_of_replaces_stops_a_renewal(world, boulder, refusal):
    await issue(world, boulder)
    old = world.stored()
    if refusal == "it is replaced":  # and then the cluster is restored from a backup
        await renew(world)
        await world.store.update(lambda tx: tx.put(replace(old, version=world.stored().version)))
    elif refusal == "an order replaces it":  # which its leader did not store
        await world.place_order(world.account, APP, old.chain)
    else:
        boulder.orders.clear()
    await renew(world)
    assert (world.states(), set(boulder.states)) == ({APP: "valid"}, {"valid"})
    assert world.stored().chain != old.chain


async def test_a_paused_account_shows_the_whole_link_and_can_go_on_at_once(world, boulder):
    boulder.is_paused = True
    await world.lead(8)
    [problem] = world.problems()
    assert problem.reasons[0].endswith(UNPAUSE)
    assert problem.remedy.endswith(f"shoal certificate renew {APP}")
    boulder.is_paused = False
    await renew(world)
    assert boulder.validations == [0]


async def test_a_finalization_that_is_answered_too_late_is_no_failure(world, boulder, monkeypatch):
    finalize = acme_session.client.ClientV2.begin_finalization

    def late(*arguments):
        finalize(*arguments)
        raise requests.ReadTimeout

    monkeypatch.setattr(acme_session.client.ClientV2, "begin_finalization", late)
    await issue(world, boulder)
    assert (world.states(), boulder.states) == ({APP: "valid"}, ["valid"])
