"""Messages between nodes and managers about certificates and membership.

They are JSON bodies of HTTP requests to a manager's cluster listener. Managers that do not lead
forward the requests to the leader. But they answer /ca/root themselves, and refuse
/raft/read-index.

    GET  /ca/root                                           the root certificate, PEM (*)
    POST /ca/issue    IssueCertRequest -> IssuedCertificate a new node, by join token (*)
    POST /ca/renew    RenewCertRequest -> IssuedCertificate any node of the cluster
    POST /ca/confirm  (empty)                               a node that uses its new certificate
    POST /ca/abandon  (empty)                               a node that could not complete its join
    POST /ca/withdraw WithdrawJoin                          the same, without its certificate (*)
    POST /raft/join   RaftJoin         -> RaftJoined        a manager joins Raft, or has moved
    POST /raft/leave  (empty)                               a manager leaves the cluster
    POST /node/leave  LeaveRequest                          a node leaves the cluster, or shuts down
    POST /node/pause  (empty)                               a node's daemon ends, and may restart
    POST /node/overlay  (empty) -> warnings                 a new node waits for its first probes
    POST /raft/read-index  (empty) -> ReadIndex            a manager wants to read the latest state

(*) The caller needs no certificate.
"""

import msgspec

from common.model.node import Availability
from common.release_versions import FIRST


class IssueCertRequest(msgspec.Struct, frozen=True, kw_only=True):
    token: str
    request: str  # certificate request (PEM); only the key in it is used
    availability: Availability = Availability.ACTIVE
    secret: str = ""  # for `WithdrawJoin`; "": the machine has a release before 0.8.0


class WithdrawJoin(msgspec.Struct, frozen=True, kw_only=True):
    """Says that a machine does not use the answer to its `IssueCertRequest` with this secret."""

    secret: str


class RenewCertRequest(msgspec.Struct, frozen=True, kw_only=True):
    request: str


class IssuedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """The answer with a new certificate. Only the key in it comes from the node's request."""

    node_id: str
    cluster_id: str
    role: str
    certificate: str  # PEM
    roots: str = ""  # PEM; all root certificates that the cluster's nodes trust now


class RaftJoin(msgspec.Struct, frozen=True, kw_only=True):
    """A manager asks to become a member of Raft, or reports its address if it is a member already.

    `address` is HOST:PORT of its cluster listener, which must already accept connections. `raft_id`
    is the manager's id in Raft, or "" if the manager has no Raft log.
    """

    address: str
    raft_id: str = ""
    release: str = FIRST  # release of the manager that sends the request


class LeaveRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Says that a node leaves."""

    for_good: bool = False  # False if the machine only shuts down
    is_stopping: bool = False  # True before its containers stop; sent again as False afterwards


class ReadIndex(msgspec.Struct, frozen=True, kw_only=True):
    """An index in the Raft log.

    A manager that has applied the entry with this index has all writes that were confirmed before
    the request.
    """

    index: int


class RaftJoined(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to RaftJoin: the member's Raft id, and the cluster's unlock key.

    A new member needs the unlock key to encrypt its own keys before it receives any log entry. The
    key is "" if autolock is off. `lock_version` is the version of the cluster object with the key.
    If the request had the Raft id of a member, the answer has only this id.
    """

    raft_id: str
    unlock_key: str = ""
    lock_version: int = 0
