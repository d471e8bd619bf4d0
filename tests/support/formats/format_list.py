"""Lists all formats in which Shoal stores or sends data, by names that never change.

    python -m tests.support.formats.format_list RELEASE

writes their description to tests/data/formats/RELEASE.json.
"""

import sys

import msgspec

from common.compose.stack_labels import MountDecision
from common.config import DaemonConfig
from common.model.audit import AuditRecord
from common.model.backups import RecoveryKit
from common.model.project_mounts import ProjectMount
from common.protocol.ca import (
    IssueCertRequest,
    IssuedCertificate,
    LeaveRequest,
    RaftJoin,
    RaftJoined,
    ReadIndex,
    RenewCertRequest,
    WithdrawJoin,
)
from common.protocol.dispatcher import EncodedAssign, FromAgent, ToAgent
from common.protocol.endpoint_table import NetworkChange
from common.protocol.local_volumes import VolumeCopyMetadata
from common.protocol.manager_addresses import ManagerListNotice, ManagerListReply
from common.protocol.usage_history import RouteTraffic, UsageSeries
from common.state_backups.backup_file import BackupSummary, _End, _Header
from manager.history.recorder import _Saved as SavedTimeline
from manager.raft.keyring import _Blob, _File, _Keys
from manager.raft.message import Configuration, Envelope, HardState
from manager.raft.snapshot_file import _Description
from manager.raft.wal import RecordKind, SegmentHeader
from manager.store.tables import KINDS
from node.membership.credentials.identity import NodeIdentity
from node.membership.join_attempts import SavedAttempts
from tests.support.formats import format_examples as examples
from tests.support.formats.format_shapes import Example, Formats, Keywords, Settings, describe
from tests.support.paths import DATA
from worker.agent.usage_history import _Saved as SavedUsage
from worker.builder.last_builds import LastBuild
from worker.engine.logs.forwarder import LogCheckpoint
from worker.engine.model.container import ContainerRecord, ContainerState
from worker.images.store.build_cache import CachedStep
from worker.images.store.index import StoreIndex
from worker.network.controller.attached_networks import ClusterMembership
from worker.network.local.config_only import ConfigOnlyNetwork
from worker.network.local.spec import LocalNetwork
from worker.network.overlay.overlay import OverlayRecord
from worker.network.sandbox.sandbox import SandboxRecord
from worker.pressure.disk_holds import Hold
from worker.runtime.oci.containers import RuntimeState
from worker.runtime.state_file import ProcessRecord
from worker.volumes.api_json import Volume
from worker.volumes.cluster_volumes import _MountRecord
from worker.volumes.project_files.project_file_record import Record as ProjectFileRecord
from worker.volumes.transfer.stream_format import Item

RELEASES = DATA / "formats"

LABELS = {
    "shoal.depends_on": "db:healthy",
    "shoal.loss_grace": "30s",
    "shoal.volumes": "home",
    "shoal.volumes.with": "shop_worker",
    "shoal.stateful": "on",
    "shoal.data_version": "17",
    "shoal.replicated": "etcd",
    "shoal.sources": "5d41402abc4b2a76b9719d911017c592",
    "shoal.autoscale": "2-10",
    "shoal.autoscale.cpu": "60%",
    "shoal.autoscale.memory": "200m",
    "shoal.autoscale.cooldown": "5m",
    "shoal.schedule": "0 3 * * *",
    "shoal.schedule.overlap": "allow",
    "shoal.schedule.history": "5",
    "shoal.time_limit": "30m",
    "shoal.rebalance": "off",
    "shoal.network_of": "vpn",
    "shoal.near": "db",
    "shoal.near.preferred": "cache",
    "shoal.apart": "web:node.labels.zone",
    "shoal.apart.preferred": "api",
    "shoal.strategy": "pack",
    "shoal.devices": "/dev/fuse",
    "shoal.privileged": "on",
    "shoal.api": "deploy",
    "shoal.api.stacks": "shop,blog",
    "shoal.open_to": "shop,blog",
    "shoal.publish.at": "10.0.0.0/8",
    "shoal.publish.over": "on",
    "shoal.backup": "30 3 * * *",
    "shoal.backup.by": "restic",
    "shoal.backup.before": "pg_dump -f /data/dump",
    "shoal.backup.restore": "restic restore latest",
    "shoal.backup.every": "15m",
    "shoal.backup.of": "db",
    "shoal.run.of": "db",
    "shoal.route": "app.example.com:8000,app.example.com/api:9000",
    "shoal.route.cert": "tls",
    "shoal.route.redirect": "www.example.com",
    "shoal.route.strip": "on",
    "shoal.route.page": "sorry",
    "shoal.route.password": "login",
    "shoal.route.check": "/health",
    "shoal.route.timeout": "30m",
    "shoal.route.allow": "10.0.0.0/8,2001:db8::/32",
    "shoal.route.rate_limit": "300/m",
    "shoal.route.sticky": "on",
    "shoal.route.protocol": "grpc",
    "shoal.route.hsts": "180d",
    "shoal.route.compress": "on",
    "shoal.route.log": "500ms",
    "shoal.route.trusted": "10.0.0.0/8",
}
NAMED_ROUTES = {
    "shoal.route": "bücher.example:8000,admin=bücher.example/admin:8000",
    "shoal.route.allow": "10.0.0.0/8",
    "shoal.route.admin.allow": "off",
    "shoal.route.admin.password": "login",
}

