"""Converts between a `Snapshot` and restic's description of it. Does no I/O."""

import datetime as dt
import re
from urllib.parse import quote, unquote

import msgspec

from common.model.backups import CLUSTER, Snapshot

HOST = "shoal"  # not the node's name, so that a volume that has moved keeps its history
UNFINISHED = "unfinished"
FINISHES = "finishes="  # begins each tag of a marker, before the id of an unfinished snapshot
_MARK = re.compile(FINISHES + "[0-9a-f]{8,64}")
_PATH = re.compile(rf"/volumes/(?P<volume>[a-zA-Z0-9][a-zA-Z0-9_.-]*)|{CLUSTER}")


class ResticSnapshot(msgspec.Struct, frozen=True):
    """An item of `restic snapshots --json`."""

    id: str
    time: dt.datetime
    paths: tuple[str, ...] | None = None
    hostname: str = ""
    tags: tuple[str, ...] | None = None
    original: str | None = None  # the id before its tags were changed

    @property
    def is_unfinished(self) -> bool:
        return UNFINISHED in (self.tags or ())

    @property
    def finished_ids(self) -> tuple[str, ...]:
        """The beginnings of the ids that this snapshot marks as finished."""
        tags = self.tags or () if self.hostname == HOST else ()
        return tuple(tag.removeprefix(FINISHES) for tag in tags if _MARK.fullmatch(tag))


def volume_path_in_snapshot(name: str) -> str:
    """Return the path that the files of the volume `name`, or of CLUSTER, have in snapshots."""
    return CLUSTER if name == CLUSTER else f"/volumes/{name}"


def restic_backup_options(snapshot: Snapshot) -> list[str]:
    """Return the options of `restic backup` that store the fields of `snapshot`."""
    tags = {
        "cluster": snapshot.cluster_id,
        "plan": snapshot.plan_id,
        "stack": snapshot.stack,
        "key": snapshot.key,
        "size": str(snapshot.size),
        "interim": "yes" if snapshot.is_interim else "",
    }
    time = snapshot.made_at.astimezone(dt.UTC).strftime("%Y-%m-%d %H:%M:%S")
    given = [f"--tag={name}={quote(value)}" for name, value in tags.items() if value]
    return ["--host", HOST, "--time", time, *given]


def parse_snapshot(listed: ResticSnapshot) -> Snapshot | None:
    """Return the snapshot, or None if Shoal has not made it."""
    tags = {k: unquote(v) for k, _, v in (tag.partition("=") for tag in listed.tags or ())}
    paths = listed.paths or ()
    path = _PATH.fullmatch(paths[0]) if len(paths) == 1 else None
    is_ours = listed.hostname == HOST and re.fullmatch("[0-9]{1,18}", tags.get("size", ""))
    if path is None or not is_ours or not re.fullmatch("[0-9a-f]{64}", listed.id):
        return None
    return Snapshot(
        id=listed.id,
        name=path["volume"] or CLUSTER,
        made_at=listed.time.astimezone(dt.UTC).replace(microsecond=0),
        size=int(tags["size"]),
        stack=tags.get("stack", ""),
        key=tags.get("key", ""),
        cluster_id=tags.get("cluster", ""),
        plan_id=tags.get("plan", ""),
        is_interim="interim" in tags,
    )
