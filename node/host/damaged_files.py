"""Finds the files that this node has put aside because they were corrupt."""

from pathlib import Path

from common.disk import state_files

# Directories with Shoal's small files, under the state directory. Directories with users' data are
# not searched.
_PLACES = (
    "agent/*",
    "builds/*",
    "containers/*/*",
    "csi/*/*",
    "images/*",
    "images/blobs/sha256/*",
    "images/steps/*",
    "network/*/*",
    "swarm/*",
    "swarm/raft/timeline",
    "usage-history",
    "usage-history-day",
    "volumes/*/*",
)
_LISTED_MAX = 10


def corruption_warnings(state_dir: Path) -> list[str]:
    """Return warnings about the corrupt files under `state_dir`, for `shoal info`.

    Call it in a thread: it blocks.
    """
    found = state_files.quarantined_files(state_dir, _PLACES)
    lines = [
        f'a damaged file was put aside as {path}: see "Corrupt files" in '
        "docs/operations/recovery.md; this warning ends when you move it away"
        for path in found[:_LISTED_MAX]
    ]
    if len(found) > _LISTED_MAX:
        lines.append(f"{len(found) - _LISTED_MAX} more damaged files were put aside in {state_dir}")
    return lines
