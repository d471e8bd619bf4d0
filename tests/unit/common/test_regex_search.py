"""Compares the bounded search for regular expressions with `re`."""

import random
import re

import pytest

from common.docker.list_filters import name_matches
from common.errors import Invalid
from common.regex_search import search

ATOMS = ("a", "b", "B", ".", "[ab]", "[^a]", "\\d", "\\.", "-")
COUNTS = ("", "", "", "*", "+", "?", "*?", "{2}", "{1,3}", "{2,}")


def expression(rng: random.Random, depth: int) -> str:
    parts = []
    for _ in range(rng.randint(0, 3)):
        atom = rng.choice(ATOMS)
        if depth and rng.random() < 0.3:
            ways = "|".join(expression(rng, depth - 1) for _ in range(rng.randint(1, 2)))
            atom = f"({rng.choice(('', '?:', '?i:'))}{ways})"
        if depth and rng.random() < 0.15:
            parts.append(f"(?{rng.choice('=!')}{expression(rng, depth - 1)}{rng.choice(ATOMS)})")
        elif rng.random() < 0.05:
            parts.append(f"(?<{rng.choice('=!')}{rng.choice(ATOMS) * rng.randint(1, 2)})")
        parts.append(
            rng.choice(("^", "$", "\\b")) if rng.random() < 0.15 else atom + rng.choice(COUNTS)
        )
    return "".join(parts)


def test_the_result_is_that_of_re() -> None:
    rng, results = random.Random(1), []
    for _ in range(600):
        pattern = rng.choice(("", "", "(?i)")) + expression(rng, 2)
        for _ in range(5):
            text = "".join(rng.choices("aab1.-", k=rng.randint(1, 6)))
            results.append(search(pattern, text))
            assert results[-1] == bool(re.search(pattern, text)), (pattern, text)
    assert min(results.count(True), results.count(False)) > 500


def test_an_expression_that_re_would_never_finish_gets_its_answer() -> None:
    assert not name_matches("^(a+)+$", "a" * 100 + "b")
    assert name_matches(".*" * 30 + "b$", "a" * 100 + "b")


def test_too_much_work_is_refused_and_a_wrong_expression_is_plain_text() -> None:
    with pytest.raises(Invalid, match="too complex"):
        name_matches("(((a?){50}){50}){50}", "a" * 100)
    assert name_matches("a(", "a(b")


@pytest.mark.parametrize(
    ("pattern", "matches", "other"),
    [
        ("^web[[:digit:]]+$", "web12", "webd]"),
        ("^[^[:upper:]_]+$", "web", "Web"),
        ("^[[:alnum:]-]+$", "a-1", "a.1"),
        (r"web\z", "web", "web1"),
        (r"a\\z", r"a\z", "a"),
        ("[:digit:]", "d", "1"),
    ],
)
def test_the_named_classes_and_the_end_of_text_are_those_of_go(
    pattern: str, matches: str, other: str
) -> None:
    assert name_matches(pattern, matches)
    assert not name_matches(pattern, other)
