"""Tests the steps of a change of the root CA, and which root certificates are accepted."""

import datetime as dt
import random

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.x509.oid import NameOID
from msgspec.structs import replace

from common.crypto.csr import new_csr
from common.crypto.tls import Credentials, Identity, verify_credentials
from common.errors import Invalid
from common.model.cluster import Cluster, RootCA
from common.model.node import Node
from manager.ca import certificates, root_rotation
from manager.ca.join_tokens import digest
from manager.ca.root_rotation import RootRotation
from node.host.node_description import tls_info
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from tests.support.simulation.loops import Loops

NOW = dt.datetime.now(dt.UTC)
ROOTS = OLD, NEXT, LAST = tuple(certificates.new_root("c" * 25, NOW) for _ in range(3))
CA = RootCA(
    certificate=OLD[0].decode(), key=OLD[1].decode(), join_token_worker="W", join_token_manager="M"
)


class World:
    def __init__(self) -> None:
        self.store = memory_store()
        self.new_leader()

    def new_leader(self) -> None:
        self.loops = Loops(self.store, RootRotation(lambda root: f"token-{digest(root.encode())}"))

    async def put(self, *objects: Cluster | Node) -> None:
        await self.store.update(lambda tx: [tx.put(object) for object in objects])
        await self.loops.settle()

    async def begin(self, root: tuple[bytes, bytes]) -> None:
        cluster = self.store.view().find(Cluster)[0]
        ca = root_rotation.begin(cluster.root_ca, root[0].decode(), root[1].decode())
        await self.put(replace(cluster, root_ca=ca))

    async def say(self, name: str, trusted: str, issuer: tuple[bytes, bytes]) -> None:
        told = tls_info(trusted.encode(), issuer[0])
        node = build.node(name)
        await self.put(replace(node, description=replace(node.description, tls_info=told)))

    @property
    def ca(self) -> RootCA:
        return self.store.view().find(Cluster)[0].root_ca


async def test_each_step_of_a_root_rotation_waits_for_all_nodes() -> None:
    world = World()
    await world.put(replace(build.cluster(), root_ca=CA))
    for name in ("n1", "n2"):
        await world.say(name, CA.trust_bundle, OLD)
    await world.begin(NEXT)
    both = world.ca.trust_bundle
    assert (world.ca.certificate, both) == (CA.certificate, CA.certificate + NEXT[0].decode())
    await world.say("n1", both, OLD)
    assert world.ca.certificate == CA.certificate
    world.new_leader()
    await world.say("n2", both, OLD)
    assert (world.ca.certificate, world.ca.former) == (NEXT[0].decode(), (CA.certificate,))
    assert world.ca.join_token_worker == f"token-{digest(NEXT[0])}"
    await world.say("n1", both, NEXT)
    assert world.ca.former
    await world.store.update(lambda tx: tx.delete(Node, "n2"))
    await world.loops.settle()
    assert not world.ca.is_rotating
    assert world.ca.trust_bundle == NEXT[0].decode()


async def test_a_root_rotation_can_start_before_the_previous_rotation_ends() -> None:
    """A root that has signed no node's certificate is then forgotten.

    Other old roots are trusted until the last rotation is complete.
    """
    world = World()
    await world.put(replace(build.cluster(), root_ca=CA))
    await world.say("n1", CA.trust_bundle, OLD)
    await world.begin(LAST)
    await world.begin(NEXT)
    assert world.ca.trust_bundle == (OLD[0] + NEXT[0]).decode()
    await world.say("n1", world.ca.trust_bundle, OLD)
    await world.begin(LAST)
    assert world.ca.trust_bundle == (NEXT[0] + LAST[0] + OLD[0]).decode()
    await world.say("n1", world.ca.trust_bundle, OLD)
    assert world.ca.former == (NEXT[0].decode(), OLD[0].decode())
    await world.say("n1", world.ca.trust_bundle, LAST)
    assert world.ca.trust_bundle == LAST[0].decode()


