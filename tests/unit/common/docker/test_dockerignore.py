"""Tests patterns of `.dockerignore` against a slow but simple implementation of the rules."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.docker.dockerignore import compile_glob, compile_recursive_glob

NAMES = st.sampled_from(["a", "b", "*", "?", "a*", "*b", "*a*b", "a?", "[ab]", "[^a]"])
PATHS = st.lists(st.text(alphabet="ab", min_size=1, max_size=4), min_size=1, max_size=5)


def fits_name(pattern: str, name: str) -> bool:
    if not pattern:
        return not name
    if pattern[0] == "*":
        return any(fits_name(pattern[1:], name[start:]) for start in range(len(name) + 1))
    if not name:
        return False
    if pattern[0] == "[":
        letters, _, rest = pattern[1:].partition("]")
        is_in = name[0] in letters.removeprefix("^")
        return is_in is not letters.startswith("^") and fits_name(rest, name[1:])
    return pattern[0] in ("?", name[0]) and fits_name(pattern[1:], name[1:])


def fits(pattern: list[str], path: list[str]) -> bool:
    """Whether a path matches a pattern.

    `**` stands for any number of names, but at the end for at least one.
    """
    if not pattern:
        return not path
    if pattern[0] == "**":
        if len(pattern) == 1:
            return bool(path)
        return any(fits(pattern[1:], path[start:]) for start in range(len(path) + 1))
    return bool(path) and fits_name(pattern[0], path[0]) and fits(pattern[1:], path[1:])


@settings(derandomize=True, max_examples=500, deadline=None)
@given(st.lists(st.one_of(NAMES, st.just("**")), min_size=1, max_size=5), PATHS)
def test_patterns_match_the_same_paths_as_the_simple_rules(
    pattern: list[str], path: list[str]
) -> None:
    assert bool(compile_recursive_glob("/".join(pattern)).match("/".join(path))) is fits(
        pattern, path
    )


@pytest.mark.parametrize(
    ("pattern", "path"), [("**/a/" * 30 + "b", "a/" * 500), ("*a" * 40 + "b", "a" * 250)]
)
def test_patterns_with_many_stars_are_matched_quickly(pattern: str, path: str) -> None:
    assert compile_recursive_glob(pattern).match(path) is None


@pytest.mark.parametrize(
    ("pattern", "matches", "others"),
    [
        ("**.log", ["a.log", "b/a.log", ".log"], ["a.log.1"]),
        ("**.env*", [".env", "b/.env.local"], ["a.env", "b/a.env.local"]),
        ("**b/c", ["ab/c", "a/b/c"], ["b/c/d"]),
        ("**b/?", ["b/c", "a/b/c"], ["ab/c"]),
    ],
)
def test_double_stars_at_the_start_of_a_name_work_as_with_docker(
    pattern: str, matches: list[str], others: list[str]
) -> None:
    """With another wildcard after them, they only stand for directories."""
    fitting = [path for path in matches + others if compile_recursive_glob(pattern).match(path)]
    assert fitting == matches


def test_too_many_double_stars_inside_names_are_refused() -> None:
    assert compile_recursive_glob("a**b").match("a/x/b")
    with pytest.raises(ValueError, match="too many"):
        compile_recursive_glob("**a**a**a**a**a")
    assert compile_glob("a*").match("ab")
