"""Who may use the HTTP API, with which role and for which stacks."""

import datetime as dt
import enum

from common.model.base import Model, Object

ALL_STACKS = "*"  # in a list of stacks: every stack, and the objects that belong to none


class AccessRole(enum.Enum):
    """What a client may do. Each role includes the ones before it."""

    DISCOVER = "discover"  # read names, labels, addresses and states
    VIEW = "view"  # also environments, configs and logs
    DEPLOY = "deploy"  # also change, remove and exec, but reach neither a host nor another stack
    ADMIN = "admin"

    def includes(self, other: "AccessRole") -> bool:
        return _RANKS[self] >= _RANKS[other]


_RANKS = {role: rank for rank, role in enumerate(AccessRole)}


class Caller(Model, frozen=True, kw_only=True):
    """The sender of a request.

    `via` says what `name` is: "access" for a certificate of `shoal access`, "certificate" for one
    of the setting tlscacert, "user" for a Unix user, "service" for a service with the label
    shoal.api, and "address" for a client of a loopback port without TLS.
    """

    name: str
    via: str
    role: AccessRole
    stacks: tuple[str, ...]

    @property
    def is_admin(self) -> bool:
        return self.role is AccessRole.ADMIN

    def has_stack(self, stack: str) -> bool:
        """Whether the role holds for `stack`. "" stands for objects outside of stacks."""
        return ALL_STACKS in self.stacks or (stack != "" and stack in self.stacks)


class Access(Object, frozen=True, kw_only=True):
    """The privileges of one client certificate. The cluster does not keep the certificate's key."""

    name: str
    role: AccessRole
    stacks: tuple[str, ...]
    fingerprint: str  # SHA-256 of the certificate, in hex
    expires_at: dt.datetime
    hosts: tuple[str, ...] = ()  # further names by which this client reaches the managers


class AccessRoot(Object, frozen=True, kw_only=True):
    """The CA of client certificates, as PEM. Nodes do not trust it, so no user passes for one."""

    certificate: bytes
    key: bytes

    def __repr__(self) -> str:
        return f"AccessRoot(id={self.id!r})"
