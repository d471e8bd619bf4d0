"""Forms real clusters of managers and workers, which run no containers.

They use loopback, with real certificates and Raft logs. The fake agents and dispatchers only
exchange roles and addresses.
"""

import asyncio
import contextlib
import functools
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from aiohttp import web
from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.clock import Clock, SystemClock
from common.config import DaemonConfig
from common.errors import NodeRemoved, ShoalError
from common.ids import Ids
from common.model.cluster import ClusterSpec
from common.model.node import Node, NodeDescription, NodeState, Role
from common.protocol import dispatcher as protocol
from common.wire.message_stream import Stream, StreamClosed
from manager.ca import revocation, root_rotation
from manager.ca.authority import Authority
from manager.ca.join_tokens import new_token
from manager.component_types import Term
from manager.raft.node import RaftNode
from manager.store.store import Store
from node.api.cluster.events import relay
from node.membership.addresses.requests import InitRequest, JoinRequest
from node.membership.create_cluster import create_cluster
from node.membership.credentials.identity import IdentityFiles
from node.membership.join_cluster import join_cluster
from node.membership.member import AgentMembership, MembershipDeps
from node.membership.swarm import Swarm
from tests.support.inline import run_inline
from tests.support.ports import free_port
from worker.engine.events import EventBus


class FakeDispatcher:
    """Sends each agent its role and the managers' addresses whenever these change."""

    def __init__(self, store: Store, raft: RaftNode) -> None:
        self._store = store
        self._raft = raft
        self._leads = False
        self._broken = asyncio.Event()
        self.paused: list[str] = []
        self._served: list[str] = []

    def listener_of(self, node_id: str) -> str:
        return "somewhere" if node_id in self._served else ""

    def fail(self) -> None:
        self._broken.set()

    def pauses(self, node_id: str) -> None:
        self.paused.append(node_id)

    async def left(self, node_id: str) -> None:
        def down(tx: Any) -> None:
            node = tx.get(Node, node_id)
            status = msgspec.structs.replace(node.status, state=NodeState.DOWN)
            tx.put(msgspec.structs.replace(node, status=status))

        await self._store.update(down)

    async def run(self) -> None:
        self._leads = True
        try:
            await self._broken.wait()
            raise RuntimeError("a part failed, as the test wants")
        finally:
            self._leads = False

    async def serve(self, node_id: str, stream: Stream) -> None:
        with contextlib.suppress(StreamClosed):
            hello = protocol.decode_from_agent(await stream.receive())
            assert isinstance(hello, protocol.Hello)
            self._served.append(node_id)
            try:
                await self._serve(node_id, hello, stream)
            finally:
                self._served.remove(node_id)

    async def _serve(self, node_id: str, hello: protocol.Hello, stream: Stream) -> None:
        if not self._leads:
            leader = self._raft.status.leader
            told = None
            if leader is not None:
                told = protocol.Manager(node_id=leader.node_id, address=leader.address)
            await stream.send(protocol.encode(protocol.Redirect(leader=told)))
            return

        def ready(tx: Any) -> None:
            node = tx.get(Node, node_id)
            status = replace(node.status, state=NodeState.READY, addr=hello.address)
            told = replace(node, status=status, index=1, description=hello.description)
            tx.put(replace(told, listener=hello.listener))

        await self._store.update(ready)
        sent: tuple[object, ...] = ()
        while self._leads:
            node = self._store.view().get(Node, node_id)
            role = node.role.value if node else "worker"
            managers = tuple(
                protocol.Manager(node_id=member.node_id, address=member.address)
                for member in self._raft.status.members
            )
            trust = root_rotation.trust_update(self._store.view(), node) if node else None
            revoked = revocation.revoked(self._store.view(), SystemClock().now())
            news = (role, managers, trust, revoked.removed, revoked.demoted)
            if sent != news:
                welcome = protocol.Welcome(
                    session_id="s", node_id=node_id, heartbeat_s=1, role=role, managers=managers,
                    node_index=1, node_pool="10.192.0.0/10", data_path_port=4789, trust=trust,
                    revoked=revoked,
                )  # fmt: skip
                await stream.send(protocol.encode(welcome))
                sent = news
            await asyncio.sleep(0.02)


