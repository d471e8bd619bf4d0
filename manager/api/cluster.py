"""Reads and changes the settings of the whole cluster."""

import datetime as dt
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from common.clock import Clock
from common.errors import Invalid, NotSupported, Unavailable
from common.model import extension_labels
from common.model.cluster import (
    CAConfig,
    Cluster,
    ClusterSpec,
    RaftConfig,
    RootCA,
)
from common.model.node import Node, Role
from common.model.task import SECOND
from common.release_versions import is_older
from common.whole_numbers import is_whole_number
from manager.api import validate
from manager.ca import external, revocation, root_rotation
from manager.queries.lookup import version_conflict
from manager.specs.extensions import parse_duration_label, parse_volume_policy
from manager.store.new_fields import (
    AUTO,
    FINISH,
    HOLD,
    NEWEST,
    upgrade_blocker,
    with_finish_limited,
)
from manager.store.store import Store, Tx, View

NewRoot = Callable[[str, str, str], Awaitable[tuple[str, str]]]

CERT_EXPIRY_MIN_NS = 3600 * SECOND
HEARTBEAT_MIN_NS = SECOND // 10
HEARTBEAT_MAX_NS = 60 * SECOND
BACKUP_MIN = dt.timedelta(minutes=1)
_LABELS = (
    extension_labels.REBALANCE,
    extension_labels.UPGRADE,
    extension_labels.BACKUP,
    extension_labels.VOLUMES,
)


class ClusterApi:
    """Reads and changes the cluster's settings, and checks each change first.

    `new_token` creates a join token for a root certificate (PEM). `new_unlock_key` creates an
    unlock key. `new_root` takes a cluster id, a root certificate and its key. It checks and returns
    this certificate and key. If they are empty, it creates new ones.
    """

    def __init__(
        self,
        *,
        store: Store,
        clock: Clock,
        new_token: Callable[[str], str],
        new_unlock_key: Callable[[], str],
        new_root: NewRoot,
    ) -> None:
        self._store = store
        self._clock = clock
        self._new_token = new_token
        self._new_unlock_key = new_unlock_key
        self._new_root = new_root

    def find(self) -> Cluster | None:
        """Return the cluster object, or None if this manager does not have it yet."""
        return _find(self._store.view())

    def get(self) -> Cluster:
        """Return the cluster object.

        Raises Unavailable if this manager does not have the cluster's state yet.
        """
        return _get(self._store.view())

    def node_counts(self) -> dict[str, int]:
        """Return the number of nodes and managers, with the field names of `GET /info`."""
        nodes = self._store.view().find(Node)
        managers = sum(node.spec.role is Role.MANAGER for node in nodes)
        return {"Nodes": len(nodes), "Managers": managers}

    def upgrade_blocker(self) -> str:
        """Return why the cluster does not use the newest release yet, or "" if it does."""
        view = self._store.view()
        cluster = _find(view)
        if cluster is None or not is_older(cluster.release, NEWEST):
            return ""
        why = upgrade_blocker(cluster, view.find(Node))
        return f"the cluster still works as release {cluster.release} of Shoal: {why}"

    def warnings(self) -> list[str]:
        """Return warnings about an unfinished upgrade, and about settings without effect."""
        cluster, found = _find(self._store.view()), [self.upgrade_blocker()]
        if cluster is not None and (kept := cluster.spec.raft.keep_old_snapshots):
            found.append(
                f"--max-snapshots {kept} has no effect: managers keep only the newest snapshot; "
                "to keep older states, run `shoal swarm update --backup 24h`"
            )
        return list(filter(None, found))

    async def update(
        self,
        spec: ClusterSpec,
        version: int,
        *,
        rotate_worker_token: bool = False,
        rotate_manager_token: bool = False,
        rotate_unlock_key: bool = False,
    ) -> Cluster:
        """Change the settings of the cluster. If asked, also replace its tokens or unlock key.

        A new value of `force_rotate`, or a new signing certificate, starts the replacement of the
        root certificate. `manager/ca/root_rotation.py` completes it. If autolock is switched on,
        each manager locks its keys as soon as it learns about the change.

        Raises Conflict if `version` is not the current version of the cluster object. Also raises
        Invalid, NotSupported and Unavailable.
        """
        validate_cluster_spec(spec)
        root = await self._next_root(self.get(), spec.ca_config)

        def write(tx: Tx) -> None:
            cluster = _get(tx)
            if cluster.version.index != version:
                raise version_conflict("the cluster", version)
            _check_change(cluster.spec, spec)
            ca = cluster.root_ca if root is None else root_rotation.begin(cluster.root_ca, *root)
            if rotate_worker_token:
                ca = replace(ca, join_token_worker=self._new_token(ca.certificate))
            if rotate_manager_token:
                ca = replace(ca, join_token_manager=self._new_token(ca.certificate))
            full = normalize_cluster_spec(spec, cluster.spec.raft, cluster.root_ca.certificate)
            _check_signer(ca, full.ca_config)
            labels = with_finish_limited(full.labels, cluster)
            named = replace(full, name=cluster.spec.name, labels=labels)
            unlock_key = self._unlock_key(cluster, spec, rotate=rotate_unlock_key)
            changed = replace(cluster, spec=named, root_ca=ca, unlock_key=unlock_key)
            tx.put(revocation.record_old_cert_lifetime(changed, cluster, self._clock.now()))

        await self._store.update(write)
        return self.get()

    async def _next_root(self, cluster: Cluster, wanted: CAConfig) -> tuple[str, str] | None:
        """Return the next root certificate and its key, or None if the root stays the same."""
        given, key = wanted.signing_ca_cert.strip(), wanted.signing_ca_key.strip()
        if key and not given:
            raise Invalid("there is a key for the root certificate, but no certificate; give both")
        is_new = bool(given) and given != cluster.root_ca.target_root.strip()
        if (
            is_new
            and not key
            and not external.signing_urls(cluster.root_ca, wanted.external_cas, given)
        ):
            raise Invalid(
                "the key of the new root certificate is missing; give it, or the external "
                "authority that has it, with cacert= the same certificate"
            )
        if not is_new and (given or wanted.force_rotate == cluster.spec.ca_config.force_rotate):
            return None
        return await self._new_root(cluster.id, given, key)

    def _unlock_key(self, cluster: Cluster, spec: ClusterSpec, *, rotate: bool) -> str:
        if not spec.encryption_config.auto_lock_managers:
            if rotate and cluster.spec.encryption_config.auto_lock_managers:
                raise Invalid(
                    "cannot rotate the unlock key because this update turns autolock off: its spec "
                    "has no EncryptionConfig.AutoLockManagers = true; send the present spec, as "
                    "GET /swarm shows it, with your changes"
                )
            if rotate:
                raise Invalid("cannot rotate the unlock key because autolock is not turned on")
            return ""
        if cluster.unlock_key and not rotate:
            return cluster.unlock_key
        return self._new_unlock_key()


