"""Finds the env files that any checkout may deploy, because git has their old and new values.

That a file is committed is not enough: production may have the values of an edited copy.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from cli.project_paths import git_files
from common.compose import env_files
from common.compose.env_store import EnvStore
from common.errors import Invalid
from common.model.stack_inputs import variables_by_place

_Lines = set[tuple[str, str | None]]


def find(store: EnvStore) -> Iterator[str]:
    """Yield the full paths of such files, if their values differ from the stored ones."""
    if store.inputs is None:
        return
    places = variables_by_place(store.inputs)
    for key, paths in store.sources.items():
        stored = [line for (file, _), line in places.items() if file == key and not line.is_pinned]
        sent = {(line.name, line.text) for line in store.chosen.get(key, ()) if not line.is_pinned}
        if sent == {(line.name, line.text) for line in stored}:
            continue
        for path in map(Path, paths):
            own = (line for line in stored if Path(line.source).name in ("", path.name))
            if _has_committed(path, {(line.name, line.text) for line in own}):
                yield str(path)


def _has_committed(file: Path, lines: _Lines) -> bool:
    for data in git_files.committed_versions(file):
        with contextlib.suppress(Invalid):  # an earlier version may have had an error
            parsed = env_files.parse_lines(data.decode("utf-8-sig", errors="replace"), "")
            lines = lines - {(line.name, line.text) for line in parsed}
        if not lines:
            return True
    return False
