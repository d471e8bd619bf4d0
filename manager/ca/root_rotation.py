"""Replaces the root certificate of the cluster without interrupting connections between nodes.

  1. All nodes learn to trust the new root certificate, too. The old one still signs.
  2. The new one signs. The join tokens change, and all nodes renew their certificates.
  3. All nodes have certificates from the new root, so they stop trusting the old one.

When a node opens a session, it reports which roots it trusts and which one signed its certificate.
This is stored, so each leader knows the progress. Each step waits for all nodes, even if they are
down, because a node that missed a step would be locked out.

A user can start another replacement before the first one is complete. If the first new root has
signed nothing yet, it is dropped. Otherwise, it is replaced like an old root.
"""

import base64
import datetime as dt
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from common.crypto.der import subject_and_key
from common.model.cluster import Cluster, RootCA
from common.model.node import Node, Role
from common.protocol.dispatcher import TrustUpdate
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds

# Number of certificates that all workers together renew in one second. For each of them, the leader
# starts a process that runs for some tenths of a second.
RENEWALS_PER_S = 3.0


def begin(ca: RootCA, certificate: str, key: str) -> RootCA:
    """Return `ca` with `certificate` as the next root certificate."""
    return replace(ca, next_certificate=certificate, next_key=key)


def build_trust_update(view: View, node: Node) -> TrustUpdate | None:
    """Return the root certificates that `node` should trust, and when to renew its certificate.

    Managers renew at once, because new nodes can only join through a manager with a new
    certificate. Return None if this manager does not have the cluster's state yet.
    """
    for cluster in view.find(Cluster):
        wait_s = 0.0 if node.role is Role.MANAGER else view.count(Node) / RENEWALS_PER_S
        return TrustUpdate(roots=cluster.root_ca.trust_bundle, renew_within_s=wait_s)
    return None


def issuer_subject_and_key(certificate: str) -> tuple[str, str]:
    """Return the subject and key of a root certificate.

    They have the form in which nodes report the issuer of their certificate.
    """
    subject, key = subject_and_key(certificate.encode())
    return base64.b64encode(subject).decode(), base64.b64encode(key).decode()


def has_completed_step(ca: RootCA, signer: tuple[str, str], node: Node) -> bool:
    """Whether `node` has completed the current step of the replacement.

    `signer` is the result of `issuer_subject_and_key` for the current root certificate.
    """
    told = node.description.tls_info
    if ca.next_certificate:
        return ca.next_certificate in told.trust_root
    return (told.cert_issuer_subject, told.cert_issuer_public_key) == signer


class RootRotation:
    """Loop of the leader that replaces root certificates.

    `new_token` creates a join token for a root certificate.
    """

    kinds: Kinds = frozenset({Cluster, Node})

    def __init__(self, new_token: Callable[[str], str]) -> None:
        self._new_token = new_token
        self._ca: RootCA | None = None  # None if the root is not being replaced
        self._signer = "", ""
        self._behind: dict[str, None] = {}  # ids of nodes that have not completed the current step
        self._changed = False  # True: all nodes have to be checked again

    def load_state(self, view: View) -> Iterable[None]:
        self._check_all(view)
        return ()

    def _check_all(self, view: View) -> None:
        cluster = next(iter(view.find(Cluster)), None)
        self._ca = cluster.root_ca if cluster and cluster.root_ca.is_rotating else None
        self._behind, self._changed = {}, False
        if self._ca is not None:
            self._signer = issuer_subject_and_key(self._ca.certificate)
            for node in view.find(Node):
                self._check(self._ca, node)

    def _check(self, ca: RootCA, node: Node) -> None:
        if has_completed_step(ca, self._signer, node):
            self._behind.pop(node.id, None)
        else:
            self._behind[node.id] = None

    def on_event(self, event: Event) -> None:
        match event.object:
            case Cluster():
                self._changed = True
            case Node() as node if self._ca is not None:
                if event.action == "remove":
                    self._behind.pop(node.id, None)
                else:
                    self._check(self._ca, node)

    @property
    def is_dirty(self) -> bool:
        return self._changed or (self._ca is not None and not self._behind)

    @property
    def wake_at(self) -> dt.datetime | None:
        return None

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        self._check_all(tx)
        for cluster in tx.find(Cluster):
            if self._ca is not None and not self._behind:
                tx.put(replace(cluster, root_ca=self._next_step(self._ca)))
                self._check_all(tx)

    def _next_step(self, ca: RootCA) -> RootCA:
        if not ca.next_certificate:
            return replace(ca, former=())
        former = (root for root in (ca.certificate, *ca.former) if root != ca.next_certificate)
        return replace(
            ca,
            certificate=ca.next_certificate,
            key=ca.next_key,
            next_certificate="",
            next_key="",
            former=tuple(former),
            join_token_worker=self._new_token(ca.next_certificate),
            join_token_manager=self._new_token(ca.next_certificate),
        )
