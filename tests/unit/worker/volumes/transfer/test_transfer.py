"""Checks that a volume's files are copied with all attributes, and no other files are changed."""

import contextlib
import errno
import itertools
import os
import socket
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.errors import Conflict, Invalid
from worker.volumes.transfer.stream_format import (
    Data,
    DirectoryEnd,
    Entry,
    FileEnd,
    Item,
    StreamParser,
    encode,
)
from worker.volumes.transfer.tree_reader import BLOCK, TreeItem, read_tree
from worker.volumes.transfer.tree_writer import TreeWriter
from worker.volumes.transfer.verify_copy import verify_tree

TOP = Entry(b"", "folder", mode=0o755)
MTIME = 1_234_567_890_123_456_000


def create_unusual_files(top: Path) -> None:
    """Create the directory `top` with files of all types that need no root, and unusual names."""
    top.mkdir()
    (top / "text").write_text("hello")
    os.link(top / "text", top / "another name")
    (top / "deep/er").mkdir(parents=True)
    os.link(top / "text", top / "deep/er/third name")
    (top / "empty").mkdir(mode=0o700)
    os.symlink("/etc/passwd", top / "passwd")
    os.symlink(b"nowhere\xff", os.fsencode(top) + b"/dangling")
    os.mkfifo(top / "fifo", 0o620)
    with contextlib.closing(socket.socket(socket.AF_UNIX)) as made:
        made.bind(str(top / "socket"))
    for name in (b"\xff\xfe not text", b"new\nline", b"-rf *"):
        with open(os.fsencode(top) + b"/" + name, "wb") as file:
            file.write(name)
    with open(top / "sparse", "wb") as file:
        file.truncate(10 * BLOCK)
        file.seek(3 * BLOCK + 5000)
        file.write(b"in the middle")
    os.chmod(top / "text", 0o4751)
    os.chmod(top / "deep", 0o2775)
    with contextlib.suppress(OSError):  # some file systems do not support this
        os.setxattr(top / "text", "user.note", b"\0\1")
    os.utime(top / "passwd", ns=(MTIME, MTIME), follow_symlinks=False)
    os.utime(top / "deep", ns=(MTIME, MTIME))
    os.utime(top, ns=(MTIME, MTIME))


def through_stream(top: Path) -> Iterator[TreeItem]:
    """Read the files in `top`, send them through a stream in small parts, and yield the result."""
    parser = StreamParser()
    for item in read_tree(top):
        data = encode(item)
        for begin in range(0, len(data), 100_000):
            for found in parser.feed(data[begin : begin + 100_000]):
                assert isinstance(found, TreeItem)
                yield found


def copy(top: Path, to: Path) -> list[TreeItem]:
    to.mkdir()
    writer = TreeWriter(to)
    sent_items = []
    for item in through_stream(top):
        writer.write_item(item)
        if not isinstance(item, Data):
            sent_items.append(item)
    assert writer.is_complete
    writer.close()
    return sent_items