class FakeParts:
    def __init__(self, store: Store, raft: RaftNode) -> None:
        self.api = None
        self._store = store
        self._raft = raft

    def term(self) -> Term:
        rng = random.SystemRandom()
        rotating = root_rotation.RootRotation(lambda root: new_token(root.encode(), rng))
        return Term(FakeDispatcher(self._store, self._raft), [rotating])


def make_parts(
    store: Store, raft: RaftNode, clock: Clock, ids: Ids, rng: random.Random
) -> FakeParts:
    return FakeParts(store, raft)


class FakeAgent:
    """Keeps a session with the leader until the node learns that it was removed."""

    def __init__(self, membership: AgentMembership) -> None:
        self._membership = membership
        self._hints: list[str] = []
        self._manager = ""
        self._leaves = False

    @property
    def leader(self) -> str:
        return self._manager

    def reconnect(self) -> None:
        self._leaves = True

    def try_managers(self, addresses: Iterable[str], *, leave: bool = False) -> str:
        if leave or not self._manager:
            self._hints, self._leaves = list(addresses), leave
        return self._manager

    async def run(self) -> None:
        hint = ""
        while True:
            known = [*self._hints, *self._membership.state.manager_addresses]
            for address in [hint, *known] if hint else known:
                try:
                    hint = await self._session(address)
                    break
                except NodeRemoved:
                    return
                except (ShoalError, StreamClosed):
                    continue
            else:
                hint = ""
            await asyncio.sleep(0.02)

    async def _session(self, address: str) -> str:
        stream = await self._membership.connect(address)
        try:
            told = self._membership.tls_info
            hello = protocol.Hello(
                description=NodeDescription(tls_info=told),
                address=self._membership.state.data_address,
                listener=self._membership.state.address,
            )
            await stream.send(protocol.encode(hello))
            while True:
                try:
                    async with asyncio.timeout(0.1):
                        message = protocol.decode_to_agent(await stream.receive())
                except TimeoutError:
                    if self._leaves or self._membership.tls_info != told:
                        self._leaves = False
                        # the next session reports the new certificate, as a real agent does
                        return ""
                    continue
                if isinstance(message, protocol.Redirect):
                    return message.leader.address if message.leader else ""
                assert isinstance(message, protocol.Welcome)
                self._manager = address
                self._membership.on_role(message)
        finally:
            self._manager = ""
            await stream.close()


def echo_app() -> web.Application:
    """Return a small web application, which takes the place of the HTTP API."""

    async def echo(request: web.Request) -> web.Response:
        text = f"{request.method} {request.path} {(await request.read()).decode()}"
        return web.Response(text=text, status=201, headers={"X-Kept": "yes"})

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", echo)
    return app


async def read_layer(digest: str, offset: int, *, whole: bool) -> AsyncGenerator[bytes, None]:
    """Yield the content of an image layer, which is simply its digest here."""
    yield digest.encode()[offset:]


