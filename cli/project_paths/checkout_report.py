"""Tells the leader what it cannot see in the archives: what git tracks, and what is not sent."""

import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

from cli.project_paths.project_directory import UploadSelection
from cli.project_paths.relative_mounts import has_state_suffix
from common.compose.sensitive_names import is_private_key
from common.compose.stack_labels import MountDecision
from common.model.project_mounts import FILES_MAX
from common.model.stack import CheckoutFiles

MODES_RELEASE = "0.8.0"  # older leaders refuse `private_modes`


def describe_checkout(
    root: Path,
    selections: Mapping[str, UploadSelection],
    decisions: Mapping[str, MountDecision],
    *,
    chosen_paths: Collection[str],
    keep_files: bool,
    reports_modes: bool,
) -> CheckoutFiles:
    """Return the report for the paths that were read."""
    tracked: list[str] = []
    unsent: list[str] = []
    deleted: list[str] = []
    state: list[str] = []
    modes: dict[str, int] = {}
    for path, files in selections.items():
        not_checked_out = _limited(files.not_checked_out)
        tracked += _full_names(path, [*files.tracked, *not_checked_out])
        unsent += _full_names(path, _limited([*files.unsent, *not_checked_out]))
        deleted += _full_names(path, files.deleted)
        state += _full_names(path, _written_by_programs(path, files, decisions[path]))
        names = _full_names(path, files.private_modes)
        modes.update(zip(names, files.private_modes.values(), strict=True))
    return CheckoutFiles(
        directory=os.fsencode(root.resolve()).decode(errors="replace"),
        tracked=tuple(tracked),
        unsent=tuple(unsent),
        deleted=tuple(deleted),
        state=tuple(state),
        paths_in_git=tuple(path for path, files in selections.items() if files.is_in_git),
        paths_with_local_run=tuple(
            path for path, files in selections.items() if files.has_local_run
        ),
        chosen_paths=tuple(chosen_paths),
        keep_files=keep_files,
        private_modes=modes if reports_modes else {},
    )


def _limited(names: Collection[str]) -> Collection[str]:
    """Return `names`, or the whole directory in place of more than a request has room for."""
    return names if len(names) <= FILES_MAX else [""]


def _written_by_programs(
    path: str, files: UploadSelection, decision: MountDecision
) -> Iterator[str]:
    """Yield the sent files that a local trial may have made anew, unseen by `git status`."""
    tracked = set(files.tracked)
    for file in files.sent:
        if file.data is None or file.path in tracked:
            continue
        name = f"{path}/{file.path}".removesuffix("/")
        is_state = decision.kind == "volume" and has_state_suffix(name)
        if is_state or (files.is_in_git and is_private_key(name, file.data)):
            yield file.path


def _full_names(path: str, names: Iterable[str]) -> list[str]:
    """Return the names in the project, with a stand-in for bytes that are not UTF-8."""
    joined = (f"{path}/{name}".removesuffix("/") for name in names)
    return [os.fsencode(name).decode(errors="replace") for name in joined]
