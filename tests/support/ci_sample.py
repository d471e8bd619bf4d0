"""Leaves further random cases and planted bugs to `make check` and `make release-check`."""

import os
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest

from tests.support.working_tree import GitError, git

THIRD = "SHOAL_TEST_THIRD"
_SEEDS_MIN = 4
_MATRIX_STEP = 3


def mark_further_seed(item: pytest.Item) -> None:
    """If the parameter `seed` is a range, CI runs its first quarter. A list of seeds runs whole."""
    for marker in item.iter_markers("parametrize"):
        match marker.args:
            case ("seed", range() as seeds):
                if item.callspec.params["seed"] in seeds[max(len(seeds) // 4, _SEEDS_MIN) :]:
                    item.add_marker("release_check")


def choose_third(root: Path) -> int:
    """Return which third of the long matrices CI runs: 1, 2 or 3. The last commit decides."""
    if named := os.environ.get(THIRD):
        if named not in ("1", "2", "3"):
            raise pytest.UsageError(f"{THIRD} is {named!r}; use 1, 2 or 3")
        return int(named)
    try:
        return int(git(root, "rev-parse", "HEAD"), 16) % _MATRIX_STEP + 1
    except GitError:  # an archive has no commit
        return 1


def mark_rest_of_matrices(items: Iterable[pytest.Item], third: int) -> None:
    """If a test has the marker `long_matrix`, CI runs every third of the cases that are left."""
    matrices = defaultdict(list)
    for item in items:
        if item.get_closest_marker("long_matrix") and not item.get_closest_marker("release_check"):
            matrices[item.nodeid.partition("[")[0]].append(item)
    for cases in matrices.values():
        first = (third - 1) % len(cases)  # a test with two cases has no third one
        for index, item in enumerate(cases):
            if index % _MATRIX_STEP != first:
                item.add_marker("release_check")


def first_in_ci(*cases: object) -> Sequence[object]:
    """Return `cases` as parameters. All but the first have the marker `release_check`."""
    further = (case if isinstance(case, tuple) else (case,) for case in cases[1:])
    return [cases[0], *(pytest.param(*case, marks=pytest.mark.release_check) for case in further)]
