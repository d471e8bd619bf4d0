"""Replaces the cluster's root certificate while all nodes continue to work.

Certificates are real, and everything runs on loopback.
"""

import contextlib
import datetime as dt
import functools
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

import pytest
from aiohttp import web
from msgspec.structs import replace

from common.crypto import tls
from common.crypto.csr import new_csr
from common.errors import ShoalError
from common.model.cluster import CAConfig, Cluster, ClusterSpec, ExternalCA, RaftConfig, RootCA
from common.model.node import Node
from manager.ca import certificates, root_rotation
from manager.raft.node import RaftNode
from manager.store.store import Tx
from node.membership.credentials.identity import IdentityFiles
from tests.integration.cluster.manager_group import form_cluster
from tests.support.formation import Machine, machines, until


def authority(machine: Machine) -> RootCA:
    return machine.store.view().find(Cluster)[0].root_ca


async def rotate(machine: Machine) -> str:
    """Start the change of the root certificate, and return the new one."""
    made = certificates.new_root(machine.store.view().find(Cluster)[0].id, dt.datetime.now(dt.UTC))
    root, key = (part.decode() for part in made)

    def begin(tx: object) -> None:
        cluster = tx.find(Cluster)[0]  # type: ignore[attr-defined]
        tx.put(replace(cluster, root_ca=root_rotation.begin(cluster.root_ca, root, key)))  # type: ignore[attr-defined]

    await machine.store.update(begin)
    return root


def trusts(machine: Machine) -> list[bytes]:
    member = machine.swarm.member
    assert member is not None
    return tls.split_ca_bundle(member.trust.root)


async def settled(made: Iterable[Machine], leader: Machine, root: str) -> None:
    await until(
        "all trust the new root alone",
        lambda: (
            not authority(leader).is_rotating
            and all(trusts(machine) == [root.encode()] for machine in made)
        ),
    )


async def test_all_nodes_get_certificates_of_a_new_root_ca(tmp_path: Path) -> None:
    """New nodes can join during the change. A second change begins in the middle of the first."""
    async with machines(tmp_path, 4) as made:
        await form_cluster(made[:3])
        before = authority(made[0])
        first = await rotate(made[0])
        await until("the first new root signs", lambda: authority(made[0]).certificate == first)
        second = await rotate(made[0])
        await settled(made[:3], made[0], second)
        now = authority(made[0])
        assert not {before.join_token_worker, before.join_token_manager} & {
            now.join_token_worker,
            now.join_token_manager,
        }
        with pytest.raises(ShoalError, match="join token is not valid"):
            await made[3].join(before.join_token_worker, made[0])
        await made[3].join(now.join_token_worker, made[1])
        assert trusts(made[3]) == [second.encode()]
        for machine in made:
            await machine.swarm.close()
        for machine in made:
            await machine.restart()
        await until("somebody leads", lambda: any(machine.leads for machine in made[:3]))


@pytest.mark.release_check
async def test_the_next_leader_continues_the_change_of_the_root_ca(tmp_path: Path) -> None:
    """Nodes that were away during the change can return."""
    async with machines(tmp_path, 4) as made:
        await form_cluster(made[:3])
        await made[3].join(authority(made[0]).join_token_worker, made[0])
        await made[3].crash()
        root = await rotate(made[0])
        await until("managers trust both", lambda: all(len(trusts(m)) == 2 for m in made[:3]))
        await made[0].crash()
        await until("another leads", lambda: any(machine.leads for machine in made[1:3]))
        leader = next(machine for machine in made[1:3] if machine.leads)
        assert authority(leader).certificate != root
        await made[3].restart()
        await made[0].restart()
        await settled(made, leader, root)
        assert len(leader.store.view().find(Node)) == 4


async def test_certificates_of_the_old_root_ca_are_refused(tmp_path: Path) -> None:
    async with machines(tmp_path, 1) as made:
        await made[0].init()
        member = made[0].swarm.member
        assert member is not None
        old = member.trust.credentials
        root = await rotate(made[0])
        await settled(made, made[0], root)
        stolen = tls.client_context(root.encode(), old)
        client = type(member.trust.client)(stolen)
        try:
            with pytest.raises(ShoalError, match=r"handshake|broke|certificate"):
                await client.call(made[0].address, "GET", "/ping")
        finally:
            await client.close()


