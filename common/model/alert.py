"""How people learn of errors: at once by a webhook, or afterwards from the incidents."""

import datetime as dt
import enum

from common.model.base import Model, Object


class NotifiedError(Model, frozen=True, kw_only=True):
    """An error that a receiver has heard of, and not yet of its end."""

    kind: str
    name: str
    pattern: str  # tells the errors of one service or node apart


class Alert(Object, frozen=True, kw_only=True):
    """`url` is a secret: no answer, log or error has it."""

    name: str
    url: str
    is_heartbeat: bool = False  # True: it gets no messages, but a call each minute without errors
    told: tuple[NotifiedError, ...] = ()  # stored, so that a new leader repeats and forgets nothing
    error: str = ""  # why the last call has failed


class AlertCreate(Model, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The body of `POST /shoal/alerts`."""

    url: str
    name: str = ""
    is_heartbeat: bool = False


class ShortageKind(enum.Enum):
    TASK_MEMORY = "task-memory"  # the kernel killed a process at its container's own limit
    NODE_MEMORY = "node-memory"  # the kernel killed a process because the node had no more
    DISK_RECLAIMED = "disk-reclaimed"  # the node deleted what it can make again
    DISK_EVICTION = "disk-eviction"  # the node stopped the container that was filling its disk

    @property
    def is_of_memory(self) -> bool:
        return self in (ShortageKind.TASK_MEMORY, ShortageKind.NODE_MEMORY)


class Consumer(Model, frozen=True, kw_only=True):
    """A task, a standalone container, a build or a backup that takes memory or disk space."""

    name: str  # that of the service or container, or "a build", "a backup"
    service_id: str = ""
    task_id: str = ""  # "" for a service: the figures are sums over its tasks on the node
    stack: str = ""  # the leader sets it
    before: int = 0  # bytes, or inodes, some minutes earlier
    now: int = 0


class Shortage(Model, frozen=True, kw_only=True):
    """One thing that a lack of memory or disk space has caused on a node."""

    kind: ShortageKind
    at: dt.datetime
    victim: Consumer | None = None
    process: str = ""  # the name of the killed process, if it is known
    grower: Consumer | None = None  # what had grown most
    inodes: bool = False  # the disk lacked inodes, not bytes
    detail: str = ""  # what was deleted, or where the container was writing


class IncidentKind(enum.Enum):
    SILENT = "silent"
    SHUT_DOWN = "shut-down"
    REBOOT = "reboot"
    NO_PATH = "no-path"
    NO_LEADER = "no-quorum"
    NO_TASK = "no-task"
    SERVER_ERRORS = "server-errors"
    NO_ANSWER = "no-answer"  # to the probes of a route or port; since 0.6.0
    TASK_FAILED = "task-failed"
    OUT_OF_MEMORY = "out-of-memory"
    SHORTAGE = "shortage"  # a node ran out of memory or disk space


class Incident(Object, frozen=True, kw_only=True):
    """Something that went wrong with a node, a service or the cluster, `count` times in a row."""

    kind: IncidentKind
    subject: str = ""  # id of the node or service
    name: str = "the cluster"
    stack: str | None = None  # None unless the subject is a service
    start: dt.datetime
    end: dt.datetime | None = None  # None while it lasts
    count: int = 1
    pause_s: float = 0.0  # the time between its repeats
    detail: str = ""
    # Only for SHORTAGE, whose subject is the victim's service, or else the node.
    shortage: Shortage | None = None  # the latest of its repeats
    node_id: str = ""
    node_name: str = ""
