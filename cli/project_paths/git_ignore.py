"""Tells which paths git would ignore, on a computer that has no git program.

The rules are those of git's manual page gitignore. Like git, they match bytes, not characters.
"""

import codecs
import functools
import os
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from cli.project_paths.git_directory import GitDirectory, read_if_possible

_CLASSES = {
    b"alnum": rb"0-9A-Za-z", b"alpha": rb"A-Za-z", b"blank": rb" \t", b"cntrl": rb"\0-\x1f\x7f",
    b"digit": rb"0-9", b"graph": rb"!-~", b"lower": rb"a-z", b"print": rb" -~",
    b"punct": rb"!-/:-@\[-`{-~", b"space": rb" \t\n\r", b"upper": rb"A-Z", b"xdigit": rb"0-9A-Fa-f",
}  # fmt: skip
_WITHOUT_LAST_SPACES = re.compile(rb"(?:\\.?|[^\\])*?(?= *\Z)")
_TOKEN = re.compile(
    rb"""(?P<directories>(?<![^/])\*{2,}/) | (?P<rest>(?<![^/])\*{2,}\Z) | (?P<star>\*+)
    | \[(?P<negation>[!^]?+)(?P<members>\]?+(?:\[:[a-z]+:\]|\\.|[^\]\\])*+)\] | \\. | .""",
    re.VERBOSE,
)
_MEMBER = re.compile(rb"\[:([a-z]+):\]|\\?(.)(?:-\\?(.))?")
_NOTHING = rb"(?!)"
_SPECIAL = {b"?": rb"[^/]", b"[": _NOTHING, b"\\": _NOTHING}  # the last two are unfinished


class _Rule(NamedTuple):
    base: Path  # the directory of its file
    pattern: re.Pattern[bytes]
    is_negated: bool
    needs_directory: bool

    def matches(self, path: Path) -> bool:
        name = os.fsencode(path).removeprefix(os.fsencode(self.base)).lstrip(b"/")
        if not self.pattern.fullmatch(name):
            return False
        return not self.needs_directory or (os.path.isdir(path) and not os.path.islink(path))


class IgnoredPaths:
    """The ignored paths in `top`. It reads only the directories that it is asked about."""

    def __init__(self, git: GitDirectory, top: Path, tracked: Collection[Path]) -> None:
        self._git = git
        self._top = top
        self._real_top = top.resolve()
        self._tracked = tracked
        self._flags = re.DOTALL | (re.IGNORECASE if git.ignores_case() else 0)
        self._rules_in = functools.cache(self._read_rules)
        self._is_excluded = functools.cache(self._apply_rules)

    def __contains__(self, path: object) -> bool:
        if not isinstance(path, Path) or path in self._tracked or self._top not in path.parents:
            return False
        # A project in an ignored directory is no part of that repository.
        if self._top not in self._tracked and self._is_excluded(self._real_top):
            return False
        real = self._real_top / path.relative_to(self._top)
        between = (above for above in real.parents if self._real_top in above.parents)
        if any(os.path.islink(above) or os.path.lexists(above / ".git") for above in between):
            return False  # git looks neither behind links nor into other repositories
        return self._is_excluded(real)

    def _apply_rules(self, path: Path) -> bool:
        if path == self._git.root:
            return False
        if self._is_excluded(path.parent):
            return True
        matching = (rule for rule in reversed(self._rules_in(path.parent)) if rule.matches(path))
        return next((not rule.is_negated for rule in matching), False)

    def _read_rules(self, directory: Path) -> list[_Rule]:
        """Return the rules for the entries of `directory`, the weakest first."""
        is_root = directory == self._git.root
        rules = [] if is_root else list(self._rules_in(directory.parent))
        outer_files = self._git.exclude_files() if is_root else []
        for file in (*outer_files, directory / ".gitignore"):
            rules += _parse(read_if_possible(file), directory, self._flags)
        return rules


def _parse(data: bytes, base: Path, flags: int) -> Iterator[_Rule]:
    for line in data.removeprefix(codecs.BOM_UTF8).split(b"\n"):
        trimmed = _WITHOUT_LAST_SPACES.match(line.removesuffix(b"\r"))
        if trimmed is None or not trimmed[0] or line.startswith(b"#"):
            continue
        glob = trimmed[0].removeprefix(b"!").removesuffix(b"/")
        start = b"" if b"/" in glob else rb"(?:.*/)?"
        parts = map(_translate, _TOKEN.finditer(glob.removeprefix(b"/")))
        pattern = re.compile(start + b"".join(parts), flags)
        yield _Rule(base, pattern, line.startswith(b"!"), trimmed[0].endswith(b"/"))


def _translate(token: re.Match[bytes]) -> bytes:
    if token["directories"]:
        return rb"(?:.*/)?"
    if token["rest"]:
        return rb".*"
    if token["star"]:
        return rb"[^/]*"
    if token["members"]:
        return _translate_set(token["members"], is_negated=bool(token["negation"]))
    return _SPECIAL.get(token[0]) or re.escape(token[0][-1:])


def _translate_set(members: bytes, *, is_negated: bool) -> bytes:
    ranges = b"^" if is_negated else b""
    for name, first, last in _MEMBER.findall(members):
        if name and name not in _CLASSES:
            return _NOTHING
        ranges += _CLASSES[name] if name else rb"\x%02x-\x%02x" % (first[0], max(first, last)[0])
    return rb"(?!/)[" + ranges + b"]"
