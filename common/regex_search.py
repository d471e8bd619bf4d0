"""Searches for a user's regular expression in a bounded number of steps. Does no I/O.

`re` tries one way after the other, so `(a+)+b` takes hours for a name of forty letters, and no
other thread runs meanwhile. Here, all ways advance together, as a set of positions. `re` only
parses the expression and tests single characters. As in Go, there are no backreferences.
Look-arounds work, because log options that release 0.3.0 has stored can have them.
"""

import functools
import re
from collections.abc import Callable, Iterable
from re import _compiler, _parser  # type: ignore[attr-defined]
from typing import Any

from common.errors import Invalid

LONGEST = 1000  # characters of an expression
_STEPS = 50_000
_SPECIAL = frozenset(".^$*+?{}[]\\|()")
_SINGLE = ("LITERAL", "NOT_LITERAL", "IN", "ANY", "AT")
_ESCAPE_OR_SET = re.compile(r"\\.|\[\^?\]?(?:\\.|\[:\w+:\]|[^\]])*+\]")
_CLASSES = {
    "alnum": "0-9A-Za-z", "alpha": "A-Za-z", "ascii": r"\x00-\x7f", "blank": r" \t-\t",
    "cntrl": r"\x7f\x00-\x1f", "digit": "0-9", "graph": "!-~", "lower": "a-z", "print": " -~",
    "punct": r"!-/:-@\[-`{-~", "space": r" \t-\r", "upper": "A-Z", "word": "_0-9A-Za-z",
    "xdigit": "0-9A-Fa-f",
}  # fmt: skip


class _Search:
    def __init__(self, steps: int) -> None:
        self.text = ""
        self.steps_left = steps


# Takes the positions at which a part of the expression can begin, and returns where it can end.
_Part = Callable[[_Search, set[int]], set[int]]


def search(pattern: str, text: str) -> bool:
    """Whether `pattern` matches any part of `text`. Raises re.error, and Invalid at a limit."""
    return bool(filter_matches(pattern, (text,), _STEPS))


def filter_matches(pattern: str, texts: Iterable[str], steps: int) -> set[str]:
    """Return the `texts` that `search` would accept, with one limit of `steps` for all of them."""
    if _SPECIAL.isdisjoint(pattern):
        return {text for text in texts if pattern in text}
    if len(pattern) > LONGEST:
        raise Invalid(f"{pattern[:80]!r} is too long: an expression can have {LONGEST} characters")
    try:
        run, state, found = _compiled(pattern), _Search(steps), set()
        for state.text in texts:
            if run(state, set(range(len(state.text) + 1))):
                found.add(state.text)
        return found
    except (RecursionError, OverflowError):
        raise Invalid(f"the expression {pattern[:80]!r} is too complex; simplify it") from None


@functools.lru_cache(maxsize=64)
def _compiled(pattern: str) -> _Part:
    try:
        parsed = _parser.parse(_ESCAPE_OR_SET.sub(_from_go, pattern))
    except (OverflowError, ValueError) as error:  # a huge count, or flags that exclude each other
        raise re.error(str(error)) from None
    return _sequence(parsed, parsed.state.flags)


def _from_go(found: re.Match[str]) -> str:
    """Return an escape or a set, such as [[:digit:]], in the syntax of `re`."""
    if found[0] == r"\z":
        return r"\Z"
    return re.sub(r"(?!^)\[:(\w+):\]", lambda name: _CLASSES.get(name[1], name[0]), found[0])


def _sequence(parsed: Any, flags: int) -> _Part:
    parts = [_part(operator, value, flags) for operator, value in parsed]

    def run(state: _Search, at: set[int]) -> set[int]:
        for part in parts:
            state.steps_left -= 1 + len(at)
            if state.steps_left < 0:
                raise OverflowError
            if not (at := part(state, at)):
                break
        return at

    return run


def _part(operator: Any, value: Any, flags: int) -> _Part:
    if operator.name in _SINGLE:
        one = _compiler.compile(_parser.SubPattern(_parser.State(), [(operator, value)]), flags)
        return lambda state, at: {found.end() for n in at if (found := one.match(state.text, n))}
    if operator.name == "SUBPATTERN":
        _, added, removed, inner = value
        return _sequence(inner, (flags | added) & ~removed)
    if operator.name == "BRANCH":
        ways = [_sequence(way, flags) for way in value[1]]
        return lambda state, at: {end for way in ways for end in way(state, at)}
    if operator.name in ("MAX_REPEAT", "MIN_REPEAT"):
        return functools.partial(_repeat, value[0], value[1], _sequence(value[2], flags))
    if operator.name in ("ASSERT", "ASSERT_NOT"):
        direction, inner = value
        back, most = inner.getwidth() if direction < 0 else (0, 0)
        if back != most:
            raise re.error("look-behind requires fixed-width pattern")
        look, is_wanted = _sequence(inner, flags), operator.name == "ASSERT"
        return lambda state, at: {
            n for n in at if (n >= back and bool(look(state, {n - back}))) == is_wanted
        }
    raise re.error(f"{operator.name} is not supported")


def _repeat(least: int, most: int, body: _Part, state: _Search, at: set[int]) -> set[int]:
    # After one round for each character, further rounds change nothing.
    for _ in range(min(least, len(state.text) + 1)):
        at = body(state, at)
    found = set(at)
    for _ in range(most - least):
        if not (at := body(state, at) - found):
            break
        found |= at
    return found
