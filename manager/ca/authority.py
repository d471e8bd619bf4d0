"""The cluster's certificate authority: issues and renews certificates, and refuses removed nodes.

All managers have its data, because this is in the store. But only the leader issues certificates
for other nodes, because it also has to write to the store.
"""

import datetime as dt
import hashlib
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from common.clock import Clock
from common.crypto.tls import Identity, fingerprint
from common.errors import Forbidden, NodeRemoved, Unavailable
from common.ids import IdGenerator
from common.model.cluster import Cluster
from common.model.node import Node, NodeSpec, NodeState, Role
from common.protocol.ca import IssueCertRequest, IssuedCertificate, RenewCertRequest
from common.to_process import run_in_process
from manager.ca import certificates, external, join_tokens, revocation
from manager.ca.external import Post, raise_unavailable
from manager.store.node_version_checks import cluster_supports
from manager.store.store import Store, Tx, View

log = logging.getLogger(__name__)

# Failed joins add to the list of revoked certificates only up to this length. A machine that tries
# to join for ever would otherwise make the cluster object too large for the Raft log.
REVOKED_MAX = 1000

Run = Callable[..., Awaitable[Any]]


class CertificateAuthority:
    """Issues the certificates of one cluster."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        ids: IdGenerator,
        *,
        run: Run = run_in_process,
        post: Post = raise_unavailable,
    ) -> None:
        """`run` runs the signing in a child process.

        `post` sends requests to external authorities.
        """
        self._run = run
        self._post = post
        self._store = store
        self._clock = clock
        self._ids = ids

    @property
    def root(self) -> bytes:
        """Return the current root certificate (PEM).

        Raises Unavailable while this manager is joining.
        """
        return _cluster(self._store.view()).root_ca.certificate.encode()

    def check_not_removed(self, identity: Identity) -> None:
        """Raise Forbidden if the node with this certificate was removed from the cluster."""
        found = self._store.view().find(Cluster)
        if found and identity.node_id in found[0].removed_nodes:
            raise node_removed_error(identity.node_id)

    def check_is_manager(self, identity: Identity) -> None:
        """Raise Forbidden if the node with this certificate is not a manager (any more).

        Only the leader can check other nodes like this. Another manager may not know yet that the
        node was promoted.
        """
        self.check_not_removed(identity)
        if self._store.view().get(Node, identity.node_id) is None:
            raise node_removed_error(identity.node_id)
        self.check_not_demoted(identity)

    def check_not_demoted(self, identity: Identity) -> None:
        """Raise Forbidden if the node is a worker. Only the leader can check this.

        An unknown node is accepted: it is the manager of a cluster that was restored from a backup.
        """
        node = self._store.view().get(Node, identity.node_id)
        if node is not None and node.role is not Role.MANAGER:
            raise Forbidden(
                f"node {node.id} is not a manager any more; its certificate is outdated"
            )

    def has_left_raft(self, identity: Identity) -> bool:
        """Whether the node was removed, or was demoted with the consent of a majority."""
        found = self._store.view().find(Cluster)
        return bool(found) and revocation.has_left_raft(found[0], identity.node_id)

    def is_valid_join_token(self, token: str) -> bool:
        """Whether `token` is valid as far as this manager knows. Only the leader knows for sure."""
        try:
            _role(_cluster(self._store.view()), token)
        except (Forbidden, Unavailable):
            return False
        return True

    async def issue(self, asked: IssueCertRequest) -> IssuedCertificate:
        """Return a certificate for a new node, and add the node to the cluster.

        The join token alone decides about the node's role. Raises Forbidden for a wrong token,
        Unavailable if the root certificate was just replaced, and the errors of
        `sign_node_certificate` and of Store.update.
        """
        cluster = _cluster(self._store.view())
        role = _role(cluster, asked.token)
        identity = Identity(self._ids.new(), role.value, cluster.id)
        issued = await self._sign(cluster, asked.request, identity)
        node = Node(
            id=identity.node_id,
            spec=NodeSpec(role=role, availability=asked.availability),
            role=role,
            certificate_issued_at=self._clock.now().isoformat(),
            certificate_digest=fingerprint(issued.certificate),
        )

        def admit(tx: Tx) -> None:
            now = _cluster(tx)
            # Use the current cluster object, because the token may just have been rotated
            _role(now, asked.token)
            if now.root_ca.certificate != cluster.root_ca.certificate:
                raise Unavailable("the root certificate was replaced meanwhile; try again")
            can_withdraw = asked.secret and cluster_supports(tx, "join_withdrawal")
            tx.put(replace(node, join_digest=_digest(asked.secret)) if can_withdraw else node)

        await self._store.update(admit)
        log.info("node admitted", extra={"admitted": node.id, "role": role.value})
        return issued

    async def renew(
        self, identity: Identity, asked: RenewCertRequest, held: str = "", *, outdated: bool = False
    ) -> IssuedCertificate:
        """Return a new certificate for the node `identity`, with the node's current role.

        `held` is the fingerprint of the certificate that the node has, and `outdated` whether this
        one has expired or is not valid yet. An outdated certificate is accepted only if it is the
        node's latest one, or if the node has not used its latest one yet (see
        `record_certificate_use`): the answer with it may be lost, or the node's disk full.

        Raises Forbidden for other outdated certificates, and for removed nodes. Also raises the
        errors of `sign_node_certificate` and of Store.update.
        """
        view = self._store.view()
        cluster = _cluster(view)
        node = view.get(Node, identity.node_id)
        if node is None or identity.node_id in cluster.removed_nodes:
            raise node_removed_error(identity.node_id)
        if outdated and held not in (node.certificate_digest, node.certificate_before):
            raise Forbidden(
                f"the certificate of node {node.id} has expired, and is not its latest one: make "
                "the node leave the cluster and join it again"
            )
        issued = await self._sign(
            cluster, asked.request, Identity(node.id, node.role.value, cluster.id)
        )

        def note(tx: Tx) -> None:
            if (found := tx.get(Node, node.id)) is None:
                raise node_removed_error(node.id)
            last = fingerprint(issued.certificate)
            tx.put(replace(found, certificate_digest=last, certificate_before=held))

        await self._store.update(note)
        return issued

    async def record_certificate_use(self, identity: Identity, held: str) -> None:
        """Record that the node `identity` uses its valid certificate with the fingerprint `held`.

        The node's other certificates can then not be renewed any more after they have expired.
        Raises the errors of Store.update.
        """

        def note(tx: Tx) -> None:
            if (found := tx.get(Node, identity.node_id)) is not None:
                tx.put(replace(found, certificate_digest=held, certificate_before=""))

        node = self._store.view().get(Node, identity.node_id)
        if node and (node.certificate_digest, node.certificate_before) != (held, ""):
            await self._store.update(note)

    async def renew_own(self, identity: Identity, asked: RenewCertRequest) -> IssuedCertificate:
        """Return a new certificate for this manager itself, after the old one has expired.

        This is needed if the certificates of all managers have expired. In this case, the managers
        refuse each other's connections, so there is no leader that could renew certificates. Raises
        Forbidden if this node is not a manager in the store, and the errors of
        `sign_node_certificate`.
        """
        self.check_is_manager(identity)
        return await self._sign(_cluster(self._store.view()), asked.request, identity)

    async def abort_join(self, identity: Identity) -> None:
        """Remove a node whose join was not completed, and revoke its certificate.

        A node that has had a session, and so has reported its hostname, is kept. So is a member of
        Raft. If many certificates are revoked already, the node stays in `node ls`, too.
        """
        await self._remove_unconnected(identity.node_id)

    async def withdraw_join(self, secret: str) -> None:
        """Do the same as `abort_join` for the node that was admitted with `secret`, if any."""
        digest = _digest(secret)
        for node_id in [
            one.id for one in self._store.view().all(Node) if one.join_digest == digest
        ]:
            await self._remove_unconnected(node_id)

    async def _remove_unconnected(self, node_id: str) -> None:
        now = self._clock.now()

        def forget(tx: Tx) -> None:
            node = tx.get(Node, node_id)
            if node is None or node.description.hostname or node.manager_status is not None:
                return
            cluster = _cluster(tx)
            # The node may be down by now, if its machine took long to restart.
            has_connected = node.status.addr or node.status.state is NodeState.READY
            if not has_connected and len(cluster.removed_nodes) < REVOKED_MAX:
                tx.put(revocation.revoke_removed_node(cluster, node.id, now))
                tx.delete(Node, node.id)

        await self._store.update(forget)

    async def _sign(self, cluster: Cluster, request: str, identity: Identity) -> IssuedCertificate:
        return await sign_node_certificate(
            cluster, request, identity, self._clock.now(), run=self._run, post=self._post
        )


async def sign_node_certificate(
    cluster: Cluster,
    request: str,
    identity: Identity,
    now: dt.datetime,
    *,
    run: Run = run_in_process,
    post: Post = raise_unavailable,
) -> IssuedCertificate:
    """Return a certificate that the root of `cluster` signed. Raises Invalid and Unavailable.

    `run` runs the signing in a child process. `post` sends requests to external authorities.
    """
    config, ca = cluster.spec.ca_config, cluster.root_ca
    elsewhere = external.signing_urls(ca, config.external_cas) if config.external_cas else []
    if elsewhere or not ca.key:
        signed = await external.sign(elsewhere, request, identity, post)
        given = ca.certificate.encode(), signed.encode(), request.encode(), identity
        certificate: bytes = await run(certificates.verify_issued_cert, *given)
    else:
        certificate = await run(
            certificates.sign,
            ca.certificate.encode(),
            ca.key.encode(),
            request.encode(),
            identity,
            now,
            dt.timedelta(microseconds=config.node_cert_expiry / 1000),
        )
    return IssuedCertificate(
        node_id=identity.node_id,
        cluster_id=identity.cluster_id,
        role=identity.role,
        certificate=certificate.decode(),
        roots=ca.trust_bundle,
    )


def _digest(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


def _cluster(view: View) -> Cluster:
    found = view.find(Cluster)
    if not found:
        raise Unavailable(
            "this manager does not have the cluster's state yet; try again in a moment"
        )
    return found[0]


def _role(cluster: Cluster, token: str) -> Role:
    # Always compare both tokens, so that the time taken reveals nothing.
    manager = join_tokens.matches(token, cluster.root_ca.join_token_manager)
    worker = join_tokens.matches(token, cluster.root_ca.join_token_worker)
    if manager:
        return Role.MANAGER
    if worker:
        return Role.WORKER
    raise Forbidden(
        "the join token is not valid for this cluster; "
        "get a new one with: shoal swarm join-token worker"
    )


def node_removed_error(node_id: str) -> NodeRemoved:
    return NodeRemoved(
        f"node {node_id} was removed from the cluster; "
        "run on it: shoal swarm leave --force, then join again"
    )