async def test_an_external_ca_can_sign_for_a_new_root_ca(tmp_path: Path) -> None:
    """Nodes that trust only the old root CA still connect."""
    async with machines(tmp_path, 2) as made:
        await form_cluster(made)
        cluster = made[0].store.view().find(Cluster)[0]
        root, key = certificates.new_root(cluster.id, dt.datetime.now(dt.UTC))
        old = cluster.root_ca.certificate.encode()
        async with signing(cluster.id, root, key, old) as url:
            authorities = (ExternalCA(url=url, ca_cert=root.decode()),)
            config = replace(cluster.spec.ca_config, external_cas=authorities)
            ca = root_rotation.begin(cluster.root_ca, root.decode(), "")
            changed = replace(cluster, spec=replace(cluster.spec, ca_config=config), root_ca=ca)
            await made[0].store.update(lambda tx: tx.put(changed))
            await settled(made, made[0], root.decode())
        assert authority(made[0]).key == ""


async def test_a_new_cluster_can_use_the_root_ca_of_the_user(tmp_path: Path) -> None:
    """The managers sign certificates with the key of this CA.

    They use the Raft settings of the spec.
    """
    root, key = (part.decode() for part in certificates.new_root("ours", dt.datetime.now(dt.UTC)))
    config = CAConfig(signing_ca_cert=root, signing_ca_key=key)
    async with machines(tmp_path, 2) as made:
        await made[0].init(spec=ClusterSpec(ca_config=config, raft=RaftConfig(snapshot_interval=9)))
        assert made[0].store.view().find(Cluster)[0].spec.ca_config == CAConfig()
        await made[1].join(authority(made[0]).join_token_manager, made[0])
        assert trusts(made[1]) == [root.encode()]
        for machine in made:
            member = machine.swarm.member
            assert member is not None
            assert member.manager is not None
            driver = member.manager.raft
            await until("the settings are in force", functools.partial(_snapshots_each, driver, 9))


def _snapshots_each(driver: RaftNode, entries: int) -> bool:
    return driver.raft.config.snapshot_entries == entries


async def test_a_new_cluster_can_use_an_external_ca(tmp_path: Path) -> None:
    """No manager ever has the root's key."""
    root, key = certificates.new_root("ours", dt.datetime.now(dt.UTC))

    def asking(url: str) -> ClusterSpec:
        authorities = (ExternalCA(url=url, ca_cert=root.decode()),)
        return ClusterSpec(ca_config=CAConfig(external_cas=authorities))

    async with machines(tmp_path, 2) as made:
        with pytest.raises(ShoalError, match="no external authority signed"):
            await made[0].init(spec=asking("https://127.0.0.1:1/sign"))
        async with signing("ours", root, key, root) as url:
            await made[0].init(spec=asking(url))
            assert authority(made[0]).key == ""
            await made[1].join(authority(made[0]).join_token_worker, made[0])
            assert trusts(made[1]) == [root]


@contextlib.asynccontextmanager
async def signing(cluster_id: str, root: bytes, root_key: bytes, old: bytes) -> AsyncIterator[str]:
    """Run a CA that speaks CFSSL's protocol, and return its URL.

    The managers that call it still have certificates of the root `old`.
    """

    def sign(request: bytes, identity: tls.Identity) -> bytes:
        return certificates.sign(root, root_key, request, identity, dt.datetime.now(dt.UTC))

    async def answer(request: web.Request) -> web.Response:
        asked = await request.json()
        subject = asked["subject"]
        names = subject["names"][0]
        identity = tls.Identity(subject["CN"], names["OU"], names["O"])
        certificate = sign(asked["certificate_request"].encode(), identity).decode()
        return web.json_response({"success": True, "result": {"certificate": certificate}})

    key, request = new_csr()
    own = sign(request, tls.Identity("localhost", tls.MANAGER, cluster_id))
    context = tls.server_context(tls.Credentials(root=root + old, certificate=own, key=key))
    app = web.Application()
    app.router.add_post("/sign", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context)
    await site.start()
    try:
        yield f"https://localhost:{runner.addresses[0][1]}/sign"
    finally:
        await runner.cleanup()


