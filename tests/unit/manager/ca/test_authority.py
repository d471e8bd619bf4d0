"""Tests which nodes get a certificate, and with which role."""

import datetime as dt
import random

import pytest
from msgspec.structs import replace

from common.crypto.tls import Credentials, Identity, fingerprint, verify_credentials
from common.errors import Forbidden, Invalid, Unavailable
from common.ids import IdGenerator
from common.model.cluster import CAConfig, Cluster, ClusterSpec, RootCA
from common.model.node import (
    Availability,
    ManagerStatus,
    Node,
    NodeDescription,
    NodeSpec,
    NodeState,
    NodeStatus,
    Role,
)
from common.protocol.ca import IssueCertRequest, RenewCertRequest
from common.protocol.dispatcher import Hello
from manager.ca import join_tokens
from manager.ca.authority import CertificateAuthority
from manager.dispatcher.node_status import set_ready
from manager.store.new_fields import NEWEST
from manager.store.store import Store, Tx
from tests.support.inline import run_inline
from tests.unit.manager.ca.sample_root import KEY, NOW, REQUEST, ROOT

RNG = random.Random(1)


class FixedClock:
    def now(self) -> dt.datetime:
        return NOW


class Log:
    """A Raft log with one member, in which each entry is committed at once."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._index = store.version

    async def propose(self, data: bytes) -> int:
        self._index += 1
        self._store.apply(self._index, data)
        return self._index

    async def confirm(self) -> None:
        """Do nothing, because this member always leads."""


CLUSTER = Cluster(
    id="c" * 25,
    spec=ClusterSpec(name="default"),
    root_ca=RootCA(
        certificate=ROOT[0].decode(),
        key=ROOT[1].decode(),
        join_token_worker=join_tokens.new_token(ROOT[0], RNG),
        join_token_manager=join_tokens.new_token(ROOT[0], RNG),
    ),
)


async def authority(
    *objects: Node, cluster: Cluster = CLUSTER
) -> tuple[CertificateAuthority, Store]:
    store = Store(FixedClock())
    store.become_leader(Log(store))

    def write(tx: Tx) -> None:
        for object in (cluster, *objects):
            tx.put(object)

    await store.update(write)
    return CertificateAuthority(store, FixedClock(), IdGenerator(RNG), run=run_inline), store


def asked(token: str, request: bytes = REQUEST) -> IssueCertRequest:
    return IssueCertRequest(token=token, request=request.decode(), availability=Availability.DRAIN)


@pytest.mark.parametrize(
    ("token", "role"),
    [
        (CLUSTER.root_ca.join_token_worker, Role.WORKER),
        (CLUSTER.root_ca.join_token_manager, Role.MANAGER),
    ],
    ids=["worker", "manager"],
)
async def test_the_join_token_decides_the_role_of_a_node(token: str, role: Role) -> None:
    """A token for workers never gives a manager's certificate. A node can join as drained."""
    ca, store = await authority()
    issued = await ca.issue(asked(token))
    credentials = Credentials(root=ca.root, certificate=issued.certificate.encode(), key=KEY)
    assert verify_credentials(credentials).identity == Identity(
        issued.node_id, role.value, CLUSTER.id
    )
    (node,) = store.view().find(Node)
    assert (node.id, node.role, node.spec.role) == (issued.node_id, role, role)
    assert node.spec.availability is Availability.DRAIN


async def test_a_refused_join_request_creates_no_node() -> None:
    """The token is wrong, replaced or missing, or the request is invalid."""
    ca, store = await authority()
    old = CLUSTER.root_ca.join_token_worker
    rotated = replace(CLUSTER.root_ca, join_token_worker=join_tokens.new_token(ROOT[0], RNG))
    with pytest.raises(Invalid):
        await ca.issue(asked(old, b"nonsense"))
    await store.update(lambda tx: tx.put(replace(CLUSTER, root_ca=rotated)))
    for wrong in (old, "", join_tokens.new_token(ROOT[0], RNG)):
        with pytest.raises(Forbidden, match="shoal swarm join-token worker"):
            await ca.issue(asked(wrong))
    assert store.view().find(Node) == []


async def test_a_renewed_certificate_has_the_role_of_the_store() -> None:
    """A renewal needs no token. The role comes from the store, not from the old certificate."""
    node = Node(id="n" * 25, spec=NodeSpec(role=Role.MANAGER), role=Role.WORKER)
    ca, _ = await authority(node)
    caller = Identity(node.id, "manager", CLUSTER.id)
    issued = await ca.renew(caller, RenewCertRequest(request=REQUEST.decode()))
    assert (issued.node_id, issued.role) == (node.id, "worker")


