"""Tasks. A task is one attempt to run one slot of a service on one node."""

import datetime as dt
import enum
import posixpath
from collections.abc import Mapping

import msgspec

from common import legacy_messages, reason_codes
from common.docker import task_errors
from common.model.base import ZERO_TIME, Annotations, Model, Object, Version
from common.model.extension_labels import BACKUP_OF, STACK
from common.model.mounts import Mount
from common.reason_codes import Cause, Reason

SECOND = 1_000_000_000  # one second in nanoseconds, the unit of durations in Docker's JSON
RESTART_DELAY_NS = 5 * SECOND  # the default of `RestartPolicy.delay`


class TaskState(enum.Enum):
    """The states of a task, in their order. A task never returns to an earlier state."""

    NEW = "new"
    PENDING = "pending"
    ASSIGNED = "assigned"
    ACCEPTED = "accepted"
    PREPARING = "preparing"
    READY = "ready"
    STARTING = "starting"
    RUNNING = "running"
    COMPLETE = "complete"
    SHUTDOWN = "shutdown"
    FAILED = "failed"
    REJECTED = "rejected"
    REMOVE = "remove"
    ORPHANED = "orphaned"

    # Control loops compare the states of many tasks, so these results are calculated only once.

    def __init__(self, _: str) -> None:
        earlier = type(self).__members__
        self.rank = len(earlier)
        self.has_node = "PENDING" in earlier  # False: the scheduler has not chosen a node yet
        self.has_ended = "RUNNING" in earlier
        # Whether the task uses the resources that it has reserved on its node
        self.on_node = self.has_node and not self.has_ended
        self.to_run = "COMPLETE" not in earlier  # whether a task with this desired state should run

    def __lt__(self, other: "TaskState") -> bool:
        return self.rank < other.rank

    def __le__(self, other: "TaskState") -> bool:
        return self.rank <= other.rank

    def __gt__(self, other: "TaskState") -> bool:
        return self.rank > other.rank

    def __ge__(self, other: "TaskState") -> bool:
        return self.rank >= other.rank

    __hash__ = object.__hash__


class HealthConfig(Model, frozen=True, kw_only=True):
    """The settings of a container's health check.

    Durations are in nanoseconds; 0 means the default.
    """

    # []: the image's health check; or ["NONE"], ["CMD", …], ["CMD-SHELL", command]
    test: tuple[str, ...] = ()
    interval: int = 0
    timeout: int = 0
    start_period: int = 0
    start_interval: int = 0
    retries: int = 0


class DNSConfig(Model, frozen=True, kw_only=True):
    nameservers: tuple[str, ...] = ()
    search: tuple[str, ...] = ()
    options: tuple[str, ...] = ()


SECRETS = "/run/secrets"  # directory for secrets whose target is a relative path
CONFIGS = "/"


class FileTarget(Model, frozen=True, kw_only=True):
    """The path, owner and mode of a secret or config in a container."""

    name: str
    uid: str = msgspec.field(default_factory=lambda: "0", name="UID")
    gid: str = msgspec.field(default_factory=lambda: "0", name="GID")
    mode: int = msgspec.field(default_factory=lambda: 0o444)

    def path(self, directory: str) -> str:
        """Return the full path. A relative path is under `directory`."""
        return posixpath.normpath(posixpath.join(directory, self.name))


class SecretReference(Model, frozen=True, kw_only=True):
    file: FileTarget | None = None
    secret_id: str
    secret_name: str = ""


class ConfigReference(Model, frozen=True, kw_only=True):
    file: FileTarget | None = None
    runtime: dict[str, object] | None = None  # for plugins and Windows; not supported
    config_id: str
    config_name: str = ""


class Ulimit(Model, frozen=True, kw_only=True):
    name: str
    soft: int
    hard: int


