"""A scan with remembered digests finds the same as one that reads all files."""

import contextlib
import io
import os
import random
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from cli.commands.images import build_context, digest_cache
from cli.commands.images.digest_cache import KEPT_MAX, SETTLED_S, cache_for, has_reliable_ctime
from cli.commands.images.incremental_context import ContextFingerprints
from common.disk.mount_table import MountEntry

FILES = 101


def mounts(*lines: str) -> list[MountEntry]:
    return [MountEntry(point, "/", kind, frozenset()) for point, kind in map(str.split, lines)]


class Laptop:
    """A project, and a clock that only the test moves. `read` has the files of the last scan."""

    def __init__(self, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.home = home
        self.project = home / "project"
        self.caches = home / "cache/shoal/digests"
        self.now_ns = 0
        self.read: list[str] = []
        self.project.mkdir()
        for name in ("Dockerfile", *map(str, range(1, FILES))):
            (self.project / name).write_text("x")
        read_file = build_context._file

        def noting(path, name, linked):
            self.read.append(name)
            return read_file(path, name, linked)

        monkeypatch.setenv("XDG_CACHE_HOME", str(home / "cache"))
        monkeypatch.setattr(build_context, "_file", noting)
        monkeypatch.setattr(digest_cache, "read_mounts", lambda: mounts("/ ext4"))
        monkeypatch.setattr(digest_cache, "time", SimpleNamespace(time_ns=lambda: self.now_ns))
        self.settle()

    def settle(self) -> None:
        """Make all edits so far old enough, and no later one."""
        ticks = set()
        while len(ticks) < 2:
            self.home.touch()
            ticks.add(self.home.stat().st_ctime_ns)
        self.now_ns = max(ticks) + SETTLED_S * 10**9

    def scan(self) -> ContextFingerprints:
        files = build_context.select_files(self.project, "", io.BytesIO())
        expected = ContextFingerprints(files)
        self.read.clear()
        if cache := cache_for(self.project, "", [self.project]):
            cache.load()
        found = ContextFingerprints(files, cache)
        assert vars(found) | {"_tar_hash": None} == vars(expected) | {"_tar_hash": None}
        return found

    def count_reads(self) -> list[int]:
        """Scan twice."""
        counts = []
        for _ in range(2):
            self.scan()
            counts.append(len(self.read))
        return counts


@pytest.fixture
def laptop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Laptop:
    return Laptop(tmp_path, monkeypatch)


def edit_keeping_time(path: Path, text: str) -> None:
    before = path.stat()
    path.write_text(text)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def change(project: Path, rng: random.Random) -> None:
    one, other = (project.joinpath(*rng.choices("a1\udcff", k=rng.randint(1, 2))) for _ in "12")
    changes = (
        lambda: one.write_text(rng.choice("xy")),
        lambda: edit_keeping_time(one, rng.choice("xyz")),
        lambda: one.mkdir(parents=True),
        lambda: one.symlink_to(other.name),
        lambda: one.hardlink_to(other),
        lambda: one.chmod(rng.choice([0o700, 0o755, 0o775])),
        lambda: one.rename(other),
        lambda: shutil.rmtree(one),
        one.unlink,
        lambda: (project / ".dockerignore").write_text(rng.choice(["", "a\n!a/1"])),
    )
    with contextlib.suppress(OSError):
        rng.choice(changes)()


@pytest.mark.parametrize("seed", range(6))
def test_both_digests_notice_the_same_changes(laptop, seed):
    rng = random.Random(seed)
    pairs = set()
    for _ in range(30):
        for _ in range(6):
            change(laptop.project, rng)
        if rng.random() < 0.8:
            laptop.settle()
        found = laptop.scan()
        assert found.tar_digest == ContextFingerprints(found.files).tar_digest
        pairs.add((found.list_digest, found.tar_digest))
    for digests in zip(*pairs, strict=True):
        assert len(set(digests)) == len(pairs)


def test_an_edit_that_keeps_size_and_time_is_read_until_it_has_settled(laptop):
    assert laptop.count_reads() == [FILES, 0]
    edit_keeping_time(laptop.project / "1", "y")
    assert laptop.count_reads() == [1, 1]
    laptop.settle()
    assert laptop.count_reads() == [1, 0]


@pytest.mark.parametrize("length", [0, 3, 500, -1])
def test_a_damaged_cache_is_replaced(laptop, length):
    laptop.scan()
    [file] = laptop.caches.iterdir()
    data = file.read_bytes()
    file.write_bytes(data[:length] + bytes([data[length] ^ 1]))
    assert laptop.count_reads() == [FILES, 0]


def test_the_cache_of_another_user_is_not_believed(laptop, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert laptop.count_reads() == [FILES, FILES]


@pytest.mark.parametrize("place", ["file", "project/.cache"])
def test_without_a_place_for_the_cache_all_files_are_read(laptop, monkeypatch, place):
    (laptop.home / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(laptop.home / place))
    assert laptop.count_reads() == [FILES, FILES]


def test_on_an_unknown_file_system_all_files_are_read(laptop, monkeypatch):
    for read_mounts in (lambda: mounts("/ vfat"), (laptop.home / "no-table").read_bytes):
        monkeypatch.setattr(digest_cache, "read_mounts", read_mounts)
        assert laptop.count_reads() == [FILES, FILES]


def test_only_the_visible_mount_is_trusted():
    assert has_reliable_ctime("/a/b/c", mounts("/ overlay", "/a xfs", "/d nfs"))
    assert not has_reliable_ctime("/a/b/c", mounts("/ ext4", "/a nfs"))
    assert not has_reliable_ctime("/a/b/c", mounts("/ ext4", "/a/b ext4", "/a nfs"))


def test_old_caches_are_deleted(laptop):
    laptop.caches.mkdir(parents=True)
    for number in range(KEPT_MAX + 3):
        (laptop.caches / str(number)).touch()
    assert laptop.count_reads() == [FILES, 0]
    assert len(os.listdir(laptop.caches)) == KEPT_MAX
