"""The settings and keys of the cluster, stored as one object."""

import datetime as dt
from ipaddress import IPv4Interface, IPv4Network, IPv6Network

import msgspec

from common.model.base import Annotations, Model, Object
from common.model.network import INGRESS
from common.model.task import SECOND, LogDriver
from common.release_versions import FIRST


class OrchestrationConfig(Model, frozen=True, kw_only=True):
    task_history_retention_limit: int = msgspec.field(default_factory=lambda: 5)


class DispatcherConfig(Model, frozen=True, kw_only=True):
    """The settings for heartbeats, which agents send to the leader.

    `heartbeat_period` is the time between two heartbeats in nanoseconds. In a cluster with
    thousands of nodes, the leader uses a longer time. A node usually counts as down after three
    missed heartbeats.
    """

    heartbeat_period: int = msgspec.field(default_factory=lambda: SECOND)


class ExternalCA(Model, frozen=True, kw_only=True):
    """An external server that signs certificates.

    The server has the key of the root certificate `ca_cert` (PEM). "" means the cluster's current
    root certificate.
    """

    protocol: str = msgspec.field(default_factory=lambda: "cfssl")
    url: str = msgspec.field(default_factory=str, name="URL")
    options: dict[str, str] | None = None
    ca_cert: str = msgspec.field(default="", name="CACert")


class CAConfig(Model, frozen=True, kw_only=True):
    """The settings of the certificate authority.

    To replace the root certificate by their own, users send `signing_ca_cert` and `signing_ca_key`
    (PEM). The API never returns these two fields. A new value of `force_rotate` creates a new root
    certificate.
    """

    node_cert_expiry: int = msgspec.field(default_factory=lambda: 90 * 24 * 3600 * SECOND)
    external_cas: tuple[ExternalCA, ...] = msgspec.field(default=(), name="ExternalCAs")
    force_rotate: int = 0
    signing_ca_cert: str = ""
    signing_ca_key: str = ""


class EncryptionConfig(Model, frozen=True, kw_only=True):
    auto_lock_managers: bool = msgspec.field(default_factory=bool)


class TaskDefaults(Model, frozen=True, kw_only=True):
    log_driver: LogDriver | None = None


class RaftConfig(Model, frozen=True, kw_only=True):
    """The settings of the Raft log. In a request, 0 means no change.

    `election_tick` and `heartbeat_tick` have no effect: the real times are in the settings of each
    daemon.
    """

    # Number of log entries between two snapshots
    snapshot_interval: int = msgspec.field(default_factory=int)
    keep_old_snapshots: int = msgspec.field(default_factory=int)
    log_entries_for_slow_followers: int = msgspec.field(default_factory=int)
    election_tick: int = msgspec.field(default_factory=int)
    heartbeat_tick: int = msgspec.field(default_factory=int)


USUAL_RAFT = RaftConfig(
    snapshot_interval=10_000,
    log_entries_for_slow_followers=1_000,
    election_tick=10,
    heartbeat_tick=1,
)


class ClusterSpec(Annotations, frozen=True, kw_only=True):
    orchestration: OrchestrationConfig = msgspec.field(default_factory=OrchestrationConfig)
    raft: RaftConfig = msgspec.field(default_factory=RaftConfig)
    dispatcher: DispatcherConfig = msgspec.field(default_factory=DispatcherConfig)
    ca_config: CAConfig = msgspec.field(default_factory=CAConfig)
    task_defaults: TaskDefaults = msgspec.field(default_factory=TaskDefaults)
    encryption_config: EncryptionConfig = msgspec.field(default_factory=EncryptionConfig)


class RootCA(Model, frozen=True, kw_only=True):
    """The root certificates of the cluster, with keys and join tokens.

    Only managers get this object. Clients get `TLSInfo` and the join tokens.

    The root certificate is replaced in steps. First, all nodes learn to trust `next_certificate`.
    Then it moves to `certificate`, and signs the nodes' certificates. The old root certificate
    moves to `former`, and stays there until no node needs it.
    """

    certificate: str  # PEM
    key: str  # PEM; "" if an external authority has the key
    join_token_worker: str
    join_token_manager: str
    next_certificate: str = ""
    next_key: str = ""
    former: tuple[str, ...] = ()  # former root certificates (PEM)

    @property
    def trust_bundle(self) -> str:
        """Return all root certificates that nodes should trust, as one text.

        The current root certificate is first.
        """
        return "".join((self.certificate, self.next_certificate, *self.former))

    @property
    def target_root(self) -> str:
        """Return the root certificate that the cluster has at the end of a replacement."""
        return self.next_certificate or self.certificate

    @property
    def is_rotating(self) -> bool:
        return bool(self.next_certificate or self.former)


NODE_POOL = "10.192.0.0/10"
NODE_PREFIX = 22  # prefix length of each node's subnet in the cluster's `node_pool`


def ingress_address(node_pool: str) -> IPv4Interface:
    """Return the address that all nodes have on the VXLAN for published ports.

    In Docker's API, it is the virtual IP address of services on the ingress network. It is in the
    first subnet of `node_pool`, which belongs to no node.
    """
    pool = IPv4Network(node_pool)
    return IPv4Interface((pool.network_address + 2, pool.prefixlen))


def overlapping_node_subnets(node_pool: str, subnet: IPv4Network | IPv6Network) -> range:
    """Return the numbers of the nodes' subnets in `node_pool` that overlap with `subnet`."""
    pool = IPv4Network(node_pool)
    if not pool.overlaps(subnet):
        return range(0)
    start, bits = int(pool.network_address), 32 - NODE_PREFIX
    first = max(int(subnet.network_address), start) - start
    last = min(int(subnet.broadcast_address), int(pool.broadcast_address)) - start
    return range(first >> bits, (last >> bits) + 1)


def max_node_count(node_pool: str) -> int:
    """Return the maximum number of nodes in a cluster.

    Each node has a subnet of `node_pool`. The first and the last subnet are not for nodes.
    """
    subnets = IPv4Network(node_pool).num_addresses >> (32 - NODE_PREFIX)
    return max(subnets - 2, 0)


class Ingress(Model, frozen=True, kw_only=True):
    """The name and labels of the ingress network.

    The network itself is not stored: its addresses are those of `node_pool`.
    """

    name: str = msgspec.field(default_factory=lambda: INGRESS)
    labels: dict[str, str] = {}


class Cluster(Object, frozen=True, kw_only=True):
    """The settings and keys of the cluster. There is only one such object.

    The nodes in `removed_nodes` are refused until their certificates have expired. Without
    `ingress`, no service can publish ports on all nodes.
    """

    spec: ClusterSpec
    root_ca: RootCA
    default_addr_pool: tuple[str, ...] = ()
    subnet_size: int = 24
    data_path_port: int = 4789
    node_pool: str = NODE_POOL
    ingress: Ingress | None = msgspec.field(default_factory=Ingress)
    unlock_key: str = ""  # key that unlocks managers, or "" without autolock; workers never get it
    # Key that encrypts backups, or "" if none was created yet; workers never get it
    backup_key: str = ""
    # Node id, or ID/manager for a former manager -> time until which it is refused (ISO 8601)
    removed_nodes: dict[str, str] = {}
    # Release whose features the cluster uses. Fields that later releases added are refused.
    release: str = FIRST
    # Whether tasks wait for the home of their volumes if no label shoal.volumes decides. False in
    # clusters from before release 0.3.0, whose users expect a lost node's tasks to be replaced.
    waits_for_homes: bool = False
    # `BackupPlan.ancestors` for the next plan, from the time when backups were disabled
    backup_lineage: dict[str, dt.datetime] = {}
