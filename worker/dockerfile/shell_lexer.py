"""Splits texts of a Dockerfile into words, and replaces variables by their values. Does no I/O.

These forms are supported: `$name`, `${name}`, `${name:-word}`, `${name:+word}`, `${name:?message}`,
`${name#pattern}` (also with `##`, `%` or `%%`) and `${name/pattern/text}` (also with `//`).

A variable that is not set has an empty value. In the forms with a colon, an empty variable counts
as not set. The same forms without the colon, such as `${name-word}`, treat it as set.
"""

import dataclasses
import re
from collections.abc import Iterator, Mapping

_NAME = re.compile(r"[^\W\d]\w*|\d+|[@*#?\-$!]")
MAX_DEPTH = 100  # maximum depth of variables within variables, such as ${a:-${b:-…}}
MAX_MATCHED = 8 * 1024  # maximum length of a value to which a pattern is applied, as in ${a#b}
_MODIFIERS = (":-", ":+", ":?", "-", "+", "?", "#", "%", "/")
MAX_ADDED = 4 * 1024 * 1024  # characters that variables and port ranges can add to one build
_COMPARISONS = 16  # how many steps of a search for a pattern count as one character
_ORDINARY = re.compile(r"[^$'\"\\`/}]+")


@dataclasses.dataclass(slots=True)
class ExpansionBudget:
    """How much a build's texts can still grow. Each `ARG A=$A$A` would double them."""

    left: int = MAX_ADDED

    def spend(self, characters: int) -> None:
        """Raise ValueError if nothing is left."""
        self.left -= characters
        if self.left < 0:
            raise ValueError(
                f"variables, patterns and port ranges can add at most {MAX_ADDED} characters to a "
                "build: keep large values in files, and change them in a RUN"
            )


class Variables(dict[str, str]):
    """The values of variables by name, with the budget of their build."""

    def __init__(self, values: Mapping[str, str], budget: ExpansionBudget) -> None:
        super().__init__(values)
        self.budget = budget


def expansion_budget(variables: Mapping[str, str]) -> ExpansionBudget:
    return variables.budget if isinstance(variables, Variables) else ExpansionBudget()


def split_words(text: str, escape: str) -> list[str]:
    """Return the words of `text`, with their quotes and escapes."""
    return [word for word, _ in iter_words(text, escape)]


def iter_words(text: str, escape: str) -> Iterator[tuple[str, int]]:
    """Yield each word of `text`, with its quotes and escapes, and the position of its end."""
    word, quote, position = "", "", 0
    while position < len(text):
        letter = text[position]
        position += 1
        if letter.isspace() and not quote:
            if word:
                yield word, position - 1
            word = ""
            continue
        if letter == escape and quote != "'":
            letter += text[position : position + 1]
            position += 1
            if len(letter) == 1:
                break  # an escape at the end of the text is ignored
        elif letter == quote:
            quote = ""
        elif letter in "'\"" and not quote:
            quote = letter
        word += letter
    if word:
        yield word, len(text)


def expand(text: str, variables: Mapping[str, str], escape: str) -> str:
    """Return `text` with its variables replaced by their values, and without quotes and escapes.

    Raises ValueError.
    """
    return "".join(piece for piece, _ in _Reader(text, variables, escape).until(""))


def expand_words(text: str, variables: Mapping[str, str], escape: str) -> list[str]:
    """Replace the variables in `text` by their values, and return the words. Raises ValueError.

    If a value has spaces, it becomes several words, unless the variable is in quotes.
    """
    found: list[list[str]] = []
    inside = False
    for piece, quoted in _Reader(text, variables, escape).until(""):
        for part in [piece] if quoted else re.split(r"(\s+)", piece):
            if not quoted and part.isspace():
                inside = False
            elif part:
                if not inside:
                    found.append([])
                found[-1].append(part)
                inside = True
    return ["".join(parts) for parts in found]


def expand_heredoc(text: str, variables: Mapping[str, str], escape: str) -> str:
    """Return a here-document with its variables replaced by their values. Quotes are kept.

    As in BuildKit, and unlike in a shell, `escape` is removed before any character. Raises
    ValueError.
    """
    return "".join(piece for piece, _ in _Reader(text, variables, escape, quotes=False).until(""))