def test_a_copied_volume_keeps_links_modes_times_and_sparse_files(tmp_path: Path) -> None:
    create_unusual_files(tmp_path / "from")
    sent_items = copy(tmp_path / "from", tmp_path / "to")
    # the holes of the sparse file were not read
    assert sum(verify_tree(tmp_path / "to", sent_items)) < 5 * BLOCK
    made = tmp_path / "to"
    assert sorted(os.listdir(os.fsencode(made))) == sorted(
        os.listdir(os.fsencode(tmp_path / "from"))
    )
    names = (made / "text", made / "another name", made / "deep/er/third name")
    assert len({name.stat().st_ino for name in names}) == 1
    assert stat.S_IMODE((made / "text").stat().st_mode) == 0o4751
    assert (made / "sparse").stat().st_blocks * 512 < BLOCK
    assert (made / "sparse").read_bytes() == (tmp_path / "from/sparse").read_bytes()
    assert made.stat().st_mtime_ns == (made / "deep").stat().st_mtime_ns == MTIME
    assert (made / "passwd").lstat().st_mtime_ns == MTIME
    assert os.readlink(os.fsencode(made) + b"/dangling") == b"nowhere\xff"
    assert stat.S_ISSOCK((made / "socket").stat().st_mode)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda top: (top / "text").write_text("jello"), "'another name' is wrong: .*mtime_ns is"),
        (lambda top: (top / "empty").rmdir(), "wrong"),
        (lambda top: (top / "zz").touch(), "wrong"),
        (lambda top: (top / "empty").chmod(0o755), "'empty' is wrong: mode is 493, not 448"),
    ],
)
def test_the_check_finds_each_difference_between_two_volumes(
    tmp_path: Path, damage: object, message: str
) -> None:
    create_unusual_files(tmp_path / "from")
    sent_items = copy(tmp_path / "from", tmp_path / "to")
    damage(tmp_path / "to")  # type: ignore[operator]
    os.utime(tmp_path / "to", ns=(MTIME, MTIME))
    with pytest.raises(Conflict, match=message):
        list(verify_tree(tmp_path / "to", sent_items))


def test_the_check_finds_changed_content_with_the_same_time_and_size(tmp_path: Path) -> None:
    create_unusual_files(tmp_path / "from")
    sent_items = copy(tmp_path / "from", tmp_path / "to")
    file = tmp_path / "to/sparse"
    before = file.stat().st_mtime_ns
    with open(file, "r+b") as opened:
        opened.write(b"x")
    os.utime(file, ns=(before, before))
    with pytest.raises(Conflict, match="'sparse' is wrong: its content differs"):
        list(verify_tree(tmp_path / "to", sent_items))


@pytest.mark.parametrize(
    "items",
    [
        [Entry(b"file", "file")],
        [TOP, Entry(b"..", "folder")],
        [TOP, Entry(b"a/b", "file")],
        [TOP, Entry(b"", "folder")],
        [TOP, Entry(b"x", "link", target=b"../secret")],
        [TOP, Entry(b"x", "link", target=b"out/secret")],
        [TOP, Entry(b"out", "folder")],
        [TOP, Entry(b"x", "door")],
        [TOP, Entry(b"x", "file", size=1), Data(1, b"more")],
        [TOP, Entry(b"x", "file"), Entry(b"y", "file")],
        [TOP, FileEnd(b"")],
        [TOP, DirectoryEnd(), DirectoryEnd()],
        [DirectoryEnd()],
    ],
)
def test_invalid_items_cannot_change_files_outside_the_volume(
    tmp_path: Path, items: list[Item]
) -> None:
    """Neither names nor links can lead out of the volume."""
    outside, top = tmp_path / "outside", tmp_path / "top"
    outside.mkdir()
    (outside / "secret").touch()
    top.mkdir()
    (top / "out").symlink_to(outside)
    writer = TreeWriter(top)
    for item in items[:-1]:
        writer.write_item(item)  # type: ignore[arg-type]
    with pytest.raises((Invalid, OSError)):
        writer.write_item(items[-1])  # type: ignore[arg-type]
    writer.close()
    assert (outside / "secret").stat().st_nlink == 1
    assert os.listdir(outside) == ["secret"]
    assert sorted(os.listdir(tmp_path)) == ["outside", "top"]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"uid": -5}, "'x' has the uid -5"),
        ({"gid": 1 << 32}, "'x' has the gid 4294967296"),
        ({"size": 1 << 63}, "'x' has the size 9223372036854775808"),
        ({"kind": "char", "device": (1 << 12, 0)}, "'x' has the major device number 4096"),
        ({"kind": "block", "device": (0, 1 << 31)}, "'x' has the minor device number 2147483648"),
        ({"kind": "symlink", "target": b"a\0b"}, r"'x' is a link to 'a\\x00b'"),
        ({"kind": "link", "target": b"a\0b/c"}, r"'x' is a link to 'a\\x00b/c'"),
        ({"xattrs": ((b"user.\0", b""),)}, r"'x' has the attribute b'user.\\x00'"),
    ],
)
def test_items_with_invalid_fields_are_refused(
    tmp_path: Path, fields: dict[str, object], message: str
) -> None:
    writer = TreeWriter(tmp_path)
    writer.write_item(TOP)
    with pytest.raises(Invalid, match=message):
        writer.write_item(msgspec.structs.replace(Entry(b"x", "file"), **fields))
    writer.close()
    assert os.listdir(tmp_path) == []


