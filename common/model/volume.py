"""Cluster volumes: storage that a plugin creates and makes available on the nodes that need it.

A storage plugin has a controller, and a part on each node. The controller creates a volume, and
publishes it to a node, where the plugin mounts it. When no task on the node needs the volume any
more, the plugin unmounts it, and the controller detaches it from the node. `publish_status` has the
current step for each node.
"""

import datetime as dt
import enum
import re

import msgspec

from common.model.base import Model, Object
from common.model.node import Availability, Topology


class AccessScope(enum.Enum):
    """The number of nodes that can use a volume at the same time."""

    SINGLE = "single"
    MULTI = "multi"


class SharingMode(enum.Enum):
    """How many tasks can use a volume at the same time."""

    NONE = "none"  # only one task can use the volume
    READONLY = "readonly"  # any number of tasks can read, but none can write
    ONEWRITER = "onewriter"  # any number of tasks can read, but only one can write
    ALL = "all"  # any number of tasks can read and write


class MountVolume(Model, frozen=True, kw_only=True):
    """How to mount a volume as a file system. If `fs_type` is "", the plugin chooses the type."""

    fs_type: str = ""
    mount_flags: tuple[str, ...] = ()


class BlockVolume(Model, frozen=True, kw_only=True):
    """Marks a volume that tasks use as a block device."""


class AccessMode(Model, frozen=True, kw_only=True):
    """The ways in which tasks may use a cluster volume.

    `scope` limits the number of nodes that use the volume at the same time, and `sharing` the
    number of tasks. If `block_volume` is set, tasks get the volume as a block device. Otherwise,
    they get it as a mounted file system, with the options in `mount_volume`.
    """

    scope: AccessScope = msgspec.field(default_factory=lambda: AccessScope.SINGLE)
    sharing: SharingMode = msgspec.field(default_factory=lambda: SharingMode.NONE)
    mount_volume: MountVolume | None = None
    block_volume: BlockVolume | None = None


class VolumeSecret(Model, frozen=True, kw_only=True):
    """A secret for the storage plugin. The plugin always gets the secret's current version."""

    key: str
    secret: str


class TopologyRequirement(Model, frozen=True, kw_only=True):
    """The locations from which a volume must be reachable.

    A volume must be reachable from at least one location in `requisite`. `preferred` has the
    locations that the plugin should try to use, the best one first.
    """

    requisite: tuple[Topology, ...] = ()
    preferred: tuple[Topology, ...] = ()


class CapacityRange(Model, frozen=True, kw_only=True):
    """The minimum and the maximum size of a volume in bytes. 0 lets the plugin decide."""

    required_bytes: int = 0
    limit_bytes: int = 0


class ClusterVolumeSpec(Model, frozen=True, kw_only=True):
    """The settings of a cluster volume. Only `availability` can change later."""

    group: str = ""
    access_mode: AccessMode | None = None
    secrets: tuple[VolumeSecret, ...] = ()
    accessibility_requirements: TopologyRequirement | None = None
    capacity_range: CapacityRange | None = None
    availability: Availability = msgspec.field(default_factory=lambda: Availability.ACTIVE)


class VolumeInfo(Model, frozen=True, kw_only=True):
    """The volume that the plugin created. `volume_id` is the plugin's own id."""

    capacity_bytes: int = 0
    volume_context: dict[str, str] = {}
    volume_id: str
    accessible_topology: tuple[Topology, ...] = ()


class PublishState(enum.Enum):
    """The steps in which a volume is made available on a node, and removed from it."""

    PENDING_PUBLISH = "pending-publish"  # the controller has to publish the volume to the node
    PUBLISHED = "published"  # the node may mount the volume
    PENDING_NODE_UNPUBLISH = "pending-node-unpublish"  # the node has to unmount the volume
    # The controller has to detach the volume from the node
    PENDING_UNPUBLISH = "pending-controller-unpublish"


class PublishStatus(Model, frozen=True, kw_only=True):
    """The state of a volume on one node.

    `plugin_node_id` is the plugin's id for the node. It is stored here because the plugin needs it
    even after the node was removed from the cluster.
    """

    node_id: str
    state: PublishState
    publish_context: dict[str, str] = {}
    plugin_node_id: str = ""


class ClusterVolume(Object, frozen=True, kw_only=True):
    """A cluster volume.

    `info` is None until the plugin has created the volume. `error` says why the last step failed,
    or is "" if it succeeded.
    """

    name: str
    labels: dict[str, str] = {}
    driver: str
    options: dict[str, str] = {}
    spec: ClusterVolumeSpec
    info: VolumeInfo | None = None
    publish_status: tuple[PublishStatus, ...] = ()
    pending_delete: bool = False
    error: str = ""

    @property
    def access_mode(self) -> AccessMode:
        return self.spec.access_mode or AccessMode()


class VolumeHome(Object, frozen=True, kw_only=True):
    """The node that has the files of a service's local volume, as release 0.3.0 stores it.

    `manager/volume_rules/legacy_format.py` turns it into a `VolumeRecord`.
    """

    volume: str
    service: str  # name of the service, in lower case
    service_id: str  # id of the service that last had this name and used the volume
    node_id: str  # "": the user has given up the files, and the next task starts without them
    hostname: str = ""  # for messages after the node's removal
    is_new: bool = False  # the node has not created the volume yet, or a user has deleted it
    is_lost: bool = False  # the volume was missing when its node connected
    # Id -> hostname of earlier homes that the service had to leave, and that still have its files
    left: dict[str, str] = {}


