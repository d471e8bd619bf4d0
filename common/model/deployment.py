"""Deployments: the numbered changes of a stack, each with its outcome."""

import datetime as dt
import hashlib

import msgspec

from common.model.base import Model, Object
from common.model.image import RegistryAuth
from common.model.service import AnonymousVolume
from common.model.stack import StackSpec
from common.readiness_verdict import VerdictState

RUNNING, SUCCEEDED, FAILED, OVERTAKEN = "running", "succeeded", "failed", "overtaken"

# Kinds of losses
FILE = "file"
VARIABLE = "variable"
DATA = "data"
OPTION = "option"


class DeploymentStep(Model, frozen=True, kw_only=True):
    """What a deployment does with one service.

    The service gets its spec when the steps that it `awaits` are ready; until then it is held.
    `service_id` and `revision` are those of the service as the deployment has last seen it, so that
    changes by others are noticed. They are empty if a held service does not exist yet.
    """

    name: str
    is_changed: bool = False
    is_one_time: bool = False  # True: a job that runs in this deployment
    was_crashing: bool = False  # it is unchanged, and was in a crash loop before
    starts: bool = False  # it is stopped, and starts when it gets its spec
    # The service gets new, empty volumes instead of these.
    renewed_volumes: tuple[AnonymousVolume, ...] = ()
    awaits: tuple[str, ...] = ()
    applied_at: dt.datetime | None = None
    service_id: str = ""
    revision: int = 0
    before: int = 0  # number of the deployment that the service ran before; 0: not known
    # For pulling its image: while the service is held, and after the end for a rollback
    auth: RegistryAuth | None = None
    # The last progress, written when the deployment ends
    status: str = ""
    is_ready: bool = False

    @property
    def is_pending(self) -> bool:
        return self.applied_at is None


class Deployment(Object, frozen=True, kw_only=True):
    """One deployment of a stack. Only the leader writes its outcome.

    `packed` has the whole stack, compressed (`manager/deployments/contents.py`). `files` and
    `images` name what it needs for a rollback, so that these are kept.
    """

    stack: str
    number: int
    state: str
    packed: bytes = b""
    files: tuple[str, ...] = ()  # ids of the versions of its secrets and configs
    images: tuple[str, ...] = ()
    steps: tuple[DeploymentStep, ...] = ()
    # A partial deployment keeps the latest steps of the services that it leaves out.
    left_out: tuple[DeploymentStep, ...] = ()
    by: str = ""
    via: str = ""  # as in `Caller`
    limited_to: tuple[str, ...] | None = None  # the stacks of the sender's role; None: an admin
    message: str = ""
    request_id: str = ""
    notes: tuple[str, ...] = ()
    rollback_on_failure: bool = False
    no_compare: bool = False  # pages and ports need not answer as they did before
    rollback_to: int = 0  # for a rollback: the deployment whose specs it has
    rolled_back_by: int = 0  # the rollback that its failure has started
    finished_at: dt.datetime | None = None
    failed_at: dt.datetime | None = None  # set if it had succeeded first (`release_watcher.py`)
    error: str = ""
    failed_task: str = ""  # id of the task whose log may have the cause
    is_suspended: bool = False  # its stack is removed; see `manager/deployments/removed_stacks.py`
    # When the stack is removed, this is copied from `LeftoverVariables.readers`.
    readers: tuple[str, ...] | None = None

    @property
    def all_steps(self) -> tuple[DeploymentStep, ...]:
        """Return a step for each service from the compose file, even if it was left out."""
        return (*self.steps, *self.left_out)

    @property
    def has_served(self) -> bool:
        """Whether it has succeeded, even if it has failed afterwards. Its data is then real."""
        return self.state == SUCCEEDED or self.failed_at is not None

    @property
    def verdict(self) -> VerdictState:
        """An unverified deployment is stored as SUCCEEDED with an `error`."""
        if self.state == SUCCEEDED:
            return VerdictState.UNVERIFIED if self.error else VerdictState.READY
        return VerdictState.WAITING if self.state == RUNNING else VerdictState.FAILED


class Loss(Model, frozen=True, kw_only=True):
    """What a deployment would destroy or replace, and therefore does only if confirmed.

    `subject` is the file, variable or volume. `text` says what happens to it, without any secret
    value. `keep` says how to deploy without this loss, such as "to keep it, add: --keep-env".
    A loss with `otherwise` stops nothing: unless it is accepted, what that text says happens.
    """

    kind: str
    subject: str
    text: str
    keep: str = ""
    otherwise: str = ""

    @property
    def id(self) -> str:
        """Name the loss in a request, so that a user confirms only what they have seen."""
        named = f"{self.kind}:{self.subject}".encode(errors="replace")
        return hashlib.sha256(named).hexdigest()[:16]

    def to_json(self) -> dict[str, str]:
        """Return the entry as a plan has it."""
        entry = {
            "ID": self.id,
            "Kind": self.kind,
            "Subject": self.subject,
            "Text": self.text,
            "Keep": self.keep,
        }
        if self.otherwise:
            entry["Otherwise"] = self.otherwise
        return entry


class DeploymentOptions(Model, frozen=True, kw_only=True):
    """What a client says with a deployment or a rollback.

    The request is refused unless `after` is the number of the stack's last deployment; 0 means that
    it has none. A request with the `request_id` of a stored deployment only returns that one.
    """

    message: str = ""
    after: int | None = None
    request_id: str = ""
    author: str = ""  # the user's name in git, as many share one login; nobody checks it
    accepted_losses: tuple[str, ...] = ()  # ids of the losses that the user has confirmed


class DeploymentRequest(DeploymentOptions, frozen=True, kw_only=True):
    """`notes` are digests of what the client has printed, so that the next one can be shorter."""

    stack: StackSpec = msgspec.field(default_factory=StackSpec)
    prune: bool = True
    rollback_on_failure: bool = False
    no_compare: bool = False
    notes: tuple[str, ...] = ()
    renew_anon_volumes: tuple[str, ...] = ()  # full names of the services that get new ones
    overwrite_env: bool = False  # the variables replace the stored ones, whoever has stored them
    only_variables: bool = False  # from `stack env`, and so no new release
    start: bool = False  # the services of `stack` start, if they are stopped
    # `Now` of the first history that the command has read. It orders overlapping commands.
    began_at: dt.datetime | None = None
    expires: str = ""  # a duration such as 7d, or "never"; "": as before


class ServiceSelection(Model, frozen=True, kw_only=True):
    """The services of a stack to stop or to start."""

    # An empty tuple selects all services.
    services: tuple[str, ...] = ()
    # If this is True, a start leaves out the dependencies of the services.
    no_deps: bool = False


class RollbackRequest(DeploymentOptions, frozen=True, kw_only=True):
    to: int = 0  # 0: the last good deployment before the current one
    # For --keep-env: the stack of `to` with today's variables. Its kept files are those of `to`.
    stack: StackSpec | None = None