class Machine:
    """The cluster membership of one daemon, at its own address."""

    def __init__(self, number: int, port: int, directory: Path, clock: Clock) -> None:
        self.host = f"127.0.0.{number}"
        self.port = port
        self.address = f"{self.host}:{port}"
        self.directory = directory / f"machine{number}"
        self.forgotten = 0
        self.clock = clock
        self.advertise = ""  # the address that the daemon advertises
        self.listen = ""
        self.events = EventBus(clock)
        self.swarm = self._make()

    def _make(self) -> Swarm:
        rng = random.SystemRandom()
        deps = MembershipDeps(
            config=DaemonConfig(
                state_dir=self.directory, advertise_addr=self.advertise, listen_addr=self.listen
            ),
            files=IdentityFiles(self.directory),
            clock=self.clock,
            ids=Ids(rng),
            rng=rng,
            make_agent=FakeAgent,
            make_api=echo_app,
            make_parts=make_parts,
            read_layer=read_layer,
            relay=lambda manager: relay(manager, self.events),
        )
        return Swarm(deps, self._forget)

    async def _forget(self) -> None:
        self.forgotten += 1

    async def init(self, *, autolock: bool = False, spec: ClusterSpec | None = None) -> str:
        return await create_cluster(
            self.swarm,
            InitRequest(
                listen_addr=self.address,
                advertise_addr=self.address,
                auto_lock_managers=autolock,
                spec=spec or ClusterSpec(),
            ),
        )

    async def join(self, token: str, *remotes: "Machine") -> None:
        await join_cluster(
            self.swarm,
            JoinRequest(
                listen_addr=self.address,
                advertise_addr=self.address,
                remote_addrs=tuple(remote.address for remote in remotes),
                join_token=token,
            ),
        )

    async def restart(self) -> None:
        await self.swarm.close()
        await asyncio.sleep(0)
        self.swarm = self._make()
        await self.swarm.start()

    async def move(self, host: str) -> None:
        """Restart the node at another address."""
        self.host, self.address = host, f"{host}:{self.port}"
        self.advertise = self.address
        await self.restart()

    async def crash(self) -> None:
        """Stop the node as if it were killed, so that a leader does not hand over."""
        running = self.swarm._running
        assert running is not None
        await cancel_and_wait(running)
        self.swarm._running = None

    @property
    def manager(self) -> Any:
        """Return the running manager of this node."""
        manager = self.swarm.member.manager if self.swarm.member else None
        assert manager is not None
        return manager

    @property
    def store(self) -> Store:
        return cast(Store, self.manager.store)

    @property
    def leads(self) -> bool:
        member = self.swarm.member
        return member is not None and member.manager is not None and member.manager.is_leader

    def node(self, node_id: str) -> Node | None:
        return self.store.view().get(Node, node_id)

    async def set_role(self, node_id: str, role: Role) -> None:
        def change(tx: Any) -> None:
            node = tx.get(Node, node_id)
            spec = msgspec.structs.replace(node.spec, role=role)
            tx.put(msgspec.structs.replace(node, spec=spec))

        await self.store.update(change)


@contextlib.contextmanager
def certificates_without_child_processes() -> Iterator[None]:
    """Create certificates in this process.

    To save memory, a daemon creates each one in a child process. This would make tests slow.
    """
    with pytest.MonkeyPatch.context() as patch:
        for module in (
            "node.membership.credentials.security_config",
            "node.membership.restore",
            "node.membership.join_cluster",
            "node.membership.credentials.root_ca",
            "node.membership.credentials.expired_certificate",
        ):
            patch.setattr(f"{module}.run_in_process", run_inline)
        patch.setattr("manager.manager.Authority", functools.partial(Authority, run=run_inline))
        yield


@contextlib.asynccontextmanager
async def machines(directory: Path, count: int) -> AsyncIterator[list[Machine]]:
    port = free_port()
    made = [Machine(number, port, directory, SystemClock()) for number in range(2, 2 + count)]
    with certificates_without_child_processes():
        try:
            yield made
        finally:
            for machine in made:
                await machine.swarm.close()
            # Let the event loop close connections that clients opened while a listener closed.
            for _ in range(20):
                await asyncio.sleep(0)


async def until(what: str, true: Callable[[], bool], deadline_s: float = 120.0) -> None:
    """Check a condition repeatedly until it is true, for changes that have no event.

    The usual deadline only names what hangs, before pytest ends the test. It measures nothing.
    """
    try:
        async with asyncio.timeout(deadline_s):
            while not true():  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(0.02)
    except TimeoutError:
        raise AssertionError(f"not in {deadline_s} s: {what}") from None
