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
    outdated_fingerprint,
    peer_identity,
    require,
    start_of,
)
from common.errors import Forbidden, NotLeader, Unavailable
from common.protocol.dispatcher import Revoked
from manager.manager import Manager
from node.listeners.leader_proxy import LEADER_WAIT_S
from node.membership.credentials import revoked_certificates

# Header of a forwarded request, with the node id and role of the original caller. If the caller's
# certificate has expired or is not valid yet, the header also has the certificate's fingerprint.
IDENTITY = "X-Shoal-Identity"
# Header of a forwarded request, with the fingerprint of the original caller's certificate.
# Release 0.1.0 does not send it.
_CERTIFICATE = "X-Shoal-Certificate"
_STRANGER = Identity("", "", "")


class Who(enum.Enum):
    """The callers that may send a request. Only ANYBODY includes removed nodes."""

    ANYBODY = enum.auto()
    NODE_EVEN_EXPIRED = enum.auto()
    NODE = enum.auto()
    MANAGER_EVEN_DEMOTED = enum.auto()
    MANAGER = enum.auto()

    @property
    def roles(self) -> tuple[str, ...]:
        return ROLES if self in (Who.NODE, Who.NODE_EVEN_EXPIRED) else (MANAGER,)


class Guard:
    """Checks certificates against the store of this node's `manager`, if one runs.

    `revoked` returns the revoked certificates, as the leader has last sent them to this node.
    """

    def __init__(
        self, cluster_id: str, revoked: Callable[[], Revoked], manager: Callable[[], Manager | None]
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

    def role_of(self, connection: ssl.SSLObject) -> str:
        """Return the role of the node at the other end of `connection`, or "" for a stranger."""
        try:
            return self._node_at(connection, Who.NODE).role
        except Forbidden:
            return ""

    def admit(self, request: web.Request, who: Who, *, forwarded_too: bool) -> Identity:
        """Return the caller. Raises Forbidden unless it is among `who`.

        With `forwarded_too`, this is the original caller if a follower has forwarded the request.
        The follower must have passed `check_forwarder`.
        """
        if who is Who.ANYBODY:
            return _STRANGER
        if not forwarded_too or IDENTITY not in request.headers:
            return self._node_at(request.get_extra_info("ssl_object"), who)
        node_id, role, *_ = f"{request.headers[IDENTITY]} ".split(" ")
        identity = require(Identity(node_id, role, self._cluster_id), self._cluster_id, *who.roles)
        self.running_manager().authority.check(identity)
        return identity

    async def check_forwarder(self, request: web.Request) -> None:
        """Raise Forbidden unless the caller is a manager now, whatever its certificate says.

        Only the leader knows the current managers for sure. Any other manager raises NotLeader, and
        the caller has to ask the leader itself.
        """
        caller = self.admit(request, Who.MANAGER, forwarded_too=False)
        manager = self.running_manager()
        if not manager.is_leader:
            await manager.wait_leader(LEADER_WAIT_S)
        if not manager.is_leader:
            raise NotLeader("this manager does not lead; ask the one that does")
        manager.authority.check_manager(caller)

    def _node_at(self, connection: ssl.SSLObject | None, who: Who) -> Identity:
        identity = require(peer_identity(connection), self._cluster_id, *who.roles)
        assert connection is not None
        if who is not Who.NODE_EVEN_EXPIRED and outdated_fingerprint(connection):
            raise Forbidden(
                f"the certificate of node {identity.node_id} has expired, or is not valid yet: "
                "it gets a new one by itself if the machines' clocks are right"
            )
        self.check_revoked(identity, start_of(connection), as_manager=who is Who.MANAGER)
        return identity

    def check_revoked(self, identity: Identity, start: float, *, as_manager: bool) -> None:
        """Raise Forbidden if the node was removed or, with `as_manager`, demoted.

        A follower does not take demotions from its store: if it had missed the next promotion, it
        would refuse the very leader from which it has to learn that.
        """
        manager = self.manager()
        if manager is not None:
            manager.authority.check(identity)
        if manager is not None and manager.is_leader:
            if as_manager:
                manager.authority.check_not_demoted(identity)
        else:
            revoked_certificates.check(self._revoked(), identity, start, as_manager=as_manager)


def naming(caller: Identity, request: web.Request) -> dict[str, str]:
    """Return the headers with which a follower forwards `request` in the name of `caller`."""
    if caller is _STRANGER:
        return {}
    identity = f"{caller.node_id} {caller.role} {_outdated(request)}".strip()
    return {IDENTITY: identity, _CERTIFICATE: fingerprint(request)}


def _outdated(request: web.Request) -> str:
    connection = request.transport and request.transport.get_extra_info("ssl_object")
    return outdated_fingerprint(connection) if connection else ""


def fingerprint(request: web.Request) -> str:
    """Return the fingerprint of the certificate at the other end of the connection, or ""."""
    connection = request.transport and request.transport.get_extra_info("ssl_object")
    der = connection.getpeercert(binary_form=True) if connection else None
    return hashlib.sha256(der).hexdigest() if der else ""


def held(request: web.Request) -> str:
    """Return the fingerprint of the original caller's certificate, or "" if it is unknown."""
    is_forwarded = IDENTITY in request.headers
    return request.headers.get(_CERTIFICATE, "") if is_forwarded else fingerprint(request)


def outdated_caller(request: web.Request) -> str:
    """Return the fingerprint of the original caller's certificate if it has expired, or else "".

    A certificate that is not valid yet counts as expired.
    """
    told = request.headers.get(IDENTITY)
    return _outdated(request) if told is None else told.partition(" ")[2].partition(" ")[2]
