"""Replaces a path of a volume, with an error or a crash at each rename."""

import errno
import itertools
from pathlib import Path

import pytest

from common.errors import Conflict
from worker.volumes import online_swap, single_path_restore

DB = "SQLite format 3\0"
# The path, the live files, the restored ones, the result, and what is kept
CASES = [
    ("a/f", {"a/f": "2", "a/g": "2"}, {"a/f": "1"}, {"a/f": "1", "a/g": "2"}, {"a/f": "2"}),
    ("a/b/f", {"g": "2"}, {"a/b/f": "1"}, {"a/b/f": "1", "g": "2"}, {}),
    ("a", {"a/g": "2"}, {"a/f": "1"}, {"a/f": "1"}, {"a/g": "2"}),
    ("a", {"a-wal/f": "2"}, {"a": "1", "a-wal/f": "1"}, {"a": "1", "a-wal/f": "2"}, {}),
    ("d", {"d": "2", "d-wal": "2"}, {"d": DB}, {"d": DB}, {"d": "2", "d-wal": "2"}),
    ("a/d", {}, {"a/d": DB, "a/d-wal": "1"}, {"a/d": DB, "a/d-wal": "1"}, {}),
]


class Crash(BaseException):
    pass


def write(top, files):
    top.mkdir(parents=True)
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)


def read(top):
    return {str(p.relative_to(top)): p.read_text() for p in top.rglob("*") if p.is_file()}


@pytest.mark.parametrize("fault", [Crash, OSError])
@pytest.mark.parametrize("at", range(4))
@pytest.mark.parametrize("case", CASES)
def test_no_file_is_lost(tmp_path, monkeypatch, case, at, fault):
    (path, before, restored, after, kept), live, other = case, tmp_path / "live", tmp_path / "other"
    write(live, before)
    write(other / "_data", restored)
    single_path_restore.prepare_swap(other, path)
    calls, rename = itertools.count(), Path.rename

    def fail(source, target):
        if next(calls) == at:
            raise fault
        rename(source, target)

    monkeypatch.setattr(Path, "rename", fail)
    try:
        single_path_restore.swap_in_restored(live, other, path)
    except fault:
        assert fault is Crash or read(live) == before
    single_path_restore.swap_in_restored(live, other, path)
    assert (read(live), read(other / "_data")) == (after, kept)


def test_a_link_does_not_lead_out_of_the_volume(tmp_path):
    write(tmp_path / "host", {"f": "host"})
    write(tmp_path / "live", {})
    write(tmp_path / "other/_data", {"a/f": "1"})
    (tmp_path / "live/a").symlink_to(tmp_path / "host")
    single_path_restore.prepare_swap(tmp_path / "other", "a/f")
    with pytest.raises(Conflict, match="a is no directory"):
        single_path_restore.swap_in_restored(tmp_path / "live", tmp_path / "other", "a/f")
    assert read(tmp_path / "host") == {"f": "host"}


@pytest.fixture
def sides(tmp_path):
    write(tmp_path / "live", {"a/f": "2"})
    write(tmp_path / "other/_data", {"a/f": "1"})
    single_path_restore.prepare_swap(tmp_path / "other", "a/f")
    return tmp_path / "live", tmp_path / "other"


def test_a_plain_file_is_never_missing(sides, monkeypatch):
    seen, rename = [], Path.rename

    def watch(source, target):
        rename(source, target)
        seen.append(read(sides[0]))

    monkeypatch.setattr(Path, "rename", watch)
    single_path_restore.swap_in_restored(*sides, "a/f")
    assert seen == [{"a/f": "1"}]


@pytest.mark.parametrize("was_killed", [True, False])
def test_the_swap_ends_after_a_kill_and_without_an_exchange(sides, monkeypatch, was_killed):
    def refuse(*paths):
        raise OSError(errno.EINVAL, "not on this file system")

    live, other = sides
    if was_killed:
        online_swap.exchange_paths(live / "a/f", other / "restored/a/f")
    monkeypatch.setattr(online_swap, "exchange_paths", refuse)
    single_path_restore.swap_in_restored(live, other, "a/f")
    assert (read(live), read(other / "_data")) == ({"a/f": "1"}, {"a/f": "2"})


def test_a_parent_that_becomes_a_link_after_the_check_is_not_followed(sides, tmp_path, monkeypatch):
    def relink(live, path):
        (live / "a").rename(tmp_path / "host")
        (live / "a").symlink_to(tmp_path / "host")

    monkeypatch.setattr(single_path_restore, "check_parent_dirs", relink)
    with pytest.raises(NotADirectoryError):
        single_path_restore.swap_in_restored(*sides, "a/f")
    assert read(tmp_path / "host") == {"f": "2"}
