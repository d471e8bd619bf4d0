"""Leaves further random cases and planted bugs to `make check` and `make release-check`."""

from collections.abc import Sequence

import pytest

_SEEDS_MIN = 4


def mark_further_seed(item: pytest.Item) -> None:
    """If the parameter `seed` is a range, CI runs its first quarter. A list of seeds runs whole."""
    for marker in item.iter_markers("parametrize"):
        match marker.args:
            case ("seed", range() as seeds):
                if item.callspec.params["seed"] in seeds[max(len(seeds) // 4, _SEEDS_MIN) :]:
                    item.add_marker("release_check")


def first_in_ci(*cases: object) -> Sequence[object]:
    """Return `cases` as parameters. All but the first have the marker `release_check`."""
    further = (case if isinstance(case, tuple) else (case,) for case in cases[1:])
    return [cases[0], *(pytest.param(*case, marks=pytest.mark.release_check) for case in further)]
