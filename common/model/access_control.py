"""Who may use the HTTP API, with which role and for which stacks."""

import datetime as dt
import enum
import hashlib
import re
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from common.errors import Forbidden
from common.model.base import Model, Object
from common.model.image import RegistryAuth
from common.reason_codes import Reason

ROOT_ID = "root"  # of the only `AccessRoot`
ROOT_NAME = "Shoal access"  # common name of its certificate
ALL_STACKS = "*"  # in a list of stacks: every stack, and the objects that belong to none
# A pattern such as pr-* ends with a dash, so that it cannot mean "production". Neither part has an
# underscore: the objects of a stack are named STACK_NAME, so pr-1_db would take names from pr-1.
_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]{0,60}-\*")
_WILDCARD = re.compile(r"[A-Za-z0-9-]*[A-Za-z0-9]")
PATTERN_ADVICE = "a pattern has letters, digits and dashes, and ends with -*, as in pr-*"


def is_stack_pattern(entry: str) -> bool:
    """Whether an entry in a list of stacks is a pattern such as pr-*."""
    return entry.endswith("*") and _PATTERN.fullmatch(entry) is not None


def matches_stack(entry: str, stack: str) -> bool:
    """Whether the name or pattern `entry` means the stack with the name `stack`."""
    if not is_stack_pattern(entry):
        return entry == stack
    prefix = entry.removesuffix("*")
    return stack.startswith(prefix) and _WILDCARD.fullmatch(stack, len(prefix)) is not None


def includes_stacks(entry: str, other: str) -> bool:
    """Whether the name or pattern `entry` means all stacks that `other` means."""
    if is_stack_pattern(other):
        return is_stack_pattern(entry) and other.startswith(entry.removesuffix("*"))
    return matches_stack(entry, other)


def covers_stacks(entries: Collection[str], others: Iterable[str]) -> bool:
    """Whether the list `entries` means all stacks that the list `others` means."""
    return ALL_STACKS in entries or all(
        any(includes_stacks(entry, other) for entry in entries) for other in others
    )


def common_stacks(first: Collection[str], second: Collection[str]) -> tuple[str, ...]:
    """Return a list of the stacks that both lists mean."""
    entries = [entry for entry in first if covers_stacks(second, [entry])]
    entries += [entry for entry in second if covers_stacks(first, [entry])]
    return tuple(dict.fromkeys(entries))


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
    env_from: tuple[str, ...] = ()  # see `Access`
    proven_images: tuple[str, ...] = ()  # see `ImageAccessUnverified`
    task: str = ""  # for a service: the id of the task that sends

    @property
    def is_admin(self) -> bool:
        return self.role is AccessRole.ADMIN

    def can_access_stack(self, stack: str) -> bool:
        """Whether the role holds for `stack`. "" stands for objects outside of stacks."""
        return ALL_STACKS in self.stacks or self.entry_for(stack) != ""

    def can_access_all(self, entries: Iterable[str]) -> bool:
        """Whether the role holds for all stacks that the list of another role means."""
        return covers_stacks(self.stacks, entries)

    def can_copy_variables(self, stack: str) -> bool:
        """Whether `env_from` has `stack`."""
        return any(entry == ALL_STACKS or matches_stack(entry, stack) for entry in self.env_from)

    def entry_for(self, stack: str) -> str:
        """Return the name, or else the first pattern, by which the role names `stack`; or ""."""
        if stack in self.stacks and not is_stack_pattern(stack):
            return stack
        return next((entry for entry in self.stacks if matches_stack(entry, stack)), "")

    @property
    def example_stack(self) -> str:
        """Return one of the role's stacks, for the advice in an error."""
        return self.stacks[0].replace("-*", "-NAME")

    @property
    def audit_name(self) -> str:
        """Return the name for records. Whoever may deploy could call a service "root"."""
        return f"service:{self.name}" if self.via == "service" else self.name

    @property
    def tenant_key(self) -> str:
        """Return a name that is equal for all callers with the same stacks."""
        return hashlib.sha256(",".join(sorted(self.stacks)).encode()).hexdigest()[:16]

    @property
    def permission_summary(self) -> str:
        """Say what this caller may do, such as "ci may only view stack shop"."""
        which = f"stack{'s' if len(self.stacks) > 1 else ''} {', '.join(self.stacks)}"
        which = "all stacks" if ALL_STACKS in self.stacks else which
        return f"{self.name} may only {self.role.value} {which}"

    def missing_role_error(self, role: AccessRole) -> Forbidden:
        return Forbidden(f"{self.permission_summary}; this needs the role {role.value}")


class ImageWithAuth(NamedTuple):
    image: str
    auth: RegistryAuth | None


class ImageAccessUnverified(Forbidden):
    """Nodes may have these images from another stack's credentials.

    The change is possible once their registries have accepted the caller's own credentials.
    """

    def __init__(self, caller: Caller, claims: Sequence[ImageWithAuth]) -> None:
        super().__init__(
            f"{caller.name} may use image {claims[0].image} only if its registry allows that; log "
            "in, and add --with-registry-auth",
            reason=Reason.LOGIN_REQUIRED,
        )
        self.caller = caller
        self.claims = claims


class AccessCreate(Model, frozen=True, kw_only=True):
    """The body of `POST /shoal/access`. Without stacks, discover and view hold for all."""

    name: str
    role: AccessRole
    stacks: tuple[str, ...] = ()
    env_from: tuple[str, ...] = ()
    days: float = 365
    hosts: tuple[str, ...] = ()


class Access(Object, frozen=True, kw_only=True):
    """The privileges of one client certificate. The cluster does not keep the certificate's key."""

    name: str
    role: AccessRole
    stacks: tuple[str, ...]
    fingerprint: str  # SHA-256 of the certificate, in hex
    expires_at: dt.datetime
    hosts: tuple[str, ...] = ()  # further names by which this client reaches the managers
    # Further stacks, of which it may read only the variables. They are apart from `stacks`, so that
    # a manager that does not know this field grants less, and never more.
    env_from: tuple[str, ...] = ()


class AccessRoot(Object, frozen=True, kw_only=True):
    """The CA of client certificates, as PEM. Nodes do not trust it, so no user passes for one."""

    certificate: bytes
    key: bytes

    def __repr__(self) -> str:
        return f"AccessRoot(id={self.id!r})"