class ContainerSpec(Model, frozen=True, kw_only=True):
    """The settings of a task's container.

    `command` is the entrypoint, and `args` are its arguments.
    """

    image: str = ""
    labels: dict[str, str] = {}
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    hostname: str = ""
    env: tuple[str, ...] = ()
    dir: str = ""
    user: str = ""
    groups: tuple[str, ...] = ()
    privileges: dict[str, object] | None = None
    init: bool | None = None
    tty: bool = False
    open_stdin: bool = False
    read_only: bool = False
    mounts: tuple[Mount, ...] = ()
    stop_signal: str = ""
    stop_grace_period: int | None = None
    healthcheck: HealthConfig | None = None
    hosts: tuple[str, ...] = ()  # lines of /etc/hosts: "ADDRESS NAME…"
    dns_config: DNSConfig | None = None
    secrets: tuple[SecretReference, ...] = ()
    configs: tuple[ConfigReference, ...] = ()
    isolation: str = ""
    sysctls: dict[str, str] = {}
    capability_add: tuple[str, ...] = ()
    capability_drop: tuple[str, ...] = ()
    ulimits: tuple[Ulimit, ...] = ()
    oom_score_adj: int = 0
    # Devices such as /dev/a, /dev/a:/dev/b or /dev/a:/dev/b:rwm.
    # Labels of the service set this field, because Docker's API does not have it.
    devices: tuple[str, ...] = ()
    privileged: bool = False
    api_socket: bool = False  # set by the label shoal.api; the role is read from the service
    # Set by the managers if a role for some stacks has chosen the image. Then a node's copy of a
    # private image is used only if the stack has proved its right to it.
    restricted_image: bool = False
    network_of: str = ""  # set by the label shoal.network_of

    @property
    def required_privileges(self) -> frozenset[str]:
        """Return the privileges that the task's node must grant (its `service_rights`)."""
        wanted = {"devices": bool(self.devices), "privileged": self.privileged}
        return frozenset(right for right, is_wanted in wanted.items() if is_wanted)

    @property
    def volume_drivers(self) -> frozenset[str]:
        """Return the names of the volume plugins that the mounts need."""
        if not self.mounts:
            return frozenset()
        configs = (
            mount.volume_options.driver_config
            for mount in self.mounts
            if mount.type == "volume" and mount.volume_options is not None
        )
        names = (config.name for config in configs if config is not None)
        return frozenset(
            name.removesuffix(":latest") for name in names if name not in ("", "local")
        )


class Resources(Model, frozen=True, kw_only=True):
    """An amount of resources: billionths of a CPU, and bytes of memory."""

    nano_cpus: int = msgspec.field(default=0, name="NanoCPUs")
    memory_bytes: int = 0
    pids: int = msgspec.field(default=0, name="Pids")
    generic_resources: tuple[dict[str, object], ...] = ()


class ResourceRequirements(Model, frozen=True, kw_only=True):
    """The resources of a task.

    The kernel enforces `limits`. The scheduler counts `reservations`.
    """

    limits: Resources | None = None
    reservations: Resources | None = None
    # Swap space in addition to the memory; -1: no limit; None: as much as memory
    swap_bytes: int | None = None
    memory_swappiness: int | None = None  # 0 to 100; None and -1: the node's value


class RestartPolicy(Model, frozen=True, kw_only=True):
    """When a new task replaces an ended task.

    Durations are in nanoseconds; None: the default.
    """

    condition: str = ""  # none, on-failure or any; "" means any
    delay: int | None = None
    max_attempts: int | None = None  # None and 0: no limit
    window: int | None = None


class SpreadOver(Model, frozen=True, kw_only=True):
    spread_descriptor: str


class PlacementPreference(Model, frozen=True, kw_only=True):
    spread: SpreadOver | None = None


class Platform(Model, frozen=True, kw_only=True):
    architecture: str = ""
    os: str = ""


class Placement(Model, frozen=True, kw_only=True):
    constraints: tuple[str, ...] = ()
    preferences: tuple[PlacementPreference, ...] = ()
    max_replicas: int = 0
    platforms: tuple[Platform, ...] = ()


class NetworkAttachmentConfig(Model, frozen=True, kw_only=True):
    """A network that the service should use. `target` is the network's id or name."""

    target: str
    aliases: tuple[str, ...] = ()
    driver_opts: dict[str, str] = {}


class LogDriver(Model, frozen=True, kw_only=True):
    name: str = ""
    options: dict[str, str] = {}


