"""Nodes: the machines of a cluster."""

import datetime as dt
import enum

import msgspec

from common import legacy_messages, reason_codes
from common.model.base import Annotations, Model, Object, Version
from common.model.task import Platform, Resources
from common.reason_codes import Reason

# Nodes do not follow the cluster to a smaller MTU. Below it, encrypted networks have no room for
# IPv6, so a single node could take their addresses from the containers of all others.
SHARED_MTU_MIN = 1390
HAS_COPY = "two machines have one identity"  # begins the warning of a node that was cloned


class Role(enum.Enum):
    WORKER = "worker"
    MANAGER = "manager"


class Availability(enum.Enum):
    ACTIVE = "active"
    PAUSE = "pause"  # the node gets no new tasks
    DRAIN = "drain"  # the node's tasks move to other nodes


class NodeState(enum.Enum):
    UNKNOWN = "unknown"
    DOWN = "down"
    READY = "ready"
    DISCONNECTED = "disconnected"


class NodeSpec(Annotations, frozen=True, kw_only=True):
    role: Role = msgspec.field(default_factory=lambda: Role.WORKER)
    availability: Availability = msgspec.field(default_factory=lambda: Availability.ACTIVE)


class EnginePlugin(Model, frozen=True, kw_only=True):
    type: str
    name: str


class EngineDescription(Model, frozen=True, kw_only=True):
    engine_version: str = ""
    labels: dict[str, str] = {}
    plugins: tuple[EnginePlugin, ...] = ()


class TLSInfo(Model, frozen=True, kw_only=True):
    trust_root: str = ""
    cert_issuer_subject: str = ""
    cert_issuer_public_key: str = ""


class Topology(Model, frozen=True, kw_only=True):
    """A location that a storage plugin reports, such as `{"region": "r1", "zone": "z2"}`."""

    segments: dict[str, str] = {}


class NodeCSIInfo(Model, frozen=True, kw_only=True):
    """A storage plugin's description of its node. `max_volumes_per_node` 0 means no limit."""

    plugin_name: str
    node_id: str  # the plugin's own id for the node
    max_volumes_per_node: int = 0
    accessible_topology: Topology | None = None


class NodeDescription(Model, frozen=True, kw_only=True):
    """The description that a node sends when it opens a session."""

    hostname: str = ""
    platform: Platform = msgspec.field(default_factory=Platform)
    resources: Resources = msgspec.field(default_factory=Resources)
    engine: EngineDescription = msgspec.field(default_factory=EngineDescription)
    tls_info: TLSInfo = msgspec.field(default_factory=TLSInfo)
    networks: tuple[str, ...] = ()  # address ranges of the networks that the node is in
    routes: tuple[str, ...] = ()  # address ranges to which the node has a route
    dns_servers: tuple[str, ...] = ()  # IP addresses of the node's upstream DNS servers
    addresses4: tuple[str, ...] = ()  # IPv4 addresses of the node
    addresses6: tuple[str, ...] = ()  # IPv6 addresses of the node
    warnings: tuple[str, ...] = ()  # problems of the node, one sentence each
    # Privileges that the node grants to tasks: devices, privileged
    service_rights: tuple[str, ...] = ()
    network_configs: tuple[str, ...] = ()  # names of the node's config-only networks
    # Public WireGuard key, for encrypted networks; "" if the node does not support them
    tunnel_key: str = ""
    csi_info: tuple[NodeCSIInfo, ...] = ()

    def warnings_with_reason(self, *wanted: Reason) -> list[str]:
        """Return the warnings with one of these reasons. Nodes send only their texts."""
        return [text for text in self.warnings if legacy_messages.node_reason(text) in wanted]


class VolumeInventory(Model, frozen=True, kw_only=True):
    """The names of a node's volumes, without anonymous ones.

    Once the cluster works as 0.4.0, the records of volumes have them, and a node's own is empty.
    """

    plain: tuple[str, ...] = ()  # volumes without options, whose files are only on this node
    mounted: tuple[str, ...] = ()  # volumes with options or a driver
    stacks: dict[str, str] = {}  # of the plain volumes with a stack's label: volume -> stack


