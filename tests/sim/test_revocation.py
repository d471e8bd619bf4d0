"""Simulates joins, promotions, demotions and removals, and checks whom each node still accepts.

Invariant: after a node has heard from the leader, each certificate that it accepts for a role
belongs to a node with that role, and it accepts the present certificates of all nodes.
"""

import asyncio
import contextlib
import datetime as dt
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from common.crypto.tls import MANAGER, Identity
from common.errors import Conflict, Forbidden
from common.model.cluster import Cluster
from common.model.node import Node, NodeSpec, Role
from common.protocol.dispatcher import RevokedNodes
from manager.api.nodes import Nodes
from manager.ca.authority import CertificateAuthority
from manager.ca.certificates import BACK_DATE
from manager.role_manager import SetRole, store_role_changes
from node.membership.credentials import revoked_certificates
from tests.support.fakes.memory_proposer import LoopClock
from tests.support.simulation.agents_world import AgentsWorld, Machine

Certificate = tuple[Identity, float]  # with the start of its validity


class History:
    """Changes the nodes of a cluster at random, and keeps each certificate that they ever had."""

    def __init__(self, world: AgentsWorld) -> None:
        self.world, self.clock = world, LoopClock()
        self.authority = CertificateAuthority(world.store, self.clock, None)  # type: ignore[arg-type]
        self.certificates: list[Certificate] = []

    def node(self, node_id: str) -> Node | None:
        return self.world.store.view().get(Node, node_id)

    def issue(self, node_id: str, role: Role) -> None:
        start = (self.clock.now() - BACK_DATE).replace(microsecond=0).timestamp()
        self.certificates.append((Identity(node_id, role.value, "cluster"), start))

    async def step(self) -> None:
        rng, store = self.world.rng, self.world.store
        present = [identity for identity, _ in self.certificates if self.node(identity.node_id)]
        role = rng.choice(list(Role))
        kind = rng.choice(["join", "role", "role", "role", "remove", "abandon"])
        if kind == "join" or not present:
            new = Node(id=f"new-{len(self.certificates)}", spec=NodeSpec(role=role), role=role)
            await store.update(lambda tx: tx.put(new))
            self.issue(new.id, role)
            return
        identity = rng.choice(present)
        if kind == "role":
            await self.set_role(identity.node_id, role)
        elif kind == "abandon":
            await self.authority.abort_join(identity)
        else:
            with contextlib.suppress(Conflict):  # a manager
                await Nodes(store, self.clock, list).remove(identity.node_id, force=True)

    async def set_role(self, node_id: str, role: Role) -> None:
        def write(tx: Any) -> None:
            node = tx.get(Node, node_id)
            if node.role is not role:
                tx.put(replace(node, spec=NodeSpec(role=role)))
                store_role_changes(tx, [SetRole(node_id, role)], self.clock.now())

        await self.world.store.update(write)
        self.issue(node_id, role)

    def check(self, machine: Machine) -> None:
        revoked = heard_by(machine)
        for identity, start in self.certificates:
            node = self.node(identity.node_id)
            assert accepts(revoked, identity, start, as_manager=False) == (node is not None)
            if identity.role == MANAGER:
                is_manager = node is not None and node.role is Role.MANAGER
                assert accepts(revoked, identity, start, as_manager=True) == is_manager
                assert accepted_by_leader(self.authority, identity) == is_manager


def heard_by(machine: Machine) -> RevokedNodes:
    revoked = RevokedNodes()
    for update in machine.roles:
        revoked = revoked_certificates.apply_revocations(revoked, update, machine.id)  # type: ignore[arg-type]
    return revoked


def accepts(revoked: RevokedNodes, identity: Identity, start: float, *, as_manager: bool) -> bool:
    with contextlib.suppress(Forbidden):
        revoked_certificates.check_not_revoked(revoked, identity, start, as_manager=as_manager)
        return True
    return False


def accepted_by_leader(authority: CertificateAuthority, identity: Identity) -> bool:
    with contextlib.suppress(Forbidden):
        authority.check_not_removed(identity)
        authority.check_not_demoted(identity)
        return True
    return False


@pytest.mark.parametrize("seed", range(4))
async def test_each_accepted_certificate_belongs_to_a_node_with_that_role(
    tmp_path: Path, seed: int
) -> None:
    async with AgentsWorld(tmp_path, seed, nodes=2).running() as world:
        history, (present, absent) = History(world), world.machines
        for _ in range(5):
            absent.silence(True)
            absent.cut()
            for _ in range(8):
                await history.step()
                await asyncio.sleep(1)
                history.check(present)
            if world.rng.random() < 0.5:
                await world.end_term()
                world.lead()
                present.cut()
            heard = [len(machine.roles) for machine in world.machines]
            absent.silence(False)
            await world.until(lambda: len(absent.roles) > heard[1] and present.in_session, 120)  # noqa: B023
            await asyncio.sleep(1)
            history.check(absent)
        assert heard_by(absent).removed


@pytest.mark.parametrize("key", ["the root's key", ""], ids=["own authority", "external"])
async def test_an_absent_node_accepts_a_manager_that_was_promoted_again(
    tmp_path: Path, key: str
) -> None:
    """Otherwise it would be locked out if that manager leads."""
    async with AgentsWorld(tmp_path, 1, nodes=1).running() as world:
        history, [absent] = History(world), world.machines

        def prepare(tx: Any) -> None:
            [cluster] = tx.find(Cluster)
            tx.put(replace(cluster, root_ca=replace(cluster.root_ca, key=key)))
            tx.put(Node(id="m2", spec=NodeSpec(role=Role.MANAGER), role=Role.MANAGER))

        def issue_now() -> Certificate:
            back = BACK_DATE if key else dt.timedelta()
            return Identity("m2", MANAGER, "cluster"), (history.clock.now() - back).timestamp()

        await world.store.update(prepare)
        old = issue_now()
        await history.set_role("m2", Role.WORKER)
        await world.until(lambda: heard_by(absent).demoted)
        absent.silence(True)
        await asyncio.sleep(2)
        await history.set_role("m2", Role.MANAGER)
        assert accepts(heard_by(absent), *issue_now(), as_manager=True)
        assert not accepts(heard_by(absent), *old, as_manager=True)