async def test_only_the_latest_certificate_can_be_renewed_after_it_expired() -> None:
    ca, store = await authority()
    ask = RenewCertRequest(request=REQUEST.decode())
    first = await ca.issue(asked(CLUSTER.root_ca.join_token_worker))
    caller = Identity(first.node_id, "worker", CLUSTER.id)
    # the node does not get this answer
    assert await ca.renew(caller, ask, fingerprint(first.certificate), outdated=True)
    second = await ca.renew(caller, ask, fingerprint(first.certificate), outdated=True)
    await ca.record_certificate_use(caller, fingerprint(second.certificate))
    with pytest.raises(Forbidden, match="is not its latest one"):
        await ca.renew(caller, ask, fingerprint(first.certificate), outdated=True)
    assert await ca.renew(caller, ask, fingerprint(second.certificate), outdated=True)
    assert len(store.view().find(Node)) == 1


async def test_a_node_that_never_got_its_new_certificate_can_renew_the_expired_old_one() -> None:
    """The answer was lost, or the node's disk was full. The node had a session meanwhile."""
    ca, store = await authority()
    ask = RenewCertRequest(request=REQUEST.decode())
    first = await ca.issue(asked(CLUSTER.root_ca.join_token_worker))
    caller, held = Identity(first.node_id, "worker", CLUSTER.id), fingerprint(first.certificate)
    await ca.renew(caller, ask, held)
    hello = Hello(description=NodeDescription(hostname="back"), address="")
    await ca.record_certificate_use(caller, held)
    await store.update(lambda tx: set_ready(tx, first.node_id, hello))
    second = await ca.renew(caller, ask, held, outdated=True)

    await ca.record_certificate_use(caller, fingerprint(second.certificate))
    with pytest.raises(Forbidden, match="is not its latest one"):
        await ca.renew(caller, ask, held, outdated=True)
    await store.update(lambda tx: tx.delete(Node, first.node_id))
    await ca.record_certificate_use(caller, held)
    with pytest.raises(Forbidden, match="was removed"):
        await ca.renew(caller, ask, held, outdated=True)


async def test_certificates_have_the_lifetime_of_the_cluster_s_settings() -> None:
    hours = replace(CLUSTER, spec=ClusterSpec(ca_config=CAConfig(node_cert_expiry=7200 * 10**9)))
    ca, _ = await authority(cluster=hours)
    issued = await ca.issue(asked(CLUSTER.root_ca.join_token_worker))
    held = Credentials(root=ca.root, certificate=issued.certificate.encode(), key=KEY)
    assert abs(verify_credentials(held).not_after - NOW - dt.timedelta(hours=2)) < dt.timedelta(
        seconds=2
    )


async def test_removed_and_demoted_nodes_are_refused() -> None:
    node = Node(id="n" * 25, role=Role.WORKER)
    gone = Identity("g" * 25, "manager", CLUSTER.id)
    until = (NOW + dt.timedelta(days=97)).isoformat()
    ca, _ = await authority(node, cluster=replace(CLUSTER, removed_nodes={gone.node_id: until}))
    with pytest.raises(Forbidden, match="was removed"):
        ca.check_not_removed(gone)
    with pytest.raises(Forbidden, match="was removed"):
        await ca.renew(gone, RenewCertRequest(request=REQUEST.decode()))
    demoted = Identity(node.id, "manager", CLUSTER.id)
    ca.check_not_removed(demoted)
    with pytest.raises(Forbidden, match="not a manager any more"):
        ca.check_is_manager(demoted)


async def test_abandon_removes_only_nodes_that_never_connected() -> None:
    """Such a node is removed even if it has an index already."""
    unknown = NodeStatus(state=NodeState.UNKNOWN)
    came = Node(id="a" * 25, index=1, status=unknown, description=NodeDescription(hostname="m1"))
    manager = Node(
        id="b" * 25, index=2, status=unknown, manager_status=ManagerStatus(addr="192.0.2.1:2377")
    )
    never = Node(id="c" * 25, index=3, status=unknown)
    ca, store = await authority(came, manager, never)
    for node in (came, manager, never):
        await ca.abort_join(Identity(node.id, "worker", CLUSTER.id))
    assert {node.id for node in store.view().find(Node)} == {came.id, manager.id}


async def test_only_its_own_secret_withdraws_a_join() -> None:
    ca, store = await authority(cluster=replace(CLUSTER, release=NEWEST))
    asked = IssueCertRequest(token=CLUSTER.root_ca.join_token_worker, request=REQUEST.decode())
    older = await ca.issue(asked)
    issued = await ca.issue(replace(asked, secret="right"))
    for wrong in ("", "wrong", *(node.join_digest for node in store.view().find(Node))):
        await ca.withdraw_join(wrong)
    assert len(store.view().find(Node)) == 2
    await ca.withdraw_join("right")
    assert [node.id for node in store.view().find(Node)] == [older.node_id]
    with pytest.raises(Forbidden, match="was removed"):
        ca.check_not_removed(Identity(issued.node_id, "worker", CLUSTER.id))


async def test_there_is_no_root_ca_before_a_manager_has_the_state() -> None:
    ca = CertificateAuthority(Store(FixedClock()), FixedClock(), IdGenerator(RNG), run=run_inline)
    ca.check_not_removed(Identity("x", "worker", CLUSTER.id))
    with pytest.raises(Unavailable, match="does not have the cluster's state yet"):
        _ = ca.root
