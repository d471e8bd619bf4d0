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


class IncidentKind(enum.Enum):
    SILENT = "silent"
    SHUT_DOWN = "shut-down"
    REBOOT = "reboot"
    NO_PATH = "no-path"
    NO_LEADER = "no-quorum"
    NO_TASK = "no-task"
    SERVER_ERRORS = "server-errors"
    TASK_FAILED = "task-failed"
    OUT_OF_MEMORY = "out-of-memory"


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
