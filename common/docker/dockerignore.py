"""Decides which files a `.dockerignore` excludes from a build. Does no I/O.

Docker's rules: `*`, `?` and `[a-z]` do not match a `/`, and `**` stands for any number of
directories. A line that begins with `!` includes files that an earlier line excluded. If several
lines match a path, the last one counts. A pattern that matches a directory also matches all files
in this directory, but only if it changes the result for the directory: after `**/.env`, the line
`!src` does not include `src/.env`, because `src` was not excluded.
"""

import posixpath
import re
from collections.abc import Iterator

FILE = ".dockerignore"
_BOM = "\ufeff"
# Maximum number of ** inside names, such as a**b. The first ** of a pattern does not count. Each **
# can multiply the time for a match by the length of the path.
_INSIDE_MAX = 2
_END = re.compile(r"\*\*[^/*?[\]\\][^*?[\]\\]*")
# An escaped character, or one that `re` may take for an operation on sets.
_IN_CLASS = re.compile(r"(\\.)|[\[&|~]|(?<=-)-|-(?=-)")
_CLASS = re.compile(r"\^?(?:\\.|[^\]\\])+\]")


def dockerignore_names(dockerfile: str) -> tuple[str, str]:
    """Return the two possible names of the ignore file for a Dockerfile.

    If both files exist, the first one counts.
    """
    return f"{dockerfile}{FILE}", FILE


def parse_patterns(text: str) -> list[str]:
    """Return the normalized patterns in `text`. Raises ValueError for a `!` without a pattern."""
    return [f"!{pattern}" if is_exception else pattern for is_exception, pattern in _lines(text)]


class DockerIgnore:
    """The patterns of one `.dockerignore` file."""

    def __init__(self, text: str) -> None:
        """Read the patterns in `text`. Raises ValueError for an invalid pattern."""
        self._patterns = [
            (is_exception, compile_recursive_glob(line)) for is_exception, line in _lines(text)
        ]
        self._any = re.compile("|".join(one.pattern for _, one in self._patterns), re.DOTALL)
        # The text of each exception before its first wildcard
        self._starts = [
            re.split(r"[*?[\\]", line)[0] for is_exception, line in _lines(text) if is_exception
        ]
        self.has_exceptions = bool(self._starts)
        self._last = "", frozenset[int]()  # files of one directory are asked for in a row

    def may_include_below(self, directory: str) -> bool:
        """Whether an exception can match something in the excluded `directory`."""
        inside = f"{directory}/"
        return any(inside.startswith(start) or start.startswith(inside) for start in self._starts)

    def __contains__(self, path: str) -> bool:
        """Whether `path`, relative to the context's root, is excluded from the build."""
        if not self._patterns:
            return False
        directory = path.rpartition("/")[0]
        if directory != (last := self._last)[0]:
            applied: frozenset[int] = frozenset()
            parts = directory.split("/") if directory else []
            for count in range(1, len(parts) + 1):
                applied = self._apply("/".join(parts[:count]), applied)[1]
            last = self._last = directory, applied
        if not last[1] and not self._any.match(path):  # the usual case, and much quicker
            return False
        return self._apply(path, last[1])[0]

    def _apply(self, path: str, applied: frozenset[int]) -> tuple[bool, frozenset[int]]:
        """`applied` are the lines that changed the result for a directory above `path`."""
        out = False
        for line, (is_exception, expression) in enumerate(self._patterns):
            if line in applied or (is_exception == out and expression.match(path)):
                applied |= {line}
                out = not is_exception
        return out, applied


def _lines(text: str) -> Iterator[tuple[bool, str]]:
    text = text.removeprefix(_BOM)
    for line in text.split("\n") if "\n" in text else text.split("\r"):
        pattern = line.strip()
        if line.startswith("#") or not pattern:
            continue
        is_exception = pattern.startswith("!")
        pattern = pattern.removeprefix("!").strip()
        if not pattern:
            raise ValueError('illegal exclusion pattern: "!"')
        yield is_exception, posixpath.normpath(pattern).lstrip("/") or "."


def compile_glob(pattern: str) -> re.Pattern[str]:
    """Return the regular expression for a pattern without `**`, as in Go's filepath.Match.

    Raises ValueError.
    """
    return _compiled(pattern, "".join(_pieces(pattern)))


def compile_recursive_glob(pattern: str) -> re.Pattern[str]:
    """Return the regular expression for a pattern in which `**` is any number of directories.

    Raises ValueError.
    """
    start, text = "", pattern
    if _END.fullmatch(pattern):  # such as **.log, which matches all paths with this end
        start, text = ".*", pattern[2:]
    first, *rest = re.split(r"\*\*/?", text)
    out = [start, *_pieces(first)]
    rest = [*filter(None, rest[:-1]), *rest[-1:]]  # **/** means the same as **
    if sum(not part.endswith("/") for part in rest[:-1]) > _INSIDE_MAX:
        raise ValueError(f"pattern {pattern[:80]!r} has too many ** inside names; use fewer")
    for position, part in enumerate(rest):
        is_last = position == len(rest) - 1
        inner = "".join(_pieces(part))
        if not part and is_last:
            out.append(".*")
        elif part.endswith("/") and not is_last:
            # `?>` uses only the first match. Trying other matches could take extremely long.
            out.append(f"(?>(?:.*?/)??{inner})")
        else:
            out.append(f"(?:.*/)?{inner}")
    return _compiled(pattern, "".join(out))


def _compiled(pattern: str, text: str) -> re.Pattern[str]:
    try:
        return re.compile(rf"{text}\Z", re.DOTALL)
    except re.error:
        raise ValueError(f"syntax error in pattern {pattern!r}") from None


def _pieces(pattern: str) -> Iterator[str]:
    """Yield the parts of the regular expression for a pattern without `**`. Raises ValueError."""
    for position, name in enumerate(_names(pattern)):
        yield "/" if position else ""
        first, *middle = name
        last = middle.pop() if middle else None
        yield first
        # `?>` uses only the first match. Trying other matches could take extremely long.
        yield from (f"(?>[^/]*?{piece})" for piece in middle)
        if last is not None:
            yield f"[^/]*{last}"


def _names(pattern: str) -> Iterator[list[str]]:
    """For each name in a pattern, yield the regular expressions between its stars.

    Raises ValueError.
    """
    found, position = [""], 0
    while position < len(pattern):
        letter = pattern[position]
        position += 1
        if letter == "/":
            yield found
            found = [""]
        elif letter == "*":
            found.append("")
        elif letter == "?":
            found[-1] += "[^/]"
        elif letter == "[":
            match = _CLASS.match(pattern, position)
            if match is None:
                raise ValueError(f"syntax error in pattern {pattern!r}")
            inner = _IN_CLASS.sub(lambda sign: sign[1] or re.escape(sign[0]), match[0])
            found[-1] += f"(?!/)[{inner}"
            position = match.end()
        elif letter == "\\":
            if position == len(pattern):
                raise ValueError(f"syntax error in pattern {pattern!r}")
            found[-1] += re.escape(pattern[position])
            position += 1
        else:
            found[-1] += re.escape(letter)
    yield found