class TaskSpec(Model, frozen=True, kw_only=True):
    """The settings that all tasks of a service share."""

    container_spec: ContainerSpec | None = None
    plugin_spec: dict[str, object] | None = None
    network_attachment_spec: dict[str, object] | None = None
    resources: ResourceRequirements | None = None
    restart_policy: RestartPolicy | None = None
    placement: Placement | None = None
    force_update: int = msgspec.field(default_factory=int)
    runtime: str = ""
    networks: tuple[NetworkAttachmentConfig, ...] = ()
    log_driver: LogDriver | None = None


class PortConfig(Model, frozen=True, kw_only=True):
    """A published port.

    In mode ingress, if `published_port` is 0, the allocator chooses a port from 30000 to 32767.
    """

    name: str = ""
    protocol: str = msgspec.field(default_factory=lambda: "tcp")
    target_port: int = 0
    published_port: int = 0
    # "ingress": published on every node; "host": only on the task's node
    publish_mode: str = msgspec.field(default_factory=lambda: "ingress")
    # For mode host: the port is published only at this address of the node; "": at all addresses.
    # Docker's API has no such field for the ports of services.
    host_ip: str = msgspec.field(default="", name="HostIp")


class ContainerStatus(Model, frozen=True, kw_only=True):
    container_id: str = ""
    pid: int = 0
    exit_code: int = msgspec.field(default_factory=int)


class PortStatus(Model, frozen=True, kw_only=True):
    """The ports of the node that a task uses in mode host."""

    ports: tuple[PortConfig, ...] = ()


_NOT_UP = (Reason.RESTARTING.value, Reason.NEVER_HEALTHY.value)


class TaskStatus(Model, frozen=True, kw_only=True):
    """The observed state of a task. From ACCEPTED on, it usually comes from the task's agent."""

    timestamp: dt.datetime = msgspec.field(default_factory=lambda: ZERO_TIME)
    state: TaskState
    message: str = ""
    err: str = ""
    container_status: ContainerStatus | None = None
    port_status: PortStatus = msgspec.field(default_factory=PortStatus)
    node_address: str = ""  # address of the task in its node's own subnet, for the ingress network
    # Boot id of the node at the time of the report; after a reboot, `state` is out of date
    boot_id: str = ""
    # The paths that the container's image declares as VOLUME.
    image_volumes: tuple[str, ...] = ()
    # See common/volumes/image_settings.py. Managers before 0.6.0 drop it, so it is sent again.
    image_env: tuple[str, ...] = ()
    # Their names by path. Managers before 0.7.0 drop it, so it is sent again.
    anonymous_volumes: dict[str, str] = {}
    # The paths of those that are known to have only the image's files. Managers before 0.8.0 drop
    # it, so it is sent again.
    unwritten_volumes: tuple[str, ...] = ()
    # Paths in the container at which the application's file was kept instead of the project's
    kept_files: tuple[str, ...] = ()
    # See common/health/listening_ports.py. None: not known. Managers before 0.7.0 drop it, so it is
    # sent again.
    listening_ports: tuple[int, ...] | None = None
    # For how long it was running, if it has ended. Managers before 0.6.0 drop it.
    ran_s: float = 0.0
    # The part of that which a failed worker has spent on its boot. Managers before 0.9.0 drop it.
    boot_s: float = 0.0
    # Read these through `reason` and `blocking_resource`: earlier releases neither set nor keep
    # them.
    reason_code: str = ""
    reason_subject: str = ""

    @property
    def plain_error(self) -> str:
        """Return `err` for our own sentences. The API has it in Docker's words."""
        return task_errors.in_plain_words(self.err)

    @property
    def reason(self) -> Reason:
        known = reason_codes.parse(self.reason_code)
        return known or legacy_messages.task_reason(self.message, self.err)

    @property
    def is_up(self) -> bool:
        """Whether the task runs. One that its node restarts stays in state RUNNING meanwhile."""
        return self.state is TaskState.RUNNING and self.reason_code not in _NOT_UP

    @property
    def blocking_resource(self) -> str:
        """Return the name of the volume or network that keeps the task from a node, or ""."""
        return (
            self.reason_subject
            if self.reason_code
            else legacy_messages.task_blocking_resource(self.err)
        )

    def with_cause(self, cause: Cause) -> "TaskStatus":
        """Return this status with another `err`, and the code that belongs to it."""
        return msgspec.structs.replace(
            self, err=cause.text, reason_code=cause.reason.value, reason_subject=cause.subject
        )


