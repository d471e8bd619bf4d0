"""Tests variables in compose files."""

import contextlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.compose.interpolation import substitute
from common.errors import Invalid

VALUES = {"A": "a", "EMPTY": "", "PORT": "80"}


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ("no variable", "no variable"),
        ("$A ${A}b $PORT:80", "a ab 80:80"),
        ("cost: $$5 $${A}", "cost: $5 ${A}"),
        ("${EMPTY:-x} ${EMPTY-x} ${NONE:-x} ${NONE-x} ${A:-x}", "x  x x a"),
        ("${NONE:-${EMPTY:-deep}} ${A:-${NONE:?not asked for}}", "deep a"),
        ("${A:+with} ${EMPTY:+with} ${EMPTY+with} ${NONE+with}", "with  with "),
        ("${A:?missing} ${EMPTY?missing}", "a "),
        ("${NONE}|$NONE", "|"),
        ("${NONE:-a:b}", "a:b"),
    ],
)
def test_variables_are_replaced_by_their_values(text: str, filled: str) -> None:
    assert substitute(text, VALUES) == filled


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("${NONE:?give it a key}", "variable NONE: give it a key"),
        ("${EMPTY:?}", "variable EMPTY: is not set"),
        ("${NONE?see ${A}}", "variable NONE: see a"),
        ("${A", "not closed"),
        ("${A/b}", "write ${A:-default}"),
        ("${}", "names no variable"),
        ("${1A}", "names no variable"),
    ],
)
def test_missing_or_invalid_variables_are_refused(text: str, says: str) -> None:
    with pytest.raises(Invalid) as caught:
        substitute(text, VALUES)
    assert says in str(caught.value)


def test_unset_variables_without_a_default_are_reported() -> None:
    heard: list[str] = []
    substitute("$NONE ${NONE:-x} $EMPTY ${OTHER}", VALUES, heard.append)
    assert heard == ["NONE", "OTHER"]


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ("a$", "a$"),
        ("ab$%c $ $1 $-", "ab$%c $ $1 $-"),
        ("${NONE:-$2y$05$%cj}", "$2y$05$%cj"),
        ("${NONE:-{{.Node}}}", "{{.Node}}"),
        ('${A:-{"a": {}}}|', "a|"),
        ("${NONE:-{}", "{"),
    ],
)
def test_a_dollar_sign_without_a_variable_stays(text: str, filled: str) -> None:
    assert substitute(text, VALUES) == filled


def test_the_length_and_nesting_of_variables_are_limited() -> None:
    large = {"A": "a" * 1000}
    assert len(substitute("$A" * 1000, large)) == 1_000_000
    with pytest.raises(Invalid, match="longer than 1 MiB with its variables"):
        substitute("$A" * 1100, large)
    with pytest.raises(Invalid, match="more than 20 deep"):
        substitute("${B:-" * 30 + "}" * 30, large)


@settings(max_examples=200, deadline=None, derandomize=True)
@given(text=st.text(alphabet=r"$\{}ABa:-+?1 '", max_size=20))
def test_variables_in_any_text_are_replaced_or_refused(text: str) -> None:
    """Two dollar signs always stand for one."""
    with contextlib.suppress(Invalid):
        substitute(text, VALUES)
    assert substitute(text.replace("$", "$$"), VALUES) == text
