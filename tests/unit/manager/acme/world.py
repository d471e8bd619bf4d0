"""Runs the issuer of certificates with a fake authority and fake DNS."""

import asyncio
import contextlib
import datetime as dt

from common.asyncio_tasks import cancel_and_wait
from common.model.certificates import Certificate
from common.reason_codes import Cause, Reason
from manager.acme import account
from manager.acme.account import AccountSettings
from manager.acme.authority_protocol import Advised, Issued, Pending, Placed, Registered
from manager.acme.host_certificates import describe_certificates
from manager.acme.issuer import Issuer
from manager.diagnosis.certificate_problems import certificate_problems
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store

APP, API = "app.test", "api.test"
DIRECTORY = "https://authority.test/dir"


class World:
    """A store, the authority, and the DNS. Each request and each write takes a second."""

    def __init__(self):
        self.store, self.clock = memory_store(delay_s=1), LoopClock()
        self.placed, self.pursued, self.issued = [], [], {}  # issued: order's URL -> certificate
        self.refusals = {}  # (method, host) -> result
        self.dns = {}  # host -> what the probe says
        self.lifetime = dt.timedelta(hours=30)
        self.advice = None

    async def register(self, account):
        return self.refusals.get(("register", "")) or Registered(account.key or "KEY", "thumb")

    async def place_order(self, account, host, replaced):
        await asyncio.sleep(0.5)
        self.placed.append((host, self.clock.now()))
        number = len(self.placed)
        await asyncio.sleep(0.5)
        return self.refusals.get(("place", host)) or Placed(f"order-{number}", f"KEY-{number}")

    async def advance_order(self, account, host, order):
        await asyncio.sleep(0.5)
        self.pursued.append(order.url)
        result = self.refusals.get(("pursue", host))
        if result is None and self.pursued.count(order.url) > 1:
            now = self.clock.now()
            new = Issued(f"chain for {order.key}", now - dt.timedelta(hours=1), now + self.lifetime)
            result = self.issued.setdefault(order.url, new)
        await asyncio.sleep(0.5)
        return result or Pending()

    async def get_renewal_info(self, account, chain):
        return Advised(self.advice)

    async def probe(self, host, answer):
        assert answer.endswith(".thumb")
        await asyncio.sleep(1)
        return Cause(Reason.WRONG_ADDRESS, self.dns.get(host, ""))

    async def route(self, host, **labels):
        labels = {"shoal.route": f"{host}:80"} | {f"shoal.route.{k}": v for k, v in labels.items()}
        await self.store.update(lambda tx: tx.put(build.service(host[:3], labels=labels)))

    async def enable(self, directory=DIRECTORY, **more):
        settings = AccountSettings(directory=directory, accept_terms=True, **more)
        await account.enable_acme(self.store, self, settings)

    @contextlib.asynccontextmanager
    async def leader(self):
        issuer = Issuer(store=self.store, clock=self.clock, authority=self, probe=self.probe)
        async with asyncio.TaskGroup() as group:
            task = group.create_task(issuer.run())
            yield
            await cancel_and_wait(task)

    async def lead(self, seconds):
        async with self.leader():
            await asyncio.sleep(seconds)

    def stored(self, host=APP):
        return self.store.view().get(Certificate, host)

    def states(self):
        return {
            one.host: one.state
            for one in describe_certificates(self.store.view(), self.clock.now())
        }

    def problems(self):
        return list(certificate_problems(ClusterSnapshot(self.store.view(), self.clock.now())))

    def orders(self, host=APP):
        return [at for name, at in self.placed if name == host]
