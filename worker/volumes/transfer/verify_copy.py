"""Compares copied files with the sender's descriptions of them.

Its functions block: call them in a thread.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from common.errors import Conflict
from worker.volumes.transfer.stream_format import Data, DirectoryEnd, Entry, FileEnd
from worker.volumes.transfer.tree_reader import TreeItem, format_path, read_tree


def verify_tree(top: Path, told: Iterable[TreeItem]) -> Iterator[int]:
    """Compare everything in `top` with the sender's items `told`, which do not include Data.

    After each part of a file was read, yield the part's size. Raises Conflict at the first
    difference.
    """
    expected = iter(told)
    path: list[bytes] = []
    for item in read_tree(top):
        if isinstance(item, Data):
            yield len(item.data)
            continue
        other = next(expected, None)
        if isinstance(item, Entry):
            path.append(item.name)
        if item != other and _unlabelled(item) != _unlabelled(other):
            place = format_path(b"/".join(path[1:]))
            raise Conflict(f"the copy of {place} is wrong: {_difference(item, other)}; try again")
        if isinstance(item, FileEnd | DirectoryEnd) or item.kind not in ("file", "folder"):
            path.pop()
    if next(expected, None) is not None:
        raise Conflict("the copy lacks files; try again")


def _unlabelled(item: TreeItem | None) -> TreeItem | None:
    """Return `item` without its SELinux label, which a node with SELinux gives to every file."""
    if not isinstance(item, Entry):
        return item
    xattrs = tuple(pair for pair in item.xattrs if pair[0] != b"security.selinux")
    return msgspec.structs.replace(item, xattrs=xattrs)


def _difference(item: TreeItem, other: TreeItem | None) -> str:
    if not isinstance(item, Entry) or not isinstance(other, Entry) or item.name != other.name:
        return "its content differs" if isinstance(item, FileEnd) else "other files are there"
    fields = [
        name for name in Entry.__struct_fields__ if getattr(item, name) != getattr(other, name)
    ]
    return ", ".join(f"{n} is {getattr(item, n)!r}, not {getattr(other, n)!r}" for n in fields)
