"""Refuses the certificates of removed nodes and former managers, at both ends of a connection.

The node has this list from its last session, so the list can be outdated. Meanwhile, a former
manager may have been promoted again, or may have continued the cluster alone. Therefore a manager's
certificate that is newer than the list is accepted. Only the cluster's authority can issue one.
"""

import ssl
from collections.abc import Callable

from msgspec.structs import replace

from common.crypto import tls
from common.crypto.tls import MANAGER, Identity
from common.errors import Forbidden
from common.protocol.dispatcher import RevokedNodes, SessionUpdate, Welcome


def apply_revocations(
    known: RevokedNodes, update: SessionUpdate | Welcome, own_id: str
) -> RevokedNodes:
    """Return the list that the node `own_id` uses after `update` from the leader."""
    told = update.revoked or known
    return replace(
        told,
        removed=tuple(id for id in told.removed if id != own_id),
        demoted=tuple(id for id in told.demoted if id != own_id),
    )


def check_not_revoked(
    revoked: RevokedNodes, identity: Identity, start: float, *, as_manager: bool
) -> None:
    """Raise Forbidden if the certificate of `identity` is revoked.

    `start` is its `tls.peer_not_before`. `as_manager`: the node wants to do what only managers may.
    """
    if identity.role == MANAGER and start > revoked.newest_start:
        return
    if identity.node_id in revoked.removed:
        # Not NodeRemoved: a node that gets this error deletes its tasks, and the list may be old.
        raise Forbidden(f"node {identity.node_id} was removed from the cluster")
    if as_manager and identity.node_id in revoked.demoted:
        raise Forbidden(f"node {identity.node_id} is not a manager any more")


def reject_revoked_servers(context: ssl.SSLContext, revoked: Callable[[], RevokedNodes]) -> None:
    """Let the handshakes of a client's `context` fail if the server's certificate is revoked."""

    class Checked(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            if (identity := tls.peer_identity(self)) is None:
                return  # an external authority
            as_manager = self.server_hostname == MANAGER
            try:
                check_not_revoked(
                    revoked(), identity, tls.peer_not_before(self), as_manager=as_manager
                )
            except Forbidden as error:
                refusal = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, str(error))
                refusal.verify_code, refusal.verify_message = tls.REVOKED, str(error)
                raise refusal from error

    context.sslobject_class = Checked
