"""Changes a volume at random while it is copied, and compares the copy with the volume."""

import contextlib
import mmap
import os
import random
import shutil
import stat
import time
from pathlib import Path

import pytest

from common.disk.disk_space import DiskSpace
from common.errors import Invalid, ShoalError
from tests.support.seeds import for_seeds
from worker.backups import staging_copy
from worker.backups.open_files import FilesInUse, files_in_use, inode_key
from worker.backups.staging_copy import POOL, LastBackup, StagingCopy

OLD = (10**18, 10**18)
ROOMY = DiskSpace(total=1 << 40, free=1 << 39, files=10**6, free_files=10**6)
OPERATIONS = (
    *("write", "mkdir") * 3,
    *("cut", "remove", "rename", "link", "symlink", "fifo", "mode", "xattr", "age"),
    *("map", "poke", "poke", "unmap"),
)


def described(top: Path, mapped: set[Path]) -> dict[Path, object]:
    """Return all that a copy must keep. The files `mapped` get a new time."""
    found, first_names = {}, {}
    for path in sorted([top, *top.rglob("*")]):
        info, name = path.lstat(), path.relative_to(top)
        content = path.read_bytes() if stat.S_ISREG(info.st_mode) else None
        found[name] = (
            (info.st_mode, info.st_uid, info.st_gid, name in mapped or info.st_mtime_ns),
            os.readlink(path) if path.is_symlink() else hash(content),
            {key: os.getxattr(path, key) for key in os.listxattr(path, follow_symlinks=False)},
            first_names.setdefault(info.st_ino, name),
        )
    return found


class Writer:
    """Does to a volume what a container could do."""

    def __init__(self, top: Path, outside: Path, rng: random.Random) -> None:
        self.top, self.outside, self.rng = top, outside, rng
        self.maps: list[tuple[int, mmap.mmap]] = []  # with the number of the inode

    def place(self) -> Path:
        path = self.top / self.rng.choice("abcd")
        while path.is_dir() and not path.is_symlink() and self.rng.random() < 0.8:
            path /= self.rng.choice("abcd")
        return path

    def act(self, count: int) -> None:
        for _ in range(count):
            with contextlib.suppress(OSError, ValueError):
                self._act(self.rng.choice(OPERATIONS), self.place())

    def _act(self, verb: str, path: Path) -> None:
        rng, mode = self.rng, path.lstat().st_mode if os.path.lexists(path) else 0
        if verb == "write" and (not mode or stat.S_ISREG(mode)):
            with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as file:
                file.seek(rng.choice((0, 5, rng.randrange(400_000))))
                file.write(rng.randbytes(rng.choice((1, 5000, 150_000))))
        elif verb == "mkdir":
            path.mkdir()
        elif verb == "remove":
            shutil.rmtree(path) if stat.S_ISDIR(mode) else path.unlink()
        elif verb == "rename":
            path.rename(self.place())
        elif verb == "link":
            os.link(path, self.place(), follow_symlinks=False)
        elif verb == "symlink":
            if stat.S_ISDIR(mode):
                shutil.rmtree(path)
            path.symlink_to(self.outside)
        elif verb == "fifo":
            os.mkfifo(path)
        elif verb == "age":
            os.utime(path, ns=OLD, follow_symlinks=False)
        elif verb == "poke" and self.maps:
            rng.choice(self.maps)[1][0] = rng.randrange(256)
        elif verb == "unmap" and self.maps:
            self.maps.pop()[1].close()
        elif verb == "mode" and not stat.S_ISLNK(mode):
            path.chmod(0o700 | rng.randrange(0o10000))
            os.chown(path, rng.randrange(3), rng.randrange(3))
        elif verb == "xattr" and not stat.S_ISLNK(mode):
            os.setxattr(path, f"user.{rng.randrange(2)}", rng.randbytes(3))
            os.removexattr(path, f"user.{rng.randrange(3)}")
        elif verb == "cut" and stat.S_ISREG(mode):
            os.truncate(path, 1)
            os.truncate(path, rng.randrange(1, 300_000))
        elif verb == "map" and stat.S_ISREG(mode):
            with path.open("r+b") as file:
                self.maps.append((path.stat().st_ino, mmap.mmap(file.fileno(), 1)))


def in_use() -> FilesInUse:
    return files_in_use([os.getpid()])


NOTHING_OPEN = FilesInUse(0, set(), set())


def new_copy(base: Path, name: str = "copy", also_copy: set[Path] = frozenset()) -> StagingCopy:
    for directory in ("volume", name):
        (base / directory).mkdir(parents=True, exist_ok=True)
    return StagingCopy({"v": base / "volume"}, base / name, also_copy)


