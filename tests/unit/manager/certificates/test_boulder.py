"""Runs leaders in virtual time, with the real ACME client, against a stand-in for Boulder."""

import asyncio
import datetime as dt
import ssl
from types import SimpleNamespace

import pytest

from common.model.certificates import ACCOUNT_ID, AcmeAccount, Order
from manager.certificates import acme_session
from manager.certificates.acme_session import Session
from manager.certificates.authority import Issued, Pending
from tests.support.certificates import Authority
from tests.support.memory_proposer import LoopClock
from tests.unit.manager.certificates.boulder import Boulder
from tests.unit.manager.certificates.test_issuer import APP, World
from tests.unit.manager.certificates.test_network import serving

CAA = "CAA record for app.test prevents issuance"


class RealClient(World):
    """Each request takes a second, and reaches the server in the middle of it."""

    def __init__(self):
        super().__init__()
        self.clock = LoopClock(dt.datetime.now(dt.UTC))

    async def _ask(self, account, *step):
        await asyncio.sleep(0.5)
        result = Session(account=account, proxy="").run(*step)
        await asyncio.sleep(0.5)
        return result

    async def register(self, account):
        return await self._ask(account, Session.register)

    async def place(self, account, host):
        return await self._ask(account, Session.place, host)

    async def pursue(self, account, host, order):
        return await self._ask(account, Session.pursue, host, order)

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
        await made.route(APP)
        await made.enable(f"{boulder.base}/dir", directory_ca=(tmp_path / "ca.pem").read_text())
        yield made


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
    boulder.states.append("pending")
    placed_at = dt.datetime.now(dt.UTC) - acme_session.VALIDATION_MAX
    order = Order(url=f"{boulder.base}/order/0", key=world.account.key, placed_at=placed_at)
    for conflicts in (0, 1):
        assert await world.pursue(world.account, APP, order) == Pending()
        assert (boulder.validations, boulder.conflicts) == ([0], conflicts)


async def test_a_repeated_finalization_loses_no_certificate(world, boulder):
    placed = await world.place(world.account, APP)
    order = Order(url=placed.url, key=placed.key, placed_at=dt.datetime.now(dt.UTC))
    boulder.end_validation()
    issued = await world.pursue(world.account, APP, order)
    assert isinstance(issued, Issued)
    boulder.is_stale = True
    assert await world.pursue(world.account, APP, order) == issued
