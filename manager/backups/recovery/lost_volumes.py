"""Decides what becomes of the volumes of lost nodes when a cluster is restored. Does no I/O.

A volume's record keeps its copy on the lost node until the files are back. So the records say what
is left to do, and services wait for a volume that has no backup, as for any removed node.
"""

import contextlib
import enum
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from common.errors import Conflict, Invalid, NotFound
from common.model.backups import CLUSTER, BackupPlan, Snapshot, backup_version
from common.model.node import Node
from common.model.service import Service
from common.model.volume import CopyState, VolumeCopy, VolumeRecord, original_volume_name
from manager.backups import coverage, snapshot_selection
from manager.specs import local_volumes
from manager.store.view import Tx, View
from manager.volume_rules import consumers, member_volumes, records, sharing

OPTION = "--restore-version"
_NAMED_MAX = 20


class SkipReason(enum.Enum):
    """Why a volume is not restored. Each value is a message template for the volume names."""

    LEFT_OUT = "these volumes start empty, because a label leaves them out of the backups: {}"
    CACHE = "Redis had no named volume, so these have no backups, and start empty: {}"
    PER_NODE = "each node had its own files in these volumes, and new nodes start without any: {}"
    UNUSED = "no service used these volumes, or these copies of them, so they are not restored: {}"
    MOUNTED = (
        "these volumes had options or a driver; create them in the same way on the new machines, "
        "and then run `shoal volume forget` for each: {}"
    )
    PATH = "backups do not have the directories of bind mounts; create and fill them again: {}"


class RequestedVersions(NamedTuple):
    """The values of the option --restore-version: name -> version, where "" stands for the rest."""

    by_name: Mapping[str, str]

    @classmethod
    def parse(cls, texts: Iterable[str]) -> "RequestedVersions":
        """Raises Invalid."""
        found: dict[str, str] = {}
        for text in texts:
            name, _, version = text.rpartition("=")
            if not re.fullmatch(r"[\w:. -]{1,80}", version) or name in found:
                raise Invalid(
                    f"{OPTION} {text[:80]!r}: write VERSION, {CLUSTER}=VERSION or VOLUME=VERSION, "
                    "once for each name"
                )
            found[name] = version
        return cls(found)

    def version_for(self, names: Collection[str]) -> str:
        """Return the version for `names`, which are restored together."""
        own = (self.by_name[name] for name in sorted(names) if name in self.by_name)
        return next(own, self.by_name.get("", snapshot_selection.LATEST))


def other_versions_hint(
    snapshots: Iterable[Snapshot], name: str, than: Snapshot | None = None
) -> str:
    """Return a sentence that says how to choose another version of `name`."""
    times = {one.made_at for one in snapshots if one.name == name and one != than}
    if not (found := [backup_version(at) for at in sorted(times, reverse=True)]):
        return f"The repository has no other version of {name}"
    others = f"; others are {', '.join(found[1:6])}" if found[1:] else ""
    return f"For another version, add: {OPTION} {name}={found[0]}{others}"


def check_requested_volumes(snapshots: Sequence[Snapshot], wanted: RequestedVersions) -> None:
    """Raise NotFound if the user has named a volume that the repository does not have."""
    for name in sorted(wanted.by_name.keys() - {"", CLUSTER} - {one.name for one in snapshots}):
        raise NotFound(f"{OPTION} {name[:80]}=…: the repository has no backup of such a volume")


def choose_cluster_snapshot(snapshots: Sequence[Snapshot], wanted: RequestedVersions) -> Snapshot:
    """Pick the cluster snapshot to restore. Raises NotFound and Conflict."""
    own = sorted((s for s in snapshots if s.name == CLUSTER), key=lambda one: one.made_at)
    if not own:
        raise NotFound("the repository has no backup of a cluster; check the address in the kit")
    version = wanted.version_for([CLUSTER])
    start = "" if version == snapshot_selection.LATEST else version.replace(" ", "T")
    fitting = [
        s for s in own if backup_version(s.made_at).startswith(start) or s.id.startswith(start)
    ]
    if not fitting:
        raise NotFound(
            f"the cluster has no version {version!r}. {other_versions_hint(own, CLUSTER)}"
        )
    newest = fitting[-1]
    began = {one.plan_id: one.made_at for one in reversed(own)}
    rivals = [s for s in own if began[s.plan_id] < began[newest.plan_id] < s.made_at]
    if rivals and not _is_exact(version):
        original, copy = backup_version(rivals[-1].made_at), backup_version(newest.made_at)
        if original == copy:  # both have the same schedule
            original, copy = rivals[-1].id[:8], newest.id[:8]
        raise Conflict(
            "a restored copy of the cluster, as in a drill, has made backups beside the original. "
            f"For the original, add: {OPTION} {CLUSTER}={original}; for the "
            f"copy: {OPTION} {CLUSTER}={copy}"
        )
    return newest