class _Reader:
    """Reads a text once, from left to right.

    The text is returned in pieces: (piece, whether it was in quotes or escaped).
    """

    def __init__(
        self, text: str, variables: Mapping[str, str], escape: str, quotes: bool = True
    ) -> None:
        self._text = text
        self._quotes = quotes  # whether quotes have a meaning
        self._at = 0
        self._variables = variables
        self._budget = expansion_budget(variables)
        self._escape = escape
        self._depth = 0

    def until(self, stop: str, keep_escapes: bool = False) -> list[tuple[str, bool]]:
        """Return the pieces of the text up to the character `stop`, and skip this character.

        If `stop` is "", read to the end of the text. Raises ValueError.
        """
        pieces: list[tuple[str, bool]] = []
        while self._at < len(self._text):
            letter = self._run()
            if stop and letter == stop:
                return pieces
            if letter == "$":
                pieces.append((self._variable(), False))
            elif letter == "'" and self._quotes:
                pieces.append((self._plain(), True))
            elif letter == '"' and self._quotes:
                pieces.append((self._quoted(), True))
            elif letter == self._escape:
                if self._at < len(self._text):
                    pieces.append(((letter if keep_escapes else "") + self._next(), True))
            else:
                pieces.append((letter, False))
        if stop:
            raise ValueError(f"syntax error: missing {stop!r}")
        return pieces

    def _next(self) -> str:
        letter = self._text[self._at : self._at + 1]
        self._at += 1
        return letter

    def _run(self) -> str:
        """Return the next character, or all up to the next one that may have a meaning."""
        found = _ORDINARY.match(self._text, self._at)
        if found is None:
            return self._next()
        self._at = found.end()
        return found[0]

    def _plain(self) -> str:
        end = self._text.find("'", self._at)
        if end < 0:
            raise ValueError("unexpected end of statement while looking for matching single-quote")
        found = self._text[self._at : end]
        self._at = end + 1
        return found

    def _quoted(self) -> str:
        found = ""
        while letter := self._run():
            if letter == '"':
                return found
            if letter == "$":
                letter = self._variable()
            elif letter == self._escape and self._text[self._at : self._at + 1] in (
                '"',
                "$",
                self._escape,
            ):
                letter = self._next()
            found += letter
        raise ValueError("unexpected end of statement while looking for matching double-quote")

    def _variable(self) -> str:
        """Return the value of the variable after a dollar sign. Raises ValueError."""
        value = self._value()
        self._budget.spend(len(value))
        return value

    def _value(self) -> str:
        braces = self._text[self._at : self._at + 1] == "{"
        name = _NAME.match(self._text, self._at + braces)
        if name is None:
            if braces:
                raise ValueError("syntax error: bad substitution")
            return "$"
        self._at = name.end()
        if not braces:
            return self._variables.get(name[0], "")
        if self._text[self._at : self._at + 1] == "}":
            self._at += 1
            return self._variables.get(name[0], "")
        if self._depth == MAX_DEPTH:
            raise ValueError(f"variables are nested more than {MAX_DEPTH} levels deep")
        self._depth += 1
        try:
            return self._modified(name[0])
        finally:
            self._depth -= 1

    def _modified(self, name: str) -> str:
        value, text = self._variables.get(name), self._text
        modifier = next((one for one in _MODIFIERS if text.startswith(one, self._at)), "")
        if not modifier:
            if self._at >= len(text):
                raise ValueError("syntax error: missing '}'")
            raise ValueError(f"unsupported modifier ({text[self._at]}) in substitution")
        self._at += len(modifier)
        if modifier == "/":
            return self._replaced(value or "")
        word = self._joined("}", keep_escapes=modifier in "#%")
        if modifier in "#%":
            self._pay_for_search(value or "", len(word))
            return _trimmed(value or "", word, modifier)
        there = bool(value) if modifier[0] == ":" else value is not None
        if modifier[-1] == "+":
            return word if there else ""
        if not there and modifier[-1] == "?":
            state = "unset" if value is None else "empty"
            raise ValueError(f"{name}: {word or f'is not allowed to be {state}'}")
        return (value or "") if there else word

    def _joined(self, stop: str, keep_escapes: bool) -> str:
        return "".join(piece for piece, _ in self.until(stop, keep_escapes))

    def _replaced(self, value: str) -> str:
        every = self._text[self._at : self._at + 1] == "/"
        self._at += every
        pattern = self._joined("/", keep_escapes=True)
        text = self._joined("}", keep_escapes=False)
        # The search begins again at each character, and a star may pass over the whole value.
        self._pay_for_search(value, len(pattern) * (len(value) if "*" in pattern else 1))

        def replacement(_: re.Match[str]) -> str:
            self._budget.spend(len(text))
            return text

        expression = _expression(_parts(pattern), longest=True)
        return re.sub(expression, replacement, value, count=0 if every else 1)

    def _pay_for_search(self, value: str, steps_per_character: int) -> None:
        """Limit the work before it begins: no other thread runs during a search."""
        _check_length(value)
        self._budget.spend(len(value) * steps_per_character // _COMPARISONS)


def _trimmed(value: str, pattern: str, side: str) -> str:
    """Return `value` without the part that matches `pattern` at its beginning or end.

    `side` is # for the beginning and % for the end. The shortest match is removed. If `pattern`
    begins with `side` again, as in `##`, the longest match is removed.
    """
    longest = pattern.startswith(side)
    parts = _parts(pattern.removeprefix(side))
    if side == "%":  # reverse the pattern and the value, to search from the end
        parts, value = parts[::-1], value[::-1]
    found = re.match(_expression(parts, longest), value, re.DOTALL)
    left = value[found.end() :] if found else value
    return left[::-1] if side == "%" else left


def _check_length(value: str) -> None:
    """Check that a variable's value is short enough to apply a pattern. Raises ValueError.

    The search may begin at each character of the value, which takes long for large values.
    """
    if len(value) > MAX_MATCHED:
        raise ValueError(
            f"a pattern is for values of at most {MAX_MATCHED} characters, and this one has "
            f"{len(value)}: change it in a RUN"
        )


def _parts(text: str) -> list[str]:
    """Split a shell pattern into parts: "*", or a regular expression for a single character."""
    if len(text) > MAX_MATCHED:
        raise ValueError(f"a pattern can have at most {MAX_MATCHED} characters")
    found, position = [], 0
    while position < len(text):
        letter = text[position]
        position += 1
        if letter == "\\" and position < len(text):
            found.append(re.escape(text[position]))
            position += 1
        else:
            found.append({"*": "*", "?": "."}.get(letter) or re.escape(letter))
    return found


def _expression(parts: list[str], longest: bool) -> str:
    """Return a regular expression for the shell pattern in `parts`.

    All stars except the last one match as few characters as possible, and are never tried again
    with more characters. This does not change the result, but a pattern with many stars would
    otherwise take very long.
    """
    pieces = [""]
    for part in parts:
        if part == "*":
            pieces.append("")
        else:
            pieces[-1] += part
    first, *middle = pieces
    last = middle.pop() if middle else None
    out = first + "".join(f"(?>.*?{piece})" for piece in middle)
    if last is None:
        return out
    return f"{out}.*{'' if longest else '?'}{last}"
