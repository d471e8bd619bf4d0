"""Parses `--chmod` of COPY and ADD: octal digits, or letters such as `u=rwX,go=rX`. Does no I/O."""

import re
from collections.abc import Callable

from common.errors import Invalid

# Returns a file's new mode. Arguments: the old mode, and whether the file is a directory.
Change = Callable[[int, bool], int]

_CLAUSE = re.compile(r"([ugoa]*)((?:[-+=](?:[ugo]|[rwxXst]*))+)")
_ACTION = re.compile(r"([-+=])([ugo]|[rwxXst]*)")
_SHIFTS = {"u": 6, "g": 3, "o": 0}
_BITS = {"r": 4, "w": 2, "x": 1}
_ANY_EXECUTE = 0o111


def parse_chmod(text: str) -> Change | None:
    """Return a function that changes a file's mode as `text` says; None for "". Raises Invalid."""
    if not text:
        return None
    if re.fullmatch(r"[0-9]+", text):
        if not re.fullmatch(r"0*[0-7]{1,4}", text):
            raise Invalid(
                f"invalid chmod parameter: '{text[:80]}'. it should be octal string and between 0 "
                "and 07777"
            )
        mode = int(text, 8)
        return lambda before, is_directory: mode
    clauses = [_CLAUSE.fullmatch(clause) for clause in text.split(",")]
    if None in clauses:
        raise Invalid(f"--chmod={text[:80]} is not valid: write it as 755 or u=rwX,go=rX")
    found = [(each[1], _ACTION.findall(each[2])) for each in clauses if each is not None]

    def change(before: int, is_directory: bool) -> int:
        mode, is_executable = before, is_directory or before & _ANY_EXECUTE != 0
        for who, actions in found:
            for sign, letters in actions:
                mode = _changed(mode, is_executable, who or "a", sign, letters)
        return mode

    return change


def parent_directory_mode(text: str) -> int:
    """Return the mode for missing parent directories that a copy with `--chmod` creates.

    Docker gives these directories the mode of the files, without special bits, and lets only the
    owner write. With a mode such as 644, only root could then open the files. So here, everybody
    who has read permission for a directory can also enter it. If `text` is not octal, the mode is
    755.
    """
    if not re.fullmatch(r"[0-7]+", text):
        return 0o755
    mode = int(text, 8)
    return (mode | (mode & 0o444) >> 2) & 0o755


def _changed(mode: int, is_executable: bool, who: str, sign: str, letters: str) -> int:
    """Return a file's mode after one action, such as `u=rwX`, by the rules of BuildKit.

    `is_executable`: whether somebody could execute the file or enter the directory before all
    actions.
    """
    whose = set("ugo" if "a" in who else who)
    bits = mask = 0
    for one in whose:
        shift = _SHIFTS[one]
        mask |= 7 << shift
        if letters in _SHIFTS:
            bits |= (mode >> _SHIFTS[letters] & 7) << shift
        for letter in letters:
            bits |= _BITS.get(letter, 0) << shift
            if letter == "X" and (is_executable or sign == "-"):
                bits |= 1 << shift
    set_id = (0o4000 if "u" in whose else 0) | (0o2000 if "g" in whose else 0)
    if letters not in _SHIFTS:
        mask |= set_id
    if "s" in letters:
        bits |= set_id
    if "t" in letters and whose != {"o"}:
        bits |= 0o1000
    if sign == "+":
        return mode | bits
    return mode & ~bits if sign == "-" else mode & ~mask | bits