_NUMBERS = st.integers(-(1 << 63), (1 << 64) - 1) | st.integers(-1, 5)
_TEXTS = st.binary(max_size=6) | st.sampled_from([b"a", b"b/c", b"user.a"])
_KINDS = ["file", "folder", "symlink", "fifo", "socket", "char", "block", "link"]
# Most entries have few odd fields, because the first wrong field ends the copy.
_ENTRIES = st.fixed_dictionaries(
    {"name": st.sampled_from([b"a", b"b", b"c"]) | _TEXTS, "kind": st.sampled_from(_KINDS)},
    optional={
        **dict.fromkeys(("mode", "uid", "gid", "mtime_ns", "size"), _NUMBERS),
        "target": _TEXTS,
        "device": st.tuples(_NUMBERS, _NUMBERS),
        "xattrs": st.tuples(st.tuples(_TEXTS, _TEXTS)),
    },
).map(lambda fields: Entry(**fields))
_FILES = st.tuples(_ENTRIES, st.builds(Data, _NUMBERS, _TEXTS), st.just(FileEnd(b"")))
_OTHERS = st.tuples(_ENTRIES) | st.tuples(_ENTRIES, st.just(DirectoryEnd()))


@settings(deadline=None)
@given(st.lists(_FILES | _OTHERS, min_size=1))
def test_invalid_items_raise_only_expected_errors(groups: list[tuple[Item, ...]]) -> None:
    """The caller handles only Invalid and OSError."""
    with tempfile.TemporaryDirectory() as top:
        writer = TreeWriter(Path(top))
        try:
            with contextlib.suppress(Invalid, OSError):
                for item in (TOP, *itertools.chain(*groups)):
                    for found in StreamParser().feed(encode(item)):
                        writer.write_item(found)  # type: ignore[arg-type]
        finally:
            writer.close()


def test_oversized_and_unreadable_items_are_refused() -> None:
    with pytest.raises(Invalid, match="an item of the stream has 4294967295 bytes"):
        list(StreamParser().feed(b"\xff" * 8))
    with pytest.raises(Invalid, match="cannot be read"):
        list(StreamParser().feed(b"\0\0\0\1\xc1"))


def test_an_item_with_too_many_nested_levels_is_refused() -> None:
    body = b"\x93\xa6failed\xa1a" + b"\x91" * 10_000_000 + b"\xc0"
    with pytest.raises(Invalid, match=r"cannot be read: (maximum recursion depth|Stack overflow)"):
        list(StreamParser().feed(len(body).to_bytes(4, "big") + body))


def test_a_part_of_a_file_that_the_disk_cannot_read_is_not_taken_for_a_hole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, the copy would contain zeros there."""

    def fail(*_: int) -> int:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    (tmp_path / "file").write_text("hello")
    monkeypatch.setattr(os, "lseek", fail)
    with pytest.raises(OSError, match="Input/output error"):
        list(read_tree(tmp_path))


def test_the_check_accepts_only_the_attribute_that_selinux_adds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").touch()
    names: list[str] = []
    monkeypatch.setattr(os, "listxattr", lambda *_, **__: names)
    monkeypatch.setattr(os, "getxattr", lambda *_, **__: b"system_u:object_r:var_lib_t:s0\0")
    sent_items = list(read_tree(tmp_path))
    names.append("security.selinux")
    list(verify_tree(tmp_path, sent_items))
    names.append("user.note")
    with pytest.raises(Conflict, match="xattrs"):
        list(verify_tree(tmp_path, sent_items))