class CopyState(enum.Enum):
    """What a copy of a local volume means to the cluster."""

    FOUND = "found"  # only standalone containers use it, or tasks that have one on each node
    USED = "used"  # tasks come back to these files
    LEFT = "left"  # tasks went on without these files, and the user has not chosen yet
    AWAY = "away"  # replaced while its node was down; it becomes LEFT when the node returns
    OLD = "old"  # the user has chosen other files
    MOUNTED = "mounted"  # it has options or a driver, so its files may be anywhere


class NewerWrites(Model, frozen=True, kw_only=True):
    """The time in which a copy may have taken writes that the restored files lack."""

    since: dt.datetime | None = None  # of the backup; None: only the user's backup program knows
    until: dt.datetime  # of the restore


class VolumeCopy(Model, frozen=True, kw_only=True):
    """The directory that one node has under a volume's name."""

    node_id: str
    hostname: str = ""  # for messages after the node's removal
    state: CopyState
    users: tuple[str, ...] = ()  # services whose tasks come back to it, in lower case
    generation: int = 0  # as its node has stored it next to the files; 0: none
    is_missing: bool = False  # the node does not have it: not yet, or no longer
    # The files that tasks wrote are gone. A container may have created an empty volume since.
    is_lost: bool = False
    stack: str = ""  # value of the volume's label com.docker.stack.namespace
    backup: str = ""  # value of its label shoal.backup; its node reports it to each new leader
    # Measured only if there are copies to choose from
    size: int = -1  # in bytes; -1: unknown
    changed_at: float = 0.0  # in seconds since 1970; 0: unknown
    measured_at: dt.datetime | None = None  # when its node first told both; None: unknown
    # Set by a restore elsewhere while its node was silent. It counts in the states AWAY and LEFT.
    newer_writes: NewerWrites | None = None


class DatabaseFiles(Model, frozen=True, kw_only=True):
    """Where in a volume a database has its files, and which version has written them."""

    service: str
    program: str
    version: str
    subpath: str  # of the service's mount
    directory: str  # within the volume
    is_configured: bool = False  # an option or a variable of the service names the directory
    generation: int = 0  # of the volume; a restore brings other files
    distribution: str = ""  # whose order its indexes have, see common/volumes/distributions.py


class VolumeRecord(Object, frozen=True, kw_only=True):
    """All that the cluster knows of a local volume, whose name is `id`.

    It outlives its services, as the files do. `manager/volume_rules/` has the rules. A directory
    that a service writes to by a bind mount has a record, too: see `bind_record_name`.
    """

    copies: tuple[VolumeCopy, ...] = ()  # at most one for each node
    home: str = ""  # id of the node whose copy a new service gets; "": none
    # Tells this volume from an earlier one with the same name. "": no task has used it yet
    key: str = ""
    generation: int = 0  # raised whenever other files become the volume's
    # The highest generation that a node has reported. Only in a cluster that was restored from a
    # backup can it be higher than `generation`.
    latest: int = 0
    is_shared: bool = False  # it is one directory for all replicas, also without a label
    # Services with the same program that already wrote side by side before release 0.4.0
    together: tuple[str, ...] = ()
    moved_from: tuple[str, ...] = ()  # ids of the nodes from which it was moved or restored away
    # The stack whose file defines it, for `stack rm --volumes`, also after the stack's removal. "":
    # the file has since called it external, which changes no label. None: only the labels can say.
    owner: str | None = None
    databases: tuple[DatabaseFiles, ...] = ()  # as the last removal of a stack has left them
    anonymous_path: str = ""  # where its service has it as an anonymous volume

    def find_copy(self, node_id: str) -> VolumeCopy | None:
        return next((copy for copy in self.copies if copy.node_id == node_id), None)

    def copies_in_state(self, *states: CopyState) -> list[VolumeCopy]:
        return [copy for copy in self.copies if copy.state in states]

    @property
    def is_bind_mount(self) -> bool:
        """Whether this is the record of a bind mount, of which nodes report nothing."""
        return is_bind_record_name(self.id)

    @property
    def is_outdated(self) -> bool:
        """Whether a node knows of newer files than this record."""
        return self.latest > self.generation


def bind_record_name(owner: str, path: str) -> str:
    """Return the name under which the bind mounts of a stack or service at `path` have a record."""
    return f"{owner}:{path}"


def is_bind_record_name(name: str) -> bool:
    """Whether `name` is a result of `bind_record_name`. No volume has a colon in its name."""
    return ":" in name


# Endings of the copies with the files of a task that has overlapped with another one
SET_ASIDE = ".set-aside"
FAILED_RELEASE = ".failed-release"
# Copies that were set aside are removed with their volume. So only the very names that moves and
# restores give count, and not a user's own `data.before-upgrade`.
_SET_ASIDE = re.compile(
    r"([^:]+?)\.(?:moved-to-.+|(?:before-(?:restore|undo)|set-aside)(?:-\d+)?|failed-release"
    r"|restored-[a-z0-9]{25})"
)


def original_volume_name(name: str) -> str:
    """Return the volume of which a move or a restore has made the copy `name`, or ""."""
    found = _SET_ASIDE.fullmatch(name)
    return found[1] if found else ""