def _is_exact(version: str) -> bool:
    """Whether `version` names one backup, by its second or by the id of a snapshot."""
    return bool(re.fullmatch(r"[0-9a-f]{8,64}|.{10}[T ]\d\d:\d\d:\d\dZ?", version))


def skip_reason(view: View, record: VolumeRecord, copy: VolumeCopy) -> SkipReason | None:
    """Return what becomes of a copy on a lost node, or None if it is to be restored."""
    services = consumers.services_mounting(view, record.id, view.get(Node, copy.node_id))
    if record.is_bind_mount:
        return SkipReason.PATH
    if copy.state is CopyState.MOUNTED:
        is_plain = any(v.is_plain for s in services if (v := local_volumes.find(s, record.id)))
        return SkipReason.MOUNTED if is_plain else SkipReason.UNUSED
    if coverage.is_excluded(view, record.id):
        is_cache = any(local_volumes.may_be_cache(service.spec) for service in services)
        return SkipReason.CACHE if is_cache else SkipReason.LEFT_OUT
    is_used, home = copy.state is CopyState.USED, record.find_copy(record.home)
    if not services:
        return None if is_used and copy == home else SkipReason.UNUSED
    bound = {
        consumers.consumer_name(service) for service in services_tied_to_volume(view, record.id)
    }
    # Services that their constraints keep apart have a copy each.
    is_own = bound & {*copy.users} - {*(home.users if home is not None else ())}
    if is_used and (is_own or (bound and copy == home)):
        return None
    return SkipReason.PER_NODE if is_used or copy.state is CopyState.FOUND else SkipReason.UNUSED


def services_tied_to_volume(view: View, volume: str) -> list[Service]:
    """Return the services that have to run where the files of `volume` are."""
    return [
        service
        for service in consumers.services_mounting(view, volume)
        if volume
        in sharing.pinned_volumes(
            view, service, local_volumes.first_slot_mounting(service, volume) or 1
        )
    ]


def unrestored_data_notes(view: View, lost: Collection[str]) -> Iterator[str]:
    """Yield a line for each kind of files on the `lost` nodes that do not come back."""
    names: dict[SkipReason, set[str]] = {kind: set() for kind in SkipReason}
    for record in records.list_all(view):
        for copy in (
            () if record.is_bind_mount or original_volume_name(record.id) else record.copies
        ):
            is_given_up = copy.state is CopyState.OLD
            if (
                copy.node_id in lost
                and not is_given_up
                and (kind := skip_reason(view, record, copy))
            ):
                names[kind].add(record.id)
    for service in view.find(Service):  # global services have no records of their directories
        names[SkipReason.PATH] |= {
            name.partition(":")[2] for name in local_volumes.bind_record_names(service)
        }
    yield from (kind.value.format(format_names(found)) for kind, found in names.items() if found)


def format_names(names: Collection[str]) -> str:
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(sorted(names)[:_NAMED_MAX]) + more


def drop_lost_copies(tx: Tx, name: str, lost: Collection[str]) -> None:
    """Drop the copies of the volume `name` on the `lost` nodes for which nothing has to wait."""
    record = old = records.get(tx, name)
    for copy in (copy for copy in old.copies if copy.node_id in lost):
        kind = skip_reason(tx, old, copy)
        if kind is None or (kind is SkipReason.PATH and copy.state is CopyState.USED):
            continue
        record = records.without_copy(record, copy.node_id)
        if kind is SkipReason.MOUNTED and not record.copies:
            # A new node would create a plain, empty volume instead.
            names = tuple(
                sorted(map(consumers.consumer_name, consumers.services_mounting(tx, name)))
            )
            record = records.with_copy(record, replace(copy, state=CopyState.USED, users=names))
            record = replace(record, home=copy.node_id)
    if record != old:
        home = next((copy.node_id for copy in records.copies_in_use(tx, record)), "")
        records.put(tx, replace(record, home=home))