class NetworkAttachment(Model, frozen=True, kw_only=True):
    """The addresses that the allocator gave to a task on one network.

    `addresses` are in CIDR form ("10.0.1.5/24"), and `mac` is calculated from the first address. If
    each node creates the network itself, there are no addresses. Then `config` is the name of the
    node's config-only network that has the settings, or "" if none is needed.
    """

    network_id: str
    network_name: str = ""
    addresses: tuple[str, ...] = ()
    mac: str = ""
    aliases: tuple[str, ...] = ()
    options: dict[str, str] = {}
    config: str = ""
    encrypted: bool = False
    internal: bool = False  # always False if the cluster worked as a release before 0.4.0


class VolumeAttachment(Model, frozen=True, kw_only=True):
    """The cluster volume that the scheduler chose for a mount.

    `source` and `target` are those of the mount.
    """

    id: str
    source: str
    target: str


class Task(Object, frozen=True, kw_only=True):
    """One attempt to run one slot of a service on one node.

    Managers never restart a task. If needed, a new task replaces it.
    """

    name: str = ""  # such as "web.3.<task id>", the name in DNS and in `container ls`
    labels: dict[str, str] = msgspec.field(default_factory=lambda: {})
    spec: TaskSpec
    service_id: str = ""
    slot: int = 0  # 0 for global services
    node_id: str = ""
    service_annotations: Annotations = msgspec.field(default_factory=Annotations)
    status: TaskStatus
    desired_state: TaskState
    # Version of the service's spec from which the task was created
    spec_version: Version | None = None
    job_iteration: Version | None = None  # run of the job that this task belongs to
    networks_attachments: tuple[NetworkAttachment, ...] = ()
    # Resources such as GPUs that the scheduler chose for the task
    assigned_generic_resources: tuple[dict[str, object], ...] = ()
    volumes: tuple[VolumeAttachment, ...] = ()
    ports: tuple[PortConfig, ...] = ()  # the service's ports in mode host
    waits_for: str = ""  # why the task waits in state NEW, such as for another service
    leaving: bool = False  # the task will move to another node, to balance the load
    start_after: dt.datetime | None = None  # a READY task waits until this time (restart delay)
    new_directories: tuple[str, ...] = ()  # sources of bind mounts that its node may create
    health_rule: str = ""  # see common/health/health_rules.py
    awaited_ports: tuple[int, ...] = ()  # see common/health/listening_ports.py
    stops_first: bool = False  # its predecessor does, see manager/orchestrator/tight_updates.py
    keeps_volumes: bool = False  # see common/volumes/anonymous_volumes.py
    # `stack stop` has stopped this task; see manager/orchestrator/stopped_services.py.
    was_stopped: bool = False
    # This task replaces a stopped one, and inherits all its files if it runs on the same node.
    resumes: bool = False
    has_stale_dump: bool = False  # see manager/volume_rules/stale_dumps.py
    is_standby: bool = False  # it gets no new connections; see manager/orchestrator/front_trials.py
    front_error: str = ""  # why it has failed its trial
    network_task_id: str = ""  # the task in whose network namespace this sidecar runs
    is_preview: bool = False  # its stack expires; set only in the copy that its node gets

    @property
    def stack(self) -> str:
        return stack_from_labels(self.service_annotations.labels, self.spec)


def stack_from_labels(labels: Mapping[str, str], spec: TaskSpec) -> str:
    """Return the stack of a service that has `labels` and tasks like `spec`, or "".

    A job for backups has the stack's label only on its containers, so that no deployment prunes it.
    """
    if BACKUP_OF in labels and spec.container_spec is not None:
        labels = spec.container_spec.labels
    return labels.get(STACK, "")
