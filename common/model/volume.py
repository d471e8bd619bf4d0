"""Cluster volumes: storage that a plugin creates and makes available on the nodes that need it.

A storage plugin has a controller, and a part on each node. The controller creates a volume, and
publishes it to a node, where the plugin mounts it. When no task on the node needs the volume any
more, the plugin unmounts it, and the controller detaches it from the node. `publish_status` has the
current step for each node.
"""

import enum

import msgspec

from common.model.base import Model, Object
from common.model.node import Availability, Topology


class Scope(enum.Enum):
    """The number of nodes that can use a volume at the same time."""

    SINGLE = "single"
    MULTI = "multi"


class Sharing(enum.Enum):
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

    scope: Scope = msgspec.field(default_factory=lambda: Scope.SINGLE)
    sharing: Sharing = msgspec.field(default_factory=lambda: Sharing.NONE)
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
    def access(self) -> AccessMode:
        return self.spec.access_mode or AccessMode()


class VolumeHome(Object, frozen=True, kw_only=True):
    """The node that has the files of a service's local volume.

    It names the service instead of belonging to it, so it outlives `stack rm`, as the files do.
    `manager/specs/homes.py` has the rules.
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
