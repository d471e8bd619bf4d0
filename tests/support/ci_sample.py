"""Leaves further random cases and planted bugs to `make check` and `make release-check`."""

from collections import Counter
from collections.abc import Iterable, Sequence

import pytest

_SEEDS_MIN = 4
_MATRIX_STEP = 3


def mark_further_seed(item: pytest.Item) -> None:
    """If the parameter `seed` is a range, CI runs its first quarter. A list of seeds runs whole."""
    for marker in item.iter_markers("parametrize"):
        match marker.args:
            case ("seed", range() as seeds):
                if item.callspec.params["seed"] in seeds[max(len(seeds) // 4, _SEEDS_MIN) :]:
                    item.add_marker("release_check")


def mark_rest_of_matrices(items: Iterable[pytest.Item]) -> None:
    """If a test has the marker `long_matrix`, CI runs every third of the cases that are left."""
    counts: Counter[str] = Counter()
    for item in items:
        if item.get_closest_marker("long_matrix") and not item.get_closest_marker("release_check"):
            test = item.nodeid.partition("[")[0]
            if counts[test] % _MATRIX_STEP:
                item.add_marker("release_check")
            counts[test] += 1


def first_in_ci(*cases: object) -> Sequence[object]:
    """Return `cases` as parameters. All but the first have the marker `release_check`."""
    further = (case if isinstance(case, tuple) else (case,) for case in cases[1:])
    return [cases[0], *(pytest.param(*case, marks=pytest.mark.release_check) for case in further)]
