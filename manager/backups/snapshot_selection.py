"""Finds the snapshots that a user means by a version. Does no I/O."""

import datetime as dt
import re
from collections.abc import Collection, Iterable, Mapping, Sequence

from common.errors import Conflict, NotFound
from common.model.backups import BackupPlan, BackupStatus, Snapshot, backup_version
from manager.store.view import View

LATEST = "latest"
_ANY = ""  # the start of all versions
NEW_VOLUME = dt.timedelta(days=7)  # for so long, "latest" may mean the volume that it has replaced


def is_foreign_snapshot(plan: BackupPlan, snapshot: Snapshot) -> bool:
    """Whether the cluster of `plan` does not descend from `snapshot`, as from that of a drill."""
    ancestors = plan.ancestors or {"": plan.created_at}
    until = ancestors.get(snapshot.plan_id, ancestors[""])
    return snapshot.plan_id != plan.id and snapshot.made_at > until


def choose_snapshots(
    plan: BackupPlan, snapshots: Sequence[Snapshot], names: Collection[str], version: str = LATEST
) -> dict[str, Snapshot]:
    """Return a snapshot for each of `names`, all from the newest backup that fits `version`.

    Volumes of different times might not fit together, such as a database and its log. `version` is
    LATEST, the start of a version, or the start of a snapshot's id. Raises NotFound and Conflict.
    """
    own = [one for one in snapshots if one.name in names]
    for name in sorted({*names} - {one.name for one in own}):
        raise NotFound(f"the repository has no backup of {name}; see: shoal backup ls")
    listing = f"see: shoal backup ls {' '.join(sorted(names))}"
    if not (fitting := _fitting(plan, own, version)):
        raise NotFound(f"{', '.join(sorted(names))} has no version {version[:80]!r}; {listing}")
    runs: dict[object, dict[str, Snapshot]] = {}
    for one in own:
        runs.setdefault((one.made_at, one.plan_id), {})[one.name] = one
    newest = max(fitting, key=lambda one: one.made_at)
    for one in sorted(fitting, key=lambda one: one.made_at, reverse=True):
        if len(run := runs[one.made_at, one.plan_id]) == len({*names}):
            if version.strip().lower() == LATEST and one.made_at < newest.made_at:
                raise Conflict(
                    f"the last backup of all these volumes is {backup_version(one.made_at)}, and "
                    f"{newest.name} has a newer one; choose with --version, or restore each volume "
                    f"by its own name; {listing}"
                )
            return run | {one.name: one}
    raise Conflict(
        f"no such backup has all of {', '.join(sorted(names))}; restore each volume by its own "
        f"name; {listing}"
    )


def choose_for_intervals(
    plan: BackupPlan,
    snapshots: Sequence[Snapshot],
    names: Collection[str],
    version: str,
    groups: Iterable[Collection[str]],
) -> dict[str, Snapshot]:
    """Like `choose_snapshots`, if each of `groups` of volumes has an interval of its own.

    A version then means a time: each group, and all other volumes together, get their newest backup
    up to that time.
    """
    parts = [part for group in groups if (part := {*names}.intersection(group))]
    parts += filter(None, [{*names}.difference(*parts)])
    fitting = _fitting(plan, [one for one in snapshots if one.name in names], version)
    if len(parts) == 1 or not fitting:
        return choose_snapshots(plan, snapshots, names, version)
    until = max(one.made_at for one in fitting)
    earlier = [one for one in snapshots if one.made_at <= until]
    for name in sorted({*names} - {one.name for one in earlier}):
        raise NotFound(
            f"{name} has no version up to {backup_version(until)}; see: shoal backup ls {name}"
        )
    chosen: dict[str, Snapshot] = {}
    for part in parts:
        has_version = any(one.name in part for one in fitting)
        chosen |= choose_snapshots(plan, earlier, part, version if has_version else _ANY)
    return chosen


def names_up_to(
    plan: BackupPlan, snapshots: Sequence[Snapshot], names: Collection[str], version: str
) -> set[str]:
    """Return those of `names` that were backed up at the time of `version`, or earlier."""
    own = [one for one in snapshots if one.name in names]
    until = max((one.made_at for one in _fitting(plan, own, version)), default=None)
    return {one.name for one in own if until is None or one.made_at <= until}


def _fitting(plan: BackupPlan, snapshots: Sequence[Snapshot], version: str) -> list[Snapshot]:
    wanted = version.strip().replace(" ", "T")
    if re.fullmatch(r"[0-9a-f]{8,64}", wanted.lower()):
        return [one for one in snapshots if one.id.startswith(wanted.lower())]
    start = "" if wanted.lower() == LATEST else wanted.upper()
    fitting = [one for one in snapshots if backup_version(one.made_at).startswith(start)]
    exact = [one for one in fitting if backup_version(one.made_at) == start]
    return [one for one in fitting if not is_foreign_snapshot(plan, one)] or exact


def check_not_outdated(view: View, found: Mapping[str, Snapshot]) -> None:
    """Raise Conflict if the cluster has made a later backup than the newest ones, `found`."""
    for name, one in found.items():
        status = view.get(BackupStatus, name)
        if status is not None and status.made_at is not None and status.made_at > one.made_at:
            raise Conflict(
                f"version {backup_version(status.made_at)} of {name} is missing from the "
                "repository, "
                "or cannot be read; the newest one there is --version "
                f"{backup_version(one.made_at)}"
            )


def check_no_data_loss(view: View, found: Mapping[str, Snapshot]) -> None:
    """Raise Conflict if the newest backups, `found`, were made after a loss of data."""
    for name, one in found.items():
        status = view.get(BackupStatus, name)
        if status and status.loss and one.made_at > status.loss.last_good:
            raise Conflict(
                f"volume {name} may have lost its data before its newest backup; for its earlier "
                f"files, add --version {backup_version(status.loss.last_good)}; for the newest "
                "ones, "
                f"--version {backup_version(one.made_at)}"
            )


def check_same_volume(snapshots: Sequence[Snapshot], found: Mapping[str, Snapshot]) -> None:
    """Raise Conflict if the newest backups, `found`, may be of a database that was just set up.

    Who restores a volume that was removed and created again probably wants the earlier one.
    """
    snapshots = [one for one in snapshots if not one.is_foreign]
    for name, one in found.items():
        earlier = [s for s in snapshots if s.name == name and s.key != one.key]
        last = max(earlier, key=lambda s: s.made_at, default=None)
        new = min(s.made_at for s in snapshots if (s.name, s.key) == (name, one.key))
        if last is not None and one.made_at - new < NEW_VOLUME:
            raise Conflict(
                f"volume {name} was removed and created again; for its earlier files, add "
                f"--version {backup_version(last.made_at)}; for the new ones, --version "
                f"{backup_version(one.made_at)}"
            )