class UnreachablePeer(Model, frozen=True, kw_only=True):
    """Another node that does not answer full-size probes through the overlay data path."""

    node_id: str
    largest: int = 0  # size of the largest packet that passes; 0: none does
    # Sources of overlay packets that this node, and the other one, drop because they are no node's
    refused_here: tuple[str, ...] = ()
    refused_there: tuple[str, ...] = ()


class NodeCheckResults(Model, frozen=True, kw_only=True):
    """The results of the leader's regular checks of a node."""

    mtu: int = 0  # that of the node's interface, or its setting
    lost: tuple[UnreachablePeer, ...] = ()
    lossy: tuple[str, ...] = ()  # ids of the nodes that answer only some of its probes
    clock_s: int = 0  # seconds that its clock is ahead of the leader's; 0 if they about agree
    conntrack_full: int = 0  # the size of its conntrack table if that is nearly full, else 0
    # This is True from the node's join until an overlay probe to one of the earlier nodes succeeds.
    is_unreached: bool = False
    connects_from: str = ""  # while paths are lost: the source address of its session
    # Ids of the nodes that the overlay reaches, but not the tunnel of an encrypted network
    closed_tunnels: tuple[str, ...] = ()


# `NodeStatus.message` of a node that has left for good. Stored and compared: never reword it.
GONE = "the node left the cluster"


class NodeStatus(Model, frozen=True, kw_only=True):
    """The state of a node, as managers see it.

    `addr` is the node's address on the underlay, the network that connects the nodes. `down_since`
    is the time when the node went down, or None if it is not down.
    """

    state: NodeState = msgspec.field(default_factory=lambda: NodeState.UNKNOWN)
    message: str = ""
    addr: str = ""
    down_since: dt.datetime | None = None
    # Set if the node is down because it fell silent, so that its tasks may still run: the time at
    # which they are replaced, unless their service has a `loss_grace`
    awaited_until: dt.datetime | None = None
    reached_by: str = ""  # id of a node that reaches this silent one, unlike the leader
    reason_code: str = ""  # read it through `reason`: earlier releases neither set nor keep it

    @property
    def reason(self) -> Reason:
        return reason_codes.parse(self.reason_code) or legacy_messages.node_reason(self.message)


class ManagerStatus(Model, frozen=True, kw_only=True):
    """The state of a manager.

    Only `raft_id` and `addr` are stored. The API adds the other fields from Raft's membership.
    """

    leader: bool = False
    reachability: str = ""  # reachable, unreachable or unknown
    addr: str = ""  # HOST:PORT of the manager's cluster listener
    raft_id: str = ""


class Node(Object, frozen=True, kw_only=True):
    """A machine of the cluster.

    `spec.role` is the role that the user wants. `role` is the role that the node's next certificate
    will have.
    """

    spec: NodeSpec = msgspec.field(default_factory=NodeSpec)
    description: NodeDescription = msgspec.field(default_factory=NodeDescription)
    status: NodeStatus = msgspec.field(default_factory=NodeStatus)
    role: Role = msgspec.field(default_factory=lambda: Role.WORKER)
    manager_status: ManagerStatus | None = None
    index: int = 0  # number of the node's subnet, from 1; 0: not allocated yet
    certificate_issued_at: str = ""
    # Digest of the node's last certificate, which can be renewed even after it has expired
    certificate_digest: str = ""
    # Digest of the certificate before the newest one. Until the node uses the newest one, it can
    # renew this one again, even if it has expired.
    certificate_before: str = ""
    # SHA-256 of the secret that cancels an interrupted join; cleared when the node first connects
    join_digest: str = ""
    boot_id: str = ""  # boot id that the node reported with its last session
    # HOST:PORT of the cluster listener that the node reported with its last session
    listener: str = ""
    spec_version: Version | None = None  # changes only when `spec` changes
    # None: unknown, because the node has a release before 0.3.0, or too many volumes to report
    volumes: VolumeInventory | None = None
    checks: NodeCheckResults | None = None  # None: not checked yet

    @property
    def is_unreached(self) -> bool:
        """Whether the node is new, and the overlay has never been seen to work for it."""
        return self.checks is not None and self.checks.is_unreached