def home_on_lost_node(view: View, record: VolumeRecord) -> VolumeCopy | None:
    """Return the home of a volume, if that is on a removed node and no task has gone elsewhere."""
    copy = record.find_copy(record.home)
    is_awaited = copy is not None and copy.state is CopyState.USED and not record.is_bind_mount
    return copy if is_awaited and view.get(Node, record.home) is None else None


def missing_volumes(view: View) -> dict[str, list[Service]]:
    """Return the volumes and directories that services still lack, each with these services."""
    found = {}
    for record in records.list_all(view):
        awaited = record.copies_in_state(CopyState.USED, CopyState.LEFT)
        if gone := [copy for copy in awaited if view.get(Node, copy.node_id) is None]:
            names = {user for copy in gone for user in copy.users}
            services = consumers.services_mounting(view, record.id)
            found[record.id] = [
                s for s in services if consumers.consumer_name(s) in names
            ] or services
    return {name: services for name, services in found.items() if services}


def choose_volume_snapshots(
    view: View, plan: BackupPlan, snapshots: Sequence[Snapshot], wanted: RequestedVersions
) -> list[dict[str, Snapshot]]:
    """Return the snapshots for the volumes that are left to restore, in groups of one version.

    Raises NotFound if a volume lacks the version that the user wants.
    """
    assert plan.recovery is not None
    state = plan.recovery.snapshot
    # Later snapshots of other plans are those of a copy of the cluster, as in a drill.
    began = min(s.made_at for s in (state, *snapshots) if s.plan_id == state.plan_id)
    own = [s for s in snapshots if s.plan_id == state.plan_id or s.made_at < began]
    own = [one for one in own if not snapshot_selection.is_foreign_snapshot(plan, one)]
    check_requested_volumes(snapshots, wanted)
    newest = {one.name: one.made_at for one in sorted(own, key=lambda one: one.made_at)}
    saved_as = {
        record.id: member_volumes.backup_name(view, record.id) for record in records.list_all(view)
    }
    left = [
        coverage.CoveredVolume(
            record=record, stack="", services=tuple(consumers.services_mounting(view, record.id))
        )
        for record in records.list_all(view)
        if saved_as[record.id] in newest
        if (copy := home_on_lost_node(view, record)) is not None
        # The files in an earlier backup are those that the user has deleted since.
        if copy.is_lost or not copy.is_missing or newest[saved_as[record.id]] >= state.made_at
    ]
    found = []
    for group in coverage.group_by_writers(left):
        names = sorted({saved_as[target.volume] for target in group})
        for chosen in _choose_together(plan, snapshots, own, names, wanted):
            volumes = (target.volume for target in group if saved_as[target.volume] in chosen)
            found.append({volume: chosen[saved_as[volume]] for volume in volumes})
    return found


def _choose_together(
    plan: BackupPlan,
    snapshots: Sequence[Snapshot],
    own: Sequence[Snapshot],
    group: Sequence[str],
    wanted: RequestedVersions,
) -> list[dict[str, Snapshot]]:
    """Return the snapshots for the names in `group`. Only an exact version may be outside `own`."""
    by_version: dict[str, list[str]] = {}
    for name in group:
        by_version.setdefault(wanted.by_name.get(name) or wanted.version_for(group), []).append(
            name
        )
    found = []
    for version, names in by_version.items():
        among = snapshots if _is_exact(version) else own
        # This fails if they were not backed up together.
        with contextlib.suppress(Conflict, NotFound):
            found.append(snapshot_selection.choose_snapshots(plan, among, names, version))
            continue
        for name in names:
            try:
                found.append(snapshot_selection.choose_snapshots(plan, among, [name], version))
            except NotFound as error:
                raise NotFound(
                    f"{name} has no version {version!r}. {other_versions_hint(own, name)}"
                ) from error
    return found
