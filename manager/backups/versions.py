"""Finds the snapshots that a user means by a version. Does no I/O."""

import re
from collections.abc import Collection, Sequence

from common.errors import Conflict, NotFound
from common.model.backups import BackupPlan, Snapshot, version_of

LATEST = "latest"


def is_stray(plan: BackupPlan, snapshot: Snapshot) -> bool:
    """Whether a restored copy of this cluster, as in a drill, has made `snapshot`."""
    return snapshot.plan_id != plan.id and snapshot.made_at > plan.created_at


def choose(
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
    wanted = version.strip().replace(" ", "T")
    if re.fullmatch(r"[0-9a-f]{8,64}", wanted.lower()):
        fitting = [one for one in own if one.id.startswith(wanted.lower())]
    else:
        start = "" if wanted.lower() == LATEST else wanted.upper()
        fitting = [s for s in own if version_of(s.made_at).startswith(start)]
        fitting = [one for one in fitting if not is_stray(plan, one)]
    if not fitting:
        raise NotFound(f"{', '.join(sorted(names))} has no version {version[:80]!r}; {listing}")
    runs: dict[object, dict[str, Snapshot]] = {}
    for one in own:
        runs.setdefault((one.made_at, one.plan_id), {})[one.name] = one
    newest = max(fitting, key=lambda one: one.made_at)
    for one in sorted(fitting, key=lambda one: one.made_at, reverse=True):
        if len(run := runs[one.made_at, one.plan_id]) == len({*names}):
            if wanted.lower() == LATEST and one.made_at < newest.made_at:
                raise Conflict(
                    f"the last backup of all these volumes is {version_of(one.made_at)}, and "
                    f"{newest.name} has a newer one; choose with --version, or restore each volume "
                    f"by its own name; {listing}"
                )
            return run | {one.name: one}
    raise Conflict(
        f"no such backup has all of {', '.join(sorted(names))}; restore each volume by its own "
        f"name; {listing}"
    )
