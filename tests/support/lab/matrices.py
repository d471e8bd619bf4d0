"""Splits the cases of a test between CI and `make release-check`."""

from collections.abc import Collection

import pytest


def split_cases(cases: Collection[object], *, in_ci: Collection[object]) -> list[object]:
    """Return `cases` as parameters. All but those `in_ci` have the marker `release_check`."""
    assert in_ci, "CI has to keep a case"
    assert all(case in cases for case in in_ci), f"{in_ci} has an unknown case"
    return [
        case if case in in_ci else pytest.param(case, marks=pytest.mark.release_check)
        for case in cases
    ]