def validate_cluster_spec(spec: ClusterSpec) -> None:
    """Check the settings of a cluster. Raises Invalid and NotSupported."""
    heartbeat, expiry = spec.dispatcher.heartbeat_period, spec.ca_config.node_cert_expiry
    if heartbeat and not HEARTBEAT_MIN_NS <= heartbeat <= HEARTBEAT_MAX_NS:
        raise Invalid(f"heartbeat period is {heartbeat / SECOND:g} s; use 0.1 s to 60 s")
    if expiry and expiry < CERT_EXPIRY_MIN_NS:
        raise Invalid("certificate expiry is too short; use at least 1h")
    external.check_external_cas(spec.ca_config.external_cas)
    validate.log_driver(spec.task_defaults.log_driver)
    for name, text in spec.labels.items():
        if name == extension_labels.REBALANCE and not is_whole_number(text):
            raise Invalid(f"label {name} = {text[:80]!r} is not a number of moves per minute")
        if name == extension_labels.UPGRADE and text not in (AUTO, HOLD, FINISH):
            raise Invalid(f"label {name} = {text[:80]!r}: use {AUTO}, {HOLD} or {FINISH}")
        if (
            name == extension_labels.BACKUP
            and dt.timedelta() < parse_duration_label(name, text) < BACKUP_MIN
        ):
            raise Invalid(f"label {name} = {text[:80]!r} is too short: use 1m or more, or 0")
        if name == extension_labels.VOLUMES:
            parse_volume_policy(name, text)
        if name.startswith(extension_labels.PREFIX) and name not in _LABELS:
            raise Invalid(f"label {name[:80]!r} of the cluster is not known")


def normalize_cluster_spec(spec: ClusterSpec, raft: RaftConfig, root: str) -> ClusterSpec:
    """Return `spec` as it is stored.

    Times that are 0 are replaced by the defaults. Raft settings that `spec` leaves out are taken
    from `raft`. The signing certificate and its key are removed, because `RootCA` contains them.
    External authorities without a root certificate get `root`, the cluster's current one. Raises
    Invalid and NotSupported for wrong Raft settings.
    """
    config, usual = spec.ca_config, ClusterSpec()
    return replace(
        spec,
        raft=merge_raft_settings(raft, spec.raft),
        dispatcher=spec.dispatcher if spec.dispatcher.heartbeat_period else usual.dispatcher,
        ca_config=replace(
            config,
            node_cert_expiry=config.node_cert_expiry or usual.ca_config.node_cert_expiry,
            signing_ca_cert="",
            signing_ca_key="",
            external_cas=tuple(
                replace(one, ca_cert=one.ca_cert or root) for one in config.external_cas
            ),
        ),
    )


def merge_raft_settings(now: RaftConfig, asked: RaftConfig) -> RaftConfig:
    """Return the settings `now` with the changes in `asked`. Raises Invalid and NotSupported."""
    for field in asked.__struct_fields__:
        if getattr(asked, field) < 0:
            raise Invalid(f"{field.replace('_', ' ')} = {getattr(asked, field)} is less than 0")
    for field in ("election_tick", "heartbeat_tick"):
        if getattr(asked, field) not in (0, getattr(now, field)):
            raise NotSupported(
                f"{field.replace('_', ' ')} = {getattr(asked, field)}: Raft's timing is set in "
                "each daemon's configuration file"
            )
    return replace(
        now,
        keep_old_snapshots=asked.keep_old_snapshots,
        snapshot_interval=asked.snapshot_interval or now.snapshot_interval,
        log_entries_for_slow_followers=(
            asked.log_entries_for_slow_followers or now.log_entries_for_slow_followers
        ),
    )


def _check_signer(ca: RootCA, config: CAConfig) -> None:
    """Raise Invalid if nobody could sign certificates with the current or the next root."""
    for root, key in ((ca.certificate, ca.key), (ca.next_certificate, ca.next_key)):
        if root and not key and not external.signing_urls(ca, config.external_cas, root):
            raise Invalid(
                "only external authorities have the root's key: keep one, or replace the root "
                "with: swarm ca --rotate"
            )


def _check_change(old: ClusterSpec, new: ClusterSpec) -> None:
    if new.name not in ("", old.name):
        raise Invalid(f"the cluster cannot be renamed: {old.name} to {new.name}")


def _find(view: View) -> Cluster | None:
    return next(iter(view.find(Cluster)), None)


def _get(view: View) -> Cluster:
    cluster = _find(view)
    if cluster is None:
        raise Unavailable(
            "this manager does not have the cluster's state yet; try again in a moment"
        )
    return cluster