def expired(of: tls.Identity, ca: RootCA) -> tls.Credentials:
    """Return credentials for `of`, with a certificate that expired long ago."""
    key, request = new_csr()
    long_ago = dt.datetime.now(dt.UTC) - dt.timedelta(days=200)
    old = certificates.sign(ca.certificate.encode(), ca.key.encode(), request, of, long_ago)
    return tls.Credentials(root=ca.trust_bundle.encode(), certificate=old, key=key)


async def expire(machine: Machine, leader: Machine) -> None:
    """Stop `machine`, and replace its certificate by one that expired long ago."""
    member = machine.swarm.member
    assert member is not None
    identity = member.trust.certificate.identity
    credentials = expired(identity, authority(leader))

    def note(tx: Tx) -> None:
        node = tx.get(Node, identity.node_id)
        assert node is not None
        digest = tls.fingerprint(credentials.certificate.decode())
        tx.put(replace(node, certificate_digest=digest))

    # a worker can renew an expired certificate only if the store has its digest
    if identity.role == tls.WORKER:
        await leader.store.update(note)
    await machine.swarm.close()
    files = IdentityFiles(machine.directory)
    files.load()
    files.save_credentials(credentials, sealed=identity.role == tls.MANAGER)


async def test_a_running_manager_renews_its_expired_certificate(tmp_path: Path) -> None:
    """A certificate can expire while the machine is suspended."""
    async with machines(tmp_path, 1) as (machine,):
        await machine.init()
        member = machine.swarm.member
        assert member is not None
        trust = member.trust
        old = expired(trust.certificate.identity, authority(machine))
        await trust._adopt(old, tls.verify_credentials(old, timeless=True))
        await trust.renew_certificate()
        assert tls.verify_credentials(trust.credentials).identity == trust.certificate.identity


async def test_nodes_return_after_their_certificates_have_expired(tmp_path: Path) -> None:
    """Nodes return to the cluster even if their certificates expired while they were off.

    Managers have the CA's key on disk, and sign their new certificate themselves.

    Workers request a new certificate from a manager with their expired one.
    """
    async with machines(tmp_path, 3) as made:
        await form_cluster(made[:2])
        await made[2].join(authority(made[0]).join_token_worker, made[0])
        for machine in (made[2], made[1], made[0]):
            await expire(machine, made[0])
        for machine in made[:2]:
            await machine.restart()
            assert machine.swarm.error == ""
        await until("one leads", lambda: any(machine.leads for machine in made))
        await made[2].restart()
        member = made[2].swarm.member
        assert member is not None
        await until("the worker is welcome", member.welcomed.is_set)


async def test_a_removed_node_with_an_expired_certificate_gets_no_session(tmp_path: Path) -> None:
    """The managers no longer remember its removal."""
    async with machines(tmp_path, 2) as (manager, worker):
        await manager.init()
        await worker.join(authority(manager).join_token_worker, manager)
        node = worker.swarm.node_id
        await expire(worker, manager)
        await manager.store.update(lambda tx: tx.delete(Node, node))
        await worker.restart()
        await until("it says so", lambda: worker.swarm.state == "error")
        assert f"{node} was removed from the cluster" in worker.swarm.error


async def test_a_manager_gives_its_own_certificate_the_clusters_lifetime(tmp_path: Path) -> None:
    async with machines(tmp_path, 1) as (machine,):
        await machine.init(spec=ClusterSpec(ca_config=CAConfig(node_cert_expiry=86400 * 10**9)))
        await expire(machine, machine)
        await machine.restart()
        assert machine.swarm.member is not None
        made = machine.swarm.member.trust.certificate
        assert made.not_after - made.not_before == dt.timedelta(days=1) + certificates.BACK_DATE