def successor(copy: StagingCopy, base: Path, monkeypatch: pytest.MonkeyPatch) -> StagingCopy:
    """Finish `copy`, and return a new one that starts from its files."""
    copy.build_tree()
    with monkeypatch.context() as patch:
        patch.setattr(copy, "_has_reflinks", False)
        patch.setattr(staging_copy, "read_disk_space", lambda _: ROOMY)
        assert copy.refill_pool()
    shutil.rmtree(copy.tree)
    (base / "next").mkdir()
    (copy.tree.parent / POOL).rename(base / "next" / POOL)
    last = LastBackup(copy.copied_ns, time.time_ns(), copy.inodes)
    return StagingCopy({"v": base / "volume"}, base / "next", last={"v": last})


def test_a_kept_copy_gets_only_the_changed_pages_whatever_the_times_say(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy, table = new_copy(tmp_path), tmp_path / "volume/table"
    table.write_bytes(os.urandom(4 << 20))
    os.utime(table, ns=(2 * 10**18, 2 * 10**18))
    copy.copy_changes(in_use())
    copy = successor(copy, tmp_path, monkeypatch)
    with table.open("r+b") as file:
        for offset in (0, 1_000_000, (4 << 20) - 7):
            os.pwrite(file.fileno(), b"changed", offset)
    os.utime(table, ns=(2 * 10**18, 2 * 10**18))
    written, pwrite = [], os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda *given: written.append(given[1]) or pwrite(*given))
    monkeypatch.setattr(copy, "_has_reflinks", False)
    copy.copy_changes(in_use())
    copy.build_tree()
    assert (copy.tree / "v/table").read_bytes() == table.read_bytes()
    assert (copy.tree / "v/table").stat().st_nlink == 1
    assert list(map(len, written)) == [8192] * 3
    assert copy.true_mtimes == {}


def test_no_copy_is_kept_on_a_disk_without_room_to_spare(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = new_copy(tmp_path)
    copy.needed_bytes = ROOMY.free // 2
    monkeypatch.setattr(staging_copy, "read_disk_space", lambda _: ROOMY)
    assert not copy.refill_pool()


@pytest.mark.sweep
def test_the_copy_equals_the_volume_in_the_last_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging_copy, "SETTLED_NS", 20 * 10**6)  # two ticks of the slowest kernel
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/secret").touch()

    def check(seed: int) -> None:
        rng, base = random.Random(seed), tmp_path / str(seed)
        monkeypatch.setattr(staging_copy, "COLD_BUDGET", rng.choice((0, 100_000)))
        copy, writer = new_copy(base), Writer(base / "volume", tmp_path / "outside", rng)
        writer.act(150)
        if rng.random() < 0.5:  # the files of an earlier backup were kept
            copy.copy_changes(in_use())
            copy = successor(copy, base, monkeypatch)
            writer.act(60)
        if rng.random() < 0.5:
            copy.plan_hard_links(NOTHING_OPEN)
        with monkeypatch.context() as patch:
            patch.setattr(copy, "_step", lambda _: writer.act(rng.random() < 0.3))
            for _ in range(2):
                time.sleep(rng.choice((0, 0.03)))  # lets the files become settled
                copy.copy_changes(in_use())
                assert not any("secret" in one.files for one in copy._listing())
                writer.act(rng.randrange(20))
        copy.copy_changes(in_use())
        inodes, top = {inode for inode, _ in writer.maps}, writer.top
        mapped = {p.relative_to(top) for p in top.rglob("*") if p.lstat().st_ino in inodes}
        expected = described(top, mapped)
        copy.build_tree()
        assert described(copy.tree / "v", mapped) == expected
        assert copy.changed_files() == set()
        time.sleep(0.02)  # restic runs for longer than a tick
        writer.act(30)
        found = described(copy.tree / "v", mapped)
        assert {
            Path("v", p) for p in expected if found[p][:2] != expected[p][:2]
        } <= copy.changed_files()
        for _, mapping in writer.maps:
            mapping.close()
        shutil.rmtree(base)

    for_seeds(check, 40)


