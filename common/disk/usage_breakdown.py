"""Finds out which of Shoal's files use a disk, and says how to free their space."""

import contextlib
import shlex
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from common.disk.disk_usage import disk_usage
from common.disk.mount_table import read_mounts

_NAMED = 3  # maximum number of kinds of files in one message
_SMALL = 10_000_000  # messages do not mention kinds of files that use fewer bytes
_LOGS = "container.log*"  # the files of a log, in the directory of its container


class _Kind(NamedTuple):
    name: str
    command: str = ""  # command that removes or lists files of this kind


_LIST = "shoal system df --verbose"
# The keys are directories under the state directory, but the logs are in `containers`, and the
# copies in `volumes`.
_KINDS = {
    "images": _Kind("images", "shoal image prune --all"),
    "logs": _Kind("logs of containers", _LIST),
    "agent/logs": _Kind("logs of deleted tasks"),
    "containers": _Kind("files of containers", _LIST),
    "volumes": _Kind("volumes", _LIST),
    "copies": _Kind("temporary copies of volumes"),
    "restic": _Kind("the cache of backups"),
    "builds": _Kind("caches of builds", "shoal system prune --all"),
    "backups": _Kind("backups of the cluster"),
    "swarm": _Kind("the cluster's log"),
}


class DiskConsumer(NamedTuple):
    """A container's log, its files, a volume, or all files of another kind."""

    kind: str
    size: int
    name: str = ""  # of the container or volume
    directory: Path = Path()  # of the container


def measure(state_dir: Path, place: Path, names: Mapping[str, str] = {}) -> list[DiskConsumer]:
    """Return what Shoal has in `state_dir`, as far as it is on the same disk as `place`.

    `names` has the names of containers by their ids. Raises OSError. Call it in a thread: it
    reads the size of every file.
    """
    disk, found = place.stat().st_dev, list[DiskConsumer]()
    for kind in _KINDS:
        # An unreadable file must not prevent the warning that the disk is full.
        with contextlib.suppress(OSError):
            directory = (state_dir / kind).resolve()
            is_own = kind not in ("logs", "copies")
            if is_own and directory.is_dir() and directory.stat().st_dev == disk:
                found += _of_kind(kind, directory, names)
    return found


def _of_kind(kind: str, directory: Path, names: Mapping[str, str]) -> Iterator[DiskConsumer]:
    if kind == "containers":
        for one in directory.iterdir():
            name = names.get(one.name, one.name)
            # The rest is small, but for `rootfs`, where the image's files may be mounted.
            yield DiskConsumer(kind, disk_usage(one / "upper", holes=False), name)
            yield DiskConsumer("logs", log_size(one), name, one)
    elif kind == "volumes":
        # A mounted volume has its files elsewhere, perhaps on a server that does not answer.
        mounted = {Path(mount.point).parent for mount in read_mounts()}
        for one in directory.iterdir():
            if one not in mounted:
                # Backups, restores and moves work under names that no volume can have.
                of = "copies" if one.name.startswith(".") else kind
                yield DiskConsumer(of, disk_usage(one, holes=False), one.name)
    else:
        yield DiskConsumer(kind, disk_usage(directory, holes=False))


def log_size(directory: Path) -> int:
    """Return the size of the log of the container with this `directory`. It blocks."""
    total = 0
    for path in directory.glob(_LOGS):
        with contextlib.suppress(FileNotFoundError):  # the log was rotated meanwhile
            total += path.stat().st_size
    return total


def totals_by_kind(found: Iterable[DiskConsumer]) -> dict[str, int]:
    """Return the size in bytes of each kind of files."""
    sizes: dict[str, int] = {}
    for one in found:
        sizes[one.kind] = sizes.get(one.kind, 0) + one.size
    return sizes


def describe_largest(sizes: Mapping[str, int]) -> str:
    """Return a text with the largest kinds of files, such as "images 12.1 GB, volumes 3.0 GB"."""
    named = _by_size(sizes)[:_NAMED]
    return ", ".join(f"{_KINDS[kind].name} {format_size(sizes[kind])}" for kind in named)


def cleanup_command(sizes: Mapping[str, int]) -> str:
    """Return the command that removes or lists files of the largest kind that has one, or ""."""
    return next((_KINDS[kind].command for kind in _by_size(sizes) if _KINDS[kind].command), "")


def cleanup_advice(found: list[DiskConsumer]) -> str:
    """Name the largest consumer of the largest kind, and what frees its space on its node.

    Return "" if nothing is large.
    """
    kind = next((kind for kind in _by_size(totals_by_kind(found)) if _KINDS[kind].command), "")
    if not kind:
        return ""
    one = max((one for one in found if one.kind == kind), key=lambda one: one.size)
    # A node removes the images that it can spare by itself, so a runaway file is the better hint.
    named = [other for other in found if other.name and 2 * other.size > one.size]
    if kind == "images" and named:
        one = max(named, key=lambda other: other.size)
        kind = one.kind
    size, name = format_size(one.size), shlex.quote(one.name)
    match kind:
        case "logs":
            return (
                f"the log of container {name} takes {size}: as root, `truncate -s 0 "
                f"{shlex.quote(str(one.directory))}/{_LOGS}` empties it, and the log options "
                "max-size and max-file limit it"
            )
        case "containers":
            return (
                f"container {name} has written {size} outside its volumes: `shoal diff {name}` "
                f"lists the files, and `shoal rm --force {name}` deletes them with the container"
            )
        case "volumes":
            return (
                f"volume {name} takes {size}: delete data with the program that uses it, or "
                "with `shoal stack run`, or enlarge the disk"
            )
        case "images":  # the build cache keeps layers there, too
            return (
                f"images take {size}: `{_KINDS['builds'].command}` removes stopped containers and "
                f"the build cache, too; `{_KINDS[kind].command}` only images that no container uses"
            )
        case _:
            return (
                f"caches of builds take {size}: `{_KINDS[kind].command}` removes them, along with "
                "stopped containers, and unused images and networks"
            )


def format_size(size: int) -> str:
    return f"{size / 1e9:.1f} GB" if size >= 1e9 else f"{size / 1e6:.0f} MB"


def _by_size(sizes: Mapping[str, int]) -> list[str]:
    """Return the kinds of files that use at least _SMALL bytes, the largest first."""
    found = [kind for kind in _KINDS if sizes.get(kind, 0) >= max(_SMALL, 1)]
    return sorted(found, key=lambda kind: -sizes[kind])