class Crowd:
    """Nodes that get new roots, renew certificates, report, join and leave at random times."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.world, self.rng = world, rng
        self.trusted: dict[str, str] = {}
        self.issuers: dict[str, str] = {}
        self.made = 0

    async def join(self) -> None:
        self.made += 1
        name = f"n{self.made}"
        self.hear(name)
        self.renew(name)
        await self.world.put(build.node(name))

    def hear(self, name: str) -> None:
        self.trusted[name] = self.world.ca.trust_bundle

    def renew(self, name: str) -> None:
        self.issuers[name] = self.world.ca.certificate

    async def report(self, name: str) -> None:
        told = tls_info(self.trusted[name].encode(), self.issuers[name].encode())
        node = build.node(name)
        await self.world.put(replace(node, description=replace(node.description, tls_info=told)))

    async def leave(self, name: str) -> None:
        del self.trusted[name], self.issuers[name]
        await self.world.store.update(lambda tx: tx.delete(Node, name))
        await self.world.loops.settle()

    async def step(self) -> None:
        name = self.rng.choice(list(self.trusted))
        match self.rng.choices(range(7), [20, 20, 40, 2, 2, 3, 5])[0]:
            case 0:
                self.hear(name)
            case 1:
                self.renew(name)
            case 2:
                await self.report(name)
            case 3 if len(self.trusted) < 5:
                await self.join()
            case 4 if len(self.trusted) > 2:
                await self.leave(name)
            case 5:
                await self.world.begin(self.rng.choice(ROOTS))
            case 6:
                self.world.new_leader()

    def distrusting_pairs(self) -> list[tuple[str, str]]:
        return [
            (one, other)
            for one, trusted in self.trusted.items()
            for other, issuer in self.issuers.items()
            if issuer not in trusted
        ]


@pytest.mark.parametrize("seed", range(10))
async def test_all_nodes_trust_each_other_during_a_root_rotation(seed: int) -> None:
    world = World()
    await world.put(replace(build.cluster(), root_ca=CA))
    crowd = Crowd(world, random.Random(seed))
    for _ in range(3):
        await crowd.join()
    roots = set[str]()
    for _ in range(400):
        await crowd.step()
        assert not crowd.distrusting_pairs()
        roots.add(world.ca.certificate)
    assert len(roots) > 1
    for _ in range(3):
        for name in crowd.trusted:
            crowd.hear(name)
            crowd.renew(name)
            await crowd.report(name)
    assert not world.ca.is_rotating


def own_root(
    *, ca: bool = True, days: int = 3650, issuer: str = "mine"
) -> tuple[bytes, rsa.RSAPrivateKey]:
    key = rsa.generate_private_key(65537, 2048)
    subject, other = (
        x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, n)]) for n in ("mine", issuer)
    )
    made = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(other)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(NOW - dt.timedelta(days=1))
        .not_valid_after(NOW + dt.timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=ca, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier(b"of another rule"), critical=False)
        .sign(key, hashes.SHA256())
    )
    return made.public_bytes(serialization.Encoding.PEM), key


def pem(key: rsa.RSAPrivateKey) -> bytes:
    form = serialization.PrivateFormat.TraditionalOpenSSL
    return key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())


def test_a_root_ca_given_by_the_user_signs_valid_certificates() -> None:
    given, private = own_root()
    root, key = certificates.load_or_create_root("c", NOW, given, pem(private))
    own_key, request = new_csr()
    identity = Identity("n1", "worker", "c")
    certificate = certificates.sign(root, key, request, identity, NOW)
    found = verify_credentials(Credentials(root=root, certificate=certificate, key=own_key))
    assert found.identity == identity


def test_an_invalid_root_ca_is_refused() -> None:
    good, key = own_root()
    cases = [
        (good, pem(own_root()[1]), "not that of the root"),
        (good + good, pem(key), "contains several"),
        (b"nonsense", pem(key), "cannot be read"),
        (good, b"nonsense", "cannot be read"),
        *(
            (made, pem(own), says)
            for (made, own), says in (
                (own_root(ca=False), "CA:TRUE"),
                (own_root(days=30), "lasts for another year"),
                (own_root(issuer="other"), "cannot be read|not self-signed"),
            )
        ),
    ]
    for certificate, private, says in cases:
        with pytest.raises(Invalid, match=says):
            certificates.load_or_create_root("c", NOW, certificate, private)
