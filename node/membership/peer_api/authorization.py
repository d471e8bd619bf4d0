"""Finds out who has sent a request to the cluster's port, and whether they may.

Callers without a certificate can only send the requests that joining needs. A follower forwards
some requests to the leader, and adds the caller's identity. The leader accepts such an identity
from managers only.
"""

import enum
import hashlib
import ssl
from collections.abc import Callable

from aiohttp import web

from common.crypto.tls import (
    MANAGER,
    ROLES,
    Identity,
    fingerprint_if_expired,
    peer_identity,
    peer_not_before,
    require_role,
)
from common.errors import Forbidden, NotLeader, Unavailable
from common.protocol.dispatcher import RevokedNodes
from manager.manager import Manager
from node.listeners.leader_proxy import LEADER_WAIT_S
from node.membership.credentials import revoked_certificates

# Header of a forwarded request, with the node id and role of the original caller. If the caller's
# certificate has expired or is not valid yet, the header also has the certificate's fingerprint.
IDENTITY = "X-Shoal-Identity"
# Header of a forwarded request, with the fingerprint of the original caller's certificate.
_CERTIFICATE = "X-Shoal-Certificate"
_UNAUTHENTICATED = Identity("", "", "")


class AllowedCallers(enum.Enum):
    """The callers that may send a request. Only ANYBODY includes removed nodes."""

    ANYBODY = enum.auto()
    NODE_EVEN_EXPIRED = enum.auto()
    NODE = enum.auto()
    MANAGER_EVEN_DEMOTED = enum.auto()
    MANAGER = enum.auto()

    @property
    def roles(self) -> tuple[str, ...]:
        return (
            ROLES if self in (AllowedCallers.NODE, AllowedCallers.NODE_EVEN_EXPIRED) else (MANAGER,)
        )


class CallerAuthorizer:
    """Checks certificates against the store of this node's `manager`, if one runs.

    `revoked` returns the revoked certificates, as the leader has last sent them to this node.
    """

    def __init__(
        self,
        cluster_id: str,
        revoked: Callable[[], RevokedNodes],
        manager: Callable[[], Manager | None],
    ) -> None:
        self._cluster_id = cluster_id
        self._revoked = revoked
        self.manager = manager

    def running_manager(self) -> Manager:
        if (manager := self.manager()) is None:
            raise Unavailable(
                "this manager is still joining the cluster, or waits for space on its disk; try "
                "again in a moment"
            )
        return manager

    def peer_role(self, connection: ssl.SSLObject) -> str:
        """Return the role of the node at the other end of `connection`, or "" for a stranger."""
        try:
            return self._node_at(connection, AllowedCallers.NODE).role
        except Forbidden:
            return ""

    def authorize(
        self, request: web.Request, who: AllowedCallers, *, forwarded_too: bool
    ) -> Identity:
        """Return the caller. Raises Forbidden unless it is among `who`.

        With `forwarded_too`, this is the original caller if a follower has forwarded the request.
        The follower must have passed `check_forwarder`.
        """
        if who is AllowedCallers.ANYBODY:
            return _UNAUTHENTICATED
        if not forwarded_too or IDENTITY not in request.headers:
            return self._node_at(request.get_extra_info("ssl_object"), who)
        node_id, role, *_ = f"{request.headers[IDENTITY]} ".split(" ")
        identity = require_role(
            Identity(node_id, role, self._cluster_id), self._cluster_id, *who.roles
        )
        self.running_manager().authority.check_not_removed(identity)
        return identity

    async def check_forwarder(self, request: web.Request) -> None:
        """Raise Forbidden unless the caller is a manager now, whatever its certificate says.

        Only the leader knows the current managers for sure. Any other manager raises NotLeader, and
        the caller has to ask the leader itself.
        """
        caller = self.authorize(request, AllowedCallers.MANAGER, forwarded_too=False)
        manager = self.running_manager()
        if not manager.is_leader:
            await manager.wait_leader(LEADER_WAIT_S)
        if not manager.is_leader:
            raise NotLeader("this manager does not lead; ask the one that does")
        manager.authority.check_is_manager(caller)

    def _node_at(self, connection: ssl.SSLObject | None, who: AllowedCallers) -> Identity:
        identity = require_role(peer_identity(connection), self._cluster_id, *who.roles)
        assert connection is not None
        if who is not AllowedCallers.NODE_EVEN_EXPIRED and fingerprint_if_expired(connection):
            raise Forbidden(
                f"the certificate of node {identity.node_id} has expired, or is not valid yet: "
                "it gets a new one by itself if the machines' clocks are right"
            )
        self.check_not_revoked(
            identity, peer_not_before(connection), as_manager=who is AllowedCallers.MANAGER
        )
        return identity

    def check_not_revoked(self, identity: Identity, start: float, *, as_manager: bool) -> None:
        """Raise Forbidden if the node was removed or, with `as_manager`, demoted.

        A follower does not take demotions from its store: if it had missed the next promotion, it
        would refuse the very leader from which it has to learn that.
        """
        manager = self.manager()
        if manager is not None:
            manager.authority.check_not_removed(identity)
        if manager is not None and manager.is_leader:
            if as_manager:
                manager.authority.check_not_demoted(identity)
        else:
            revoked_certificates.check_not_revoked(
                self._revoked(), identity, start, as_manager=as_manager
            )


def forwarding_headers(caller: Identity, request: web.Request) -> dict[str, str]:
    """Return the headers with which a follower forwards `request` in the name of `caller`."""
    if caller is _UNAUTHENTICATED:
        return {}
    identity = f"{caller.node_id} {caller.role} {_outdated(request)}".strip()
    return {IDENTITY: identity, _CERTIFICATE: peer_fingerprint(request)}


def _outdated(request: web.Request) -> str:
    connection = request.transport and request.transport.get_extra_info("ssl_object")
    return fingerprint_if_expired(connection) if connection else ""


def peer_fingerprint(request: web.Request) -> str:
    """Return the fingerprint of the certificate at the other end of the connection, or ""."""
    connection = request.transport and request.transport.get_extra_info("ssl_object")
    der = connection.getpeercert(binary_form=True) if connection else None
    return hashlib.sha256(der).hexdigest() if der else ""


def caller_fingerprint(request: web.Request) -> str:
    """Return the fingerprint of the original caller's certificate, or "" if it is unknown."""
    is_forwarded = IDENTITY in request.headers
    return request.headers.get(_CERTIFICATE, "") if is_forwarded else peer_fingerprint(request)


def expired_caller_fingerprint(request: web.Request) -> str:
    """Return the fingerprint of the original caller's certificate if it has expired, or else "".

    A certificate that is not valid yet counts as expired.
    """
    told = request.headers.get(IDENTITY)
    return _outdated(request) if told is None else told.partition(" ")[2].partition(" ")[2]
