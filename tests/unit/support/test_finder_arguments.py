"""Tests how the finders read `--seeds`."""

import pytest

from tests.support.finders.arguments import parse_seeds


@pytest.mark.parametrize(
    ("text", "seeds"),
    [("3", [0, 1, 2]), ("0-1", [0, 1]), ("7-7", [7]), ("3,7,20-22", [3, 7, 20, 21, 22])],
)
def test_seeds_are_a_count_a_range_or_a_list(text, seeds):
    assert parse_seeds(text) == seeds


@pytest.mark.parametrize("text", ["", "many", "3-", "1,,2", "1-2-3"])
def test_other_texts_are_refused(text):
    with pytest.raises(ValueError, match="invalid literal"):
        parse_seeds(text)