def test_a_second_write_in_the_same_tick_is_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before Linux 6.13, such a write leaves the times as they are."""
    copy, tick = new_copy(tmp_path), time.time_ns()
    monkeypatch.setattr(time, "time_ns", lambda: tick + 10**6)

    def coarse(info: os.stat_result) -> os.stat_result:
        fields, named = info.__reduce__()[1]
        return os.stat_result(fields, named | {"st_ctime_ns": tick, "st_mtime_ns": tick})

    for name, real in (("stat", os.stat), ("fstat", os.fstat)):
        monkeypatch.setattr(os, name, lambda *a, real=real, **k: coarse(real(*a, **k)))
    for text in ("one", "two"):
        (tmp_path / "volume/file").write_text(text)
        copy.copy_changes(in_use())
    copy.build_tree()
    assert (copy.tree / "v/file").read_text() == "two"


def test_a_changed_link_is_copied_the_next_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging_copy, "COLD_BUDGET", 0)
    copy, volume = new_copy(tmp_path), tmp_path / "volume"
    for name in ("written", "deleted", "kept"):
        (volume / name).write_text("old")
        os.utime(volume / name, ns=OLD)
    copy.copy_changes(in_use())
    copy.build_tree()
    (volume / "deleted").unlink()
    (volume / "written").write_text("newer")
    os.utime(volume / "written", ns=OLD)
    assert copy.changed_files() == {Path("v/written")}
    again = new_copy(tmp_path, "again", copy.changed_files())
    again.copy_changes(in_use())
    again.build_tree()
    linked = [path.name for path in volume.iterdir() if path.samefile(again.tree / "v" / path.name)]
    assert linked == ["kept"]


@pytest.mark.parametrize(
    ("budget", "is_database", "changed", "linked"),
    [
        (4 << 20, False, set(), {"old", "today"}),
        (4 << 20, True, set(), set()),
        (2 << 20, True, set(), {"old"}),
        (2 << 20, False, {Path("v/small")}, {"old"}),
        (7 << 20, False, set(), set()),
    ],
)
def test_large_files_are_linked_if_they_are_not_expected_to_change(
    tmp_path, monkeypatch, budget, is_database, changed, linked
):
    monkeypatch.setattr(staging_copy, "COLD_BUDGET", budget)
    copy, volume, now = new_copy(tmp_path, also_copy=changed), tmp_path / "volume", time.time()
    for name, size, age in (("old", 3, 1e7), ("today", 3, 60), ("new", 3, 0), ("small", 0, 60)):
        (volume / name).write_bytes(b"x" * (size << 20))
        os.utime(volume / name, (now - age,) * 2)
    opened = {inode_key((volume / "new").stat())} if is_database else set()
    for step in (copy.plan_hard_links, copy.copy_changes):
        step(FilesInUse(int(now * 1e9), opened, set()))
    copy.build_tree()
    assert {one.name for one in volume.iterdir() if one.stat().st_nlink > 1} == linked


def test_room_is_needed_for_data_but_not_for_holes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging_copy, "read_disk_space", lambda _: DiskSpace(10**9, 105 * 10**6))
    monkeypatch.setattr(staging_copy.file_copy, "has_reflinks", lambda _: False)
    copy, file = new_copy(tmp_path), tmp_path / "volume/file"
    file.write_text("data")
    os.truncate(file, 1 << 30)
    copy.plan_hard_links(in_use())
    copy.copy_changes(in_use())
    copy.build_tree()
    assert (copy.tree / "v/file").stat().st_blocks < 1000
    file.write_bytes(b"x" * 20 * 10**6)
    with pytest.raises(ShoalError, match="needs 20 MB: 105 MB are free, of which 100 MB must"):
        new_copy(tmp_path, "early").plan_hard_links(in_use())
    with pytest.raises(ShoalError, match="has run out of room"):
        new_copy(tmp_path, "late").copy_changes(in_use())


def test_a_tree_may_be_as_deep_as_for_a_move(tmp_path: Path) -> None:
    copy, deep = new_copy(tmp_path), Path(*"d" * 499)
    (tmp_path / "volume" / deep).mkdir(parents=True)
    copy.copy_changes(in_use())
    copy.build_tree()
    assert (copy.tree / "v" / deep).is_dir()
    (tmp_path / "volume" / deep / "d").mkdir()
    with pytest.raises(Invalid, match="deeper than 500"):
        new_copy(tmp_path, "again").copy_changes(in_use())


@pytest.mark.parametrize("age_ns", [0, 10 * staging_copy.SETTLED_NS])
def test_files_that_have_one_inode_in_turn_keep_their_contents_without_a_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, age_ns: int
) -> None:
    copy, volume = new_copy(tmp_path), tmp_path / "volume"
    (volume / "later").mkdir()
    (volume / "old").write_text("old")
    visit, first_ns = copy._visit, (volume / "old").stat().st_ctime_ns

    def visit_and_reuse(parent: int, path: str, name: str, info: os.stat_result) -> int | None:
        key = visit(parent, path, name, info)
        if name == "old":  # looks like a new file that has got the inode of a deleted one
            new = (volume / "old").rename(volume / "later/new")
            while new.read_text() != "new" or new.stat().st_ctime_ns == first_ns:
                new.write_text("new")
        return key

    monkeypatch.setattr(copy, "_visit", visit_and_reuse)
    copy.copy_changes(FilesInUse(first_ns + age_ns, set(), set()))
    copy.build_tree()
    assert [(copy.tree / name).read_text() for name in ("v/old", "v/later/new")] == ["old", "new"]