FORMATS: Formats = {
    # The managers' store and log
    **{f"{kind.name} in the store": kind.type for kind in KINDS},
    "entry of the store": Example(examples.entry, examples.read_entry),
    "snapshot of the store": Example(examples.snapshot),
    "labels of services": Example(lambda: LABELS, examples.read_labels),
    "labels of named routes": Example(lambda: NAMED_ROUTES, examples.read_labels),
    "label shoal.paths": dict[str, MountDecision],
    "label shoal.project_mounts": tuple[ProjectMount, ...],
    "archive of project files": Example(examples.project_archive, examples.read_project_archive),
    "raft message": Envelope,
    "raft membership": Configuration,
    "raft state": HardState,
    "raft log header": SegmentHeader,
    "raft log kinds of records": RecordKind,
    "raft log records": Example(examples.log_records, examples.read_log_records),
    "raft snapshot header": _Description,
    "keyring file": _File,
    "keyring keys": _Keys,
    "keyring sealed key": _Blob,
    "keyring locked": Example(examples.locked_keys, examples.read_locked_keys),
    "timeline": SavedTimeline,
    "audit record": AuditRecord,
    # Backups
    "backup summary": BackupSummary,
    "backup header": _Header,
    "backup end": _End,
    "recovery kit": RecoveryKit,
    # Between daemons
    "agent to manager": FromAgent,
    "manager to agent": ToAgent,
    "manager to agent, encoded": EncodedAssign,
    "certificate request": IssueCertRequest,
    "certificate renewal": RenewCertRequest,
    "certificate answer": IssuedCertificate,
    "withdrawal of a join": WithdrawJoin,
    "manager join request": RaftJoin,
    "manager join answer": RaftJoined,
    "leave notice": LeaveRequest,
    "read index answer": ReadIndex,
    "manager notice": ManagerListNotice,
    "manager notice answer": ManagerListReply,
    "digests of tables": Example(examples.digests),
    "digest of a task with its own ports": Example(examples.digest_with_ports),
    "digest of a node with more addresses": Example(examples.digest_with_addresses),
    "paths between daemons": Example(examples.paths),
    "frame between managers": Example(examples.frame),
    "usage of the last hour": UsageSeries,
    "traffic of a route": RouteTraffic,
    "item of a moving volume": Item,
    # A node's files
    "run-dir and state-dir": Example(examples.paired_directories),
    "usage-history": SavedUsage,
    "disk-holds.json": dict[str, Hold],
    "swarm/state.json": NodeIdentity,
    "join-attempts.json": SavedAttempts,
    "agent journal": Example(examples.agent_journal),
    "containers/ID/container.json": ContainerRecord,
    "containers/ID/state.json": ContainerState,
    "containers/ID/config.json": Example(
        examples.container_configuration, examples.read_container_configuration
    ),
    "containers/ID/keeper.json": Keywords(ProcessRecord),
    "containers/ID/keeper.json as it is written": Example(examples.shim_record),
    "containers/ID/container.log": Example(examples.log_file, examples.read_log_file),
    "containers/ID/forwarded.json": LogCheckpoint,
    "volumes/NAME/volume.json": Volume,
    "volumes/NAME/mark.json": VolumeCopyMetadata,
    "volumes/NAME/project-files.json": ProjectFileRecord,
    "volumes/NAME/mounted.lost": Example(examples.lost_mount),
    "csi/ID/volume.json": _MountRecord,
    "builds/last-builds.json": dict[str, LastBuild],
    "images/index.json": StoreIndex,
    "images/steps/KEY": CachedStep,
    "network/configs": ConfigOnlyNetwork,
    "network/networks": LocalNetwork,
    "network/overlays": OverlayRecord,
    "network/sandboxes": SandboxRecord,
    "network/state/member.json": ClusterMembership,
    "network/state/table.json": NetworkChange,
    "shoald.toml": Settings(DaemonConfig),
    # Between the daemon and the shim, and what shoal-runtime keeps
    "keeper requests": Example(examples.shim_requests, examples.read_shim_requests),
    "keeper event": Example(examples.shim_event),
    "keeper state for its new code": Example(examples.shim_state, examples.read_shim_state),
    "shoal-runtime state.json": Keywords(RuntimeState),
}


def write(release: str) -> None:
    """Write the description of all formats. Tests compare later code with it."""
    text = msgspec.json.format(msgspec.json.encode(describe(FORMATS)), indent=1)
    (RELEASES / f"{release}.json").write_bytes(text + b"\n")


if __name__ == "__main__":
    write(sys.argv[1])
