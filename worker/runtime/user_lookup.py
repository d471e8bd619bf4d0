"""Finds the ids for `user[:group]` in an image's passwd and group files. Does no I/O."""

from typing import NamedTuple


class UserError(ValueError):
    """Raised if the image does not define a user or group, or if a number is out of range."""


class ResolvedUser(NamedTuple):
    uid: int
    gid: int
    groups: tuple[int, ...]
    home: str


_HIGHEST = (1 << 31) - 1


def resolve(user: str, extra: tuple[str, ...], passwd: str, group: str) -> ResolvedUser:
    """Return the ids for `user`, with the user's groups and the `extra` ones. Raises UserError.

    The rules are Docker's: A number is always an id, and need not be in the files. A group that is
    given with the user replaces the user's own groups. The default user is root. The main group is
    also one of the additional groups. Otherwise, a program could leave this group by changing its
    main group, and then use files that are forbidden to the group.
    """
    name, _, group_name = user.partition(":")
    uid, gid, login, home = _user(name or "0", passwd)
    groups: list[int] = []
    if group_name:
        gid = _group(group_name, group)
    elif login:
        groups = [
            _number(row[2])
            for row in _rows(group, 4)
            if login in row[3].split(",") and not row[0].startswith("#")
        ]
    groups += [_group(other, group) for other in extra]
    return ResolvedUser(uid, gid, tuple(dict.fromkeys([gid, *groups])), home or "/")


def _user(name: str, passwd: str) -> tuple[int, int, str, str]:
    column = 2 if name.isdecimal() else 0
    for row in _rows(passwd, 7):
        if row[column] == name:
            gid = _number(row[3]) if row[3].isdecimal() else 0
            return _number(row[2]), gid, row[0], row[5]
    if not name.isdecimal():
        raise UserError(f"unable to find user {name}: no matching entries in passwd file")
    return _number(name), 0, "", ""


def _group(name: str, group: str) -> int:
    if name.isdecimal():
        return _number(name)
    for row in _rows(group, 4):
        if name == row[0]:
            return _number(row[2])
    raise UserError(f"unable to find group {name}: no matching entries in group file")


def _number(text: str) -> int:
    if len(text) > 100 or int(text) > _HIGHEST:  # `int` fails for thousands of digits
        raise UserError(f"user or group id {text[:80]} is above {_HIGHEST}")
    return int(text)


def _rows(text: str, columns: int) -> list[list[str]]:
    """Return the rows that have a number in the third column. Missing columns are empty.

    Other lines are ignored, because the image may be hostile.
    """
    rows = (line.strip().split(":") for line in text.splitlines())
    return [
        row + [""] * (columns - len(row)) for row in rows if len(row) > 2 and row[2].isdecimal()
    ]
