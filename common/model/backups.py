"""Backups of a cluster and its volumes in a restic repository: what is stored, and the API."""

import datetime as dt

import msgspec

from common.model.base import Model, Object

# Names of backups that are no volumes. No volume has a slash in its name.
CLUSTER = "/cluster"  # the cluster's state and its shared images
REPOSITORY = "/repository"  # only in a `BackupStatus`: the removal of old versions, and its check

SCHEDULE = "0 3 * * *"
KEEP = "7d,4w,6m"
PAUSE_S = 10.0


class Repository(Model, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All that restic needs to open a repository. Only `address` may be shown or logged."""

    address: str  # s3:URL, sftp:USER@HOST:PATH, sftp://USER@HOST:PORT/PATH, or an absolute path
    password: str
    access_key_id: str = ""
    secret_access_key: str = ""
    region: str = ""
    ca_certificate: str = ""  # in PEM, for an S3 server that the nodes do not trust
    ssh_key: str = ""
    known_hosts: str = ""

    def __repr__(self) -> str:
        return f"Repository({self.address!r})"


class RecoveryKit(Model, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All that a user needs besides the repository to get a cluster back."""

    repository: Repository
    # Encrypts the cluster's state once more, because workers get `repository`, and must not read
    # the secrets or the CA's key. It has the form of a backup key, but is never rotated.
    state_key: str

    def __repr__(self) -> str:
        return f"Kit({self.repository.address!r})"


class Snapshot(Model, frozen=True, kw_only=True):
    """A complete backup of one volume, or of CLUSTER. Volumes of one pause have one `made_at`."""

    id: str  # restic's
    name: str  # of the volume, or CLUSTER
    made_at: dt.datetime  # in whole seconds
    size: int  # of the files, in bytes
    stack: str = ""
    key: str = ""  # `VolumeRecord.key`: a volume that is removed and created again gets another
    cluster_id: str
    plan_id: str
    is_foreign: bool = False  # set by the leader: its cluster does not descend from this version
    is_interim: bool = False  # made between the regular ones; see `manager/backups/schedule.py`


class ClusterRestoreState(Model, frozen=True, kw_only=True):
    """What `node add --restore` has decided. With it, the same command continues and reports."""

    snapshot: Snapshot  # the snapshot of the cluster state
    successors: dict[str, str] = {}  # id of a lost node -> id of the new one in its place
    volumes: dict[str, dt.datetime] = {}  # the version of each volume whose restore has begun
    notes: tuple[str, ...] = ()  # for the user
    is_drill: bool = False  # the cluster only reads the repository, and starts no scheduled job


class BackupPlan(Object, frozen=True, kw_only=True):
    """Exists once while backups are enabled.

    A restored cluster gets a plan with another `id`. Snapshots have that id, so that two clusters
    notice if they write to one repository.
    """

    kit: RecoveryKit
    schedule: str  # as in crontab
    keep: str  # see `manager/backups/retention.py`
    # New machines do not have the restored cluster's volumes yet, so no task starts, and no
    # backup is made
    is_recovering: bool = False
    recovery: ClusterRestoreState | None = None  # only in a cluster that was restored from its kit
    # Id of each plan from which this one descends -> until when its versions are this cluster's.
    # The id "" stands for any plan. In plans that 0.4.0 has stored, `created_at` decides.
    ancestors: dict[str, dt.datetime] = {}

    @property
    def is_drill(self) -> bool:
        return self.recovery is not None and self.recovery.is_drill

    def next_ancestors(self, end: dt.datetime) -> dict[str, dt.datetime]:
        """Return the `ancestors` of a plan that continues this one from `end` on."""
        return (self.ancestors or {"": self.created_at}) | {self.id: end}


class VolumeAge(Model, frozen=True, kw_only=True):
    """What shows that a volume has started anew between two backups."""

    created_at: dt.datetime | None = None  # None: a move or restore has brought its files
    oldest_file: dt.datetime | None = None  # the earliest modification time
    files: int = 0


class DataLoss(Model, frozen=True, kw_only=True):
    text: str
    last_good: dt.datetime  # the version before it
    until_size: int = 0  # it is over when the volume has so many bytes again; 0: at no size


class BackupStatus(Object, frozen=True, kw_only=True):
    """The last results for the volume `id`, for CLUSTER or for REPOSITORY."""

    made_at: dt.datetime | None = None  # of the last good backup; see `backup_version`
    size: int = 0  # of its files, in bytes
    warning: str = ""  # about it
    failed_at: dt.datetime | None = None  # of the last attempt, unless that has succeeded
    error: str = ""
    checked_at: dt.datetime | None = None  # of the last good check
    check_result: str = ""  # what it has shown
    check_failed_at: dt.datetime | None = None  # of the last check, unless that has succeeded
    check_error: str = ""
    age: VolumeAge = VolumeAge()  # at the last good backup
    loss: DataLoss | None = None
    waits_for_schedule: bool = False  # an earlier attempt would only fail again, and do harm
    is_damaged: bool = False  # only for REPOSITORY: until a check has read all its data
    # Only for CLUSTER: id of a service -> paths at which its containers had data in no volume
    layer_data: dict[str, tuple[str, ...]] = {}
    # Since 0.6.0: the bytes that the last backup has copied on the node's disk, before sending them
    copy_size: int = 0


def backup_version(made_at: dt.datetime) -> str:
    """Return the name by which users choose a backup, such as 2026-03-01T03:00:00Z."""
    return made_at.astimezone(dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


class BackupPlanCreate(Model, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The body of `POST /shoal/backups`. An empty setting keeps its value, or gets its default."""

    kit: RecoveryKit
    schedule: str = ""
    keep: str = ""


class BackedUpVolume(Model, frozen=True, kw_only=True):
    """A volume that backups cover, or CLUSTER, as the API shows it."""

    name: str
    node: str = ""  # host name of its home
    stack: str = ""
    services: tuple[str, ...] = ()
    status: BackupStatus | None = None
    interval_seconds: int = 0  # from the label shoal.backup.every; 0: only the schedule applies


class MountWithoutBackup(Model, frozen=True, kw_only=True):
    """A volume, the directory of a bind mount, or SERVICE:PATH, that has no backup."""

    name: str
    services: tuple[str, ...]
    reason: str
    is_wanted: bool = False  # a label leaves it out, or a job of the user backs it up


class BackupOverview(Model, frozen=True, kw_only=True):
    """The answer to `GET /shoal/backups`."""

    address: str = ""  # "": backups are not enabled
    schedule: str = ""
    keep: str = ""
    next_at: dt.datetime | None = None
    is_recovering: bool = False
    is_drill: bool = False
    covered: tuple[BackedUpVolume, ...] = msgspec.field(default_factory=lambda: ())
    uncovered: tuple[MountWithoutBackup, ...] = msgspec.field(default_factory=lambda: ())
    note: str = ""  # one line about data without any backup, for `shoal why`; "": there is none
