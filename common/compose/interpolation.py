"""Fills variables into texts of compose files.

$NAME ${NAME}       value of the variable; empty, with a note, if it is not set
${NAME:-text}       text if it is empty or not set       ${NAME-text}    if it is not set
${NAME:?message}    error if it is empty or not set      ${NAME?message} if it is not set
${NAME:+text}       text if it is set and not empty      ${NAME+text}    if it is set
$$                  a dollar sign

Any other $ stays a dollar sign, but ${ without one of these forms is an error.
"""

import difflib
import re
from collections.abc import Callable, Collection, Mapping

from common.compose.error_collector import ComposeProblems, Keys
from common.compose.sensitive_names import may_protect
from common.errors import Invalid

LETTERS_MAX = 1 << 20  # maximum length of one text after variables are filled in
DEPTH_MAX = 20  # maximum depth of variables in the defaults of other variables
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_REFERENCE = re.compile(rf"\$\$|\$\{{?({_NAME.pattern})")
_BRACES = re.compile(r"[{}]")
_OPERATOR = re.compile(r":?[-?+]")
_SIMILAR = 0.8  # one wrong letter in five
_COMPARED_MAX = 1000  # names; among more, a typing error is assumed

Unset = Callable[[str], object]


def substitute(
    text: str, values: Mapping[str, str], unset: Unset = lambda _: None, depth: int = 0
) -> str:
    """Return `text` with its variables filled in. Raises Invalid.

    `unset` is called with the name of each variable that is not set, if the text has it as $NAME or
    ${NAME}.
    """
    if "$" not in text:
        return text
    if depth > DEPTH_MAX:
        raise Invalid(f"has variables in defaults more than {DEPTH_MAX} deep")
    result, place, letters = [], 0, len(text)
    while (dollar := text.find("$", place)) >= 0:
        result.append(text[place:dollar])
        filled, place = _variable(text, dollar + 1, values, unset, depth)
        letters += len(filled)
        if letters > LETTERS_MAX:
            why = f"is longer than {LETTERS_MAX >> 20} MiB with its variables filled in"
            raise Invalid(f"{text[:40]!r}… {why}")
        result.append(filled)
    return "".join(result) + text[place:]


def variable_names(text: str) -> set[str]:
    """Return the names of the variables that `text` refers to."""
    return set(_REFERENCE.findall(text)) - {""}


def _variable(
    text: str, place: int, values: Mapping[str, str], unset: Unset, depth: int
) -> tuple[str, int]:
    """Return the value of the variable after a `$`, and the position after the variable."""
    if text.startswith("$", place):
        return "$", place + 1
    if not text.startswith("{", place):
        found = _NAME.match(text, place)
        return ("$", place) if found is None else (_plain(found[0], values, unset), found.end())
    end = _closing(text, place + 1)
    inner = text[place + 1 : end]
    found = _NAME.match(inner)
    if found is None:
        raise Invalid(f"${{{inner}}} names no variable; write $${{ for the text ${{")
    name, rest = found[0], inner[found.end() :]
    if not rest:
        return _plain(name, values, unset), end + 1
    operator = _OPERATOR.match(rest)
    if operator is None:
        raise Invalid(f"${{{inner}}} is not known; write ${{{name}:-default}}")
    word = rest[operator.end() :]
    there = bool(values.get(name)) if operator[0].startswith(":") else name in values
    match operator[0][-1]:
        case "-":
            filled = values[name] if there else substitute(word, values, unset, depth + 1)
            return filled, end + 1
        case "+":
            return (substitute(word, values, unset, depth + 1) if there else ""), end + 1
        case _:
            if not there:
                why = substitute(word, values, unset, depth + 1)
                raise Invalid(f"variable {name}: {why or 'is not set; set it, or add it to .env'}")
            return values[name], end + 1


def _plain(name: str, values: Mapping[str, str], unset: Unset) -> str:
    if name not in values:
        unset(name)
    return values.get(name, "")


def _closing(text: str, place: int) -> int:
    """Return the position of the brace that closes the open brace before `place`.

    Inner pairs of braces are skipped. If the open brace is never closed, return the position of the
    first closing brace. Raises Invalid if there is none.
    """
    depth = 1
    first = -1
    for brace in _BRACES.finditer(text, place):
        depth += 1 if brace[0] == "{" else -1
        if not depth:
            return brace.start()
        if brace[0] == "}" and first < 0:
            first = brace.start()
    if first < 0:
        raise Invalid(f"{text[:80]!r}: a ${{ is not closed; write $${{ for the text ${{")
    return first


def note_unset_variable(
    problems: ComposeProblems, name: str, keys: Keys, text: str, given: Collection[str]
) -> None:
    """Report that `text` at `keys` uses the variable `name`, which is not set.

    Published files pass on many optional settings, as in `THEME: ${THEME}`, which need no action.
    `given` are the names that the project's env files set.
    """
    note = f"variable {name} is not set: it is empty (write ${{{name}:-}} to say so)"
    if note in problems.urgent:
        return
    if _is_optional_setting(name, keys, text, given):
        problems.add_verbose_note((), note)
    else:
        problems.add_note((), note, is_urgent=True)


def _is_optional_setting(name: str, keys: Keys, text: str, given: Collection[str]) -> bool:
    if not given:  # the whole env file may have been forgotten
        return False
    # An anchor is judged where a service uses it.
    if str(keys[0]).startswith("x-"):
        return True
    if keys[2:-1] not in (("environment",), ("build", "args")):
        return False
    is_whole_value = re.fullmatch(rf"([^=$]+=)?\$({name}|\{{{name}\}})", text)
    if not is_whole_value or may_protect(f"{keys[-1]} {text}"):
        return False
    return not _may_be_misspelt(name, given)


def _may_be_misspelt(name: str, given: Collection[str]) -> bool:
    if len(given) > _COMPARED_MAX:
        return True
    others = [other.upper() for other in given]
    return bool(difflib.get_close_matches(name.upper(), others, 1, _SIMILAR))
