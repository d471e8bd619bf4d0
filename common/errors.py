"""Defines the kinds of errors to which a caller can react.

    ShoalError
    ├── Invalid             400  the request is wrong; the message says how to correct it
    ├── Unauthorized        401  the caller gave a wrong key, token or password
    ├── Forbidden           403  the caller may not do this
    │   └── NodeRemoved     410  the caller's node was removed from the cluster
    ├── NotFound            404  there is no object with this name or id
    ├── Conflict            409  the object's state or another object stands in the way
    │   └── PortTaken            a port of the node is already in use
    ├── NotSupported        501  this release of Shoal does not support the request
    └── Unavailable         503  try again later, or elsewhere
        ├── NotManager           this node is not a manager of a cluster
        ├── Locked               this manager's keys are locked until `swarm unlock`
        ├── NoLeader             no leader is known, usually because too few managers answer
        ├── NotLeader            this manager does not lead; nothing was written
        └── ProposalUncertain    a write was interrupted; it may have happened

Only the package `node` turns errors into HTTP answers. The status codes are here, so that all parts
of Shoal use the same.
"""

import contextlib
import errno
from collections.abc import Callable, Iterator
from typing import ClassVar, ParamSpec, cast

from common.reason_codes import Reason
from common.redaction import redact_credentials

# Numbers of OSErrors that mean that a disk is full, read-only or corrupt.
DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO)
# These, and the errors that mean that no descriptors or memory are left, are no faults of Shoal.
MACHINE_ERRORS = (*DISK_ERRORS, errno.EMFILE, errno.ENFILE, errno.ENOMEM)

P = ParamSpec("P")


class ShoalError(Exception):
    """Base of all errors whose message is meant for a user. It never shows credentials."""

    http_status: ClassVar[int] = 500
    reason = Reason.NONE

    def __init__(self, *args: object, reason: Reason = Reason.NONE) -> None:
        super().__init__(*args)
        if reason:
            self.reason = reason

    def __str__(self) -> str:
        return redact_credentials(super().__str__())


class Invalid(ShoalError):
    """The request is wrong. Repeating it does not help."""

    http_status = 400


class Unauthorized(ShoalError):
    """The caller gave a wrong key, token or password."""

    http_status = 401


class Forbidden(ShoalError):
    """The caller's identity or role does not allow the request."""

    http_status = 403


class NodeRemoved(Forbidden):
    """The caller's node was removed from the cluster. It can only join as a new node."""

    http_status = 410


class NotFound(ShoalError):
    """There is no object with this name or id."""

    http_status = 404


class Hidden(NotFound):
    """The object may exist, but not in the caller's stacks. Clients must not learn which."""


class Conflict(ShoalError):
    """The current state of the object, or another object, prevents the change."""

    http_status = 409


class PortTaken(Conflict):
    """Another container, a service or another process already uses this port of the node.

    The message must contain "address already in use" or "port is already allocated", because
    managers before release 0.5.0 search for these words.
    """

    reason = Reason.PORT_TAKEN


class NotSupported(ShoalError):
    """This release of Shoal does not support the request."""

    http_status = 501


class Unavailable(ShoalError):
    """The request cannot succeed now, for example because the cluster has no leader."""

    http_status = 503


class NotManager(Unavailable):
    """This node is not a manager of a cluster, so it cannot serve cluster requests."""


class Locked(Unavailable):
    """This manager's keys are locked. It can read the cluster's state only after `swarm unlock`."""

    def __init__(
        self,
        message: str = "Swarm is encrypted and needs to be unlocked before it can be used. "
        'Please use "docker swarm unlock" to unlock it.',
    ) -> None:
        super().__init__(message)


class NoLeader(Unavailable):
    """No leader is known, usually because too few managers can be reached."""

    reason = Reason.NO_LEADER

    def __init__(
        self,
        # Docker's message, which clients search for, and then the remedy.
        message: str = "The swarm does not have a leader. It's possible that too few managers are "
        "online. Make sure more than half of the managers are online. If they are, check the "
        "network between them and this manager. What is stored can still be listed on a manager or "
        "over ssh, but not with a certificate of `shoal access`; if the others are permanently "
        "lost, see: shoal swarm init --force-new-cluster --dry-run",
    ) -> None:
        super().__init__(message)


class NotLeader(Unavailable):
    """This manager is not the leader. Nothing was written.

    `leader_address` is HOST:PORT of the leader's cluster listener, or "" if no leader is known.
    """

    reason = Reason.NO_LEADER

    def __init__(self, message: str, leader_address: str = "") -> None:
        super().__init__(message)
        self.leader_address = leader_address


class ProposalUncertain(Unavailable):
    """During a write, this manager lost its leadership, or the time ran out.

    It is not known whether the write was committed.
    """

    reason = Reason.NO_LEADER


@contextlib.contextmanager
def wrap_system_errors() -> Iterator[None]:
    """Within this context, turn `MACHINE_ERRORS` into a ShoalError, so that the user sees them."""
    try:
        yield
    except OSError as error:
        if error.errno not in MACHINE_ERRORS:
            raise
        place = f": {error.filename}" if error.filename is not None else ""
        raise ShoalError(f"on the daemon's machine: {error.strerror}{place}") from error


def error_reason_code(error: BaseException | None) -> Reason:
    """Return the code of `error`, or else that of the error from which it was raised."""
    while error is not None:
        if isinstance(error, ShoalError) and error.reason:
            return error.reason
        error = error.__cause__
    return Reason.OTHER


def describe_error(error: BaseException) -> str:
    """Return a redacted text for `error`, even if the error has no text of its own."""
    if isinstance(system := getattr(error, "os_error", None), OSError):
        return redact_credentials(system.strerror or system)
    unnamed = "no answer in time" if isinstance(error, TimeoutError) else type(error).__name__
    return redact_credentials(error) or unnamed


class Unverified(Conflict):
    """A change is made, but it is not known whether its services work."""


def suppressing_contextmanager(
    function: Callable[P, Iterator[None]],
) -> Callable[P, contextlib.AbstractContextManager[None, bool]]:
    """Like `contextmanager`, for a generator that may swallow an exception.

    Unless `__exit__` returns exactly `bool`, mypy skips the code after a block that returns.
    """
    return cast(
        "Callable[P, contextlib.AbstractContextManager[None, bool]]",
        contextlib.contextmanager(function),
    )
