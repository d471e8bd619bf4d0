"""Tests by what a program then reads that an image changes no part of a written database."""

import contextlib
import gzip
import io
import shutil
import sqlite3
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from tests.unit.worker.volumes.image_volumes import make_volume, skip_syncs
from worker.volumes.image_files.file_kinds import HEAD_BYTES, FileKind, kind_of
from worker.volumes.image_files.image_file_sync import ImageFiles
from worker.volumes.image_files.image_tree import ImagePath
from worker.volumes.image_files.split_volume import Leftover, SplitVolume
from worker.volumes.project_files import project_file_record

PROGRAM = Path(sys.executable).read_bytes()[:HEAD_BYTES]
PICTURE = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR"


@pytest.fixture(autouse=True)
def no_waits_for_the_disk(monkeypatch):
    skip_syncs(monkeypatch)


def add_orders(directory, count, mode, *, is_killed=False):
    """A killed program leaves its rows in the log, or the journal of its next transaction."""
    work = directory.with_name("work")
    shutil.copytree(directory, work)
    with contextlib.closing(sqlite3.connect(work / "app.db", isolation_level=None)) as db:
        db.executescript(
            f"pragma synchronous=off; pragma journal_mode={mode}; pragma cache_size=1;"
            "create table if not exists orders (text); begin;"
            + "insert into orders values (hex(randomblob(50)));" * count
            + "commit;"
        )
        if is_killed and mode != "wal":
            db.executescript("begin; update orders set text = zeroblob(200000)")
        if not is_killed:
            db.close()
        for path in directory.glob("app.db*"):
            path.unlink()
        for path in work.glob("app.db*"):
            shutil.copy(path, directory)
    shutil.rmtree(work)


def count_orders(directory):
    with contextlib.closing(sqlite3.connect(directory / "app.db")) as db:
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        return db.execute("select count(*) from orders").fetchone()[0]


def image_with(directory, files=None, *, orders=0, mode="wal", is_killed=False):
    (directory / "www").mkdir(parents=True)
    write(directory / "www", files or {})
    if orders:
        add_orders(directory / "www", orders, mode, is_killed=is_killed)
    return ImagePath(directory.name, (directory,), "/www")


def write(top, files):
    for name, content in files.items():
        (top / name).parent.mkdir(exist_ok=True)
        (top / name).write_bytes(content)


def read(top):
    files = filter(Path.is_file, top.rglob("*"))
    return {str(path.relative_to(top)): path.read_bytes() for path in files}


@pytest.mark.parametrize("mode", ["wal", "delete"])
@pytest.mark.parametrize("seed", ["none", "closed", "killed"])
@pytest.mark.parametrize("is_killed", [False, True])
def test_the_developers_journal_changes_no_order(tmp_path, mode, seed, is_killed):
    seeded = 0 if seed == "none" else 2
    first = image_with(tmp_path / "1", orders=seeded, mode=mode, is_killed=seed == "killed")
    second = image_with(tmp_path / "2", orders=1, mode=mode, is_killed=True)
    data = make_volume(tmp_path / "volume", first)
    add_orders(data, 500, mode, is_killed=is_killed)
    for number, image in enumerate((second, image_with(tmp_path / "3"), first, second)):
        ImageFiles(data).follow(image)
        assert count_orders(shutil.copytree(data, tmp_path / f"copy{number}")) == 500 + seeded


@pytest.mark.parametrize("mode", ["wal", "delete"])
def test_a_restored_database_gets_no_journal_of_the_image(tmp_path, mode):
    image = image_with(tmp_path / "1", orders=1, mode=mode, is_killed=True)
    data = make_volume(tmp_path / "volume", image)
    restored = make_volume(tmp_path / "restored", image, has_record=False)
    add_orders(restored, 500, mode)
    name = project_file_record.FILE_NAME
    project_file_record.note_restore(data.with_name(name), restored.with_name(name))
    ImageFiles(restored).follow(image)
    assert count_orders(restored) == 501


@pytest.mark.parametrize("mode", ["wal", "delete"])
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_database_that_is_only_read_follows_the_image(tmp_path, mode, is_killed):
    data = make_volume(tmp_path / "volume", image_with(tmp_path / "1", orders=1, mode=mode))
    assert count_orders(data) == 1
    write(data, {"cache.bin": b"\0"})
    second = image_with(tmp_path / "2", orders=7, mode=mode, is_killed=is_killed)
    ImageFiles(data).follow(second)
    assert count_orders(data) == 7


def test_the_files_of_a_reader_hold_nothing_back(tmp_path):
    data = make_volume(tmp_path / "volume", image_with(tmp_path / "1", orders=1))
    write(data, {"app.db-wal": b"", "app.db-shm": bytes(32768)})
    ImageFiles(data).follow(image_with(tmp_path / "2", orders=7))
    assert count_orders(data) == 7


def release(number):
    ending = str(number).encode()
    return {
        "server": PROGRAM + ending,
        "logo.png": PICTURE + ending,
        "assets.gz": gzip.compress(ending, mtime=0),
        "app.yml": ending,
        "travel-journal": ending,
        f"module{number}.py": b"",
        "models/weights": b"\0" + ending,
    }


def test_all_else_follows_the_image_beside_sqlite(tmp_path):
    first, second = (release(n) | {"geo.dat": bytes(n)} for n in (1, 2))
    data = make_volume(tmp_path / "volume", image_with(tmp_path / "1", first))
    add_orders(data, 500, "wal", is_killed=True)
    write(data, {"upload.png": PICTURE, "travel": b"notes"})
    ImageFiles(data).follow(image_with(tmp_path / "2", second))
    assert second.items() <= read(data).items()
    assert not ImageFiles(data).record.held_back


def test_a_written_binary_of_unknown_format_holds_back_the_others_in_its_directory(tmp_path):
    seed = {"3.ldb": b"\0first", "4.ldb": b"\0first"}
    data = make_volume(tmp_path / "volume", image_with(tmp_path / "1", release(1) | seed))
    written = {"5.log": b"\0orders"}
    write(data, written)
    later = {"3.ldb": b"\0second", "9.log": b"\0second"}
    ImageFiles(data).follow(image_with(tmp_path / "2", release(2) | later))
    assert read(data) == release(2) | seed | written
    assert ImageFiles(data).record.held_back == ("3.ldb", "4.ldb", "9.log")
    ImageFiles(data).follow(image_with(tmp_path / "3", release(3) | seed))
    assert read(data) == release(3) | seed | written
    assert not ImageFiles(data).record.held_back


@pytest.mark.parametrize("seed", [{}, {"db/3.ldb": b"\0seed"}], ids=str)
def test_the_database_of_an_ended_task_is_taken_whole_or_not_at_all(tmp_path, seed):
    data = make_volume(tmp_path / "volume", image_with(tmp_path / "1", seed))
    volume = SplitVolume(data)
    volume.split(image_with(tmp_path / "2"), ["old"])
    written = {"db/CURRENT": b"5", "db/5.log": b"\0orders"}
    write(data, written)
    assert volume.join({"old"}, ()) is (Leftover.DATA if seed else Leftover.NOTHING)
    assert read(data) == (seed or written)


def test_real_archives_are_known():
    tar, zipped = io.BytesIO(), io.BytesIO()
    with tarfile.open(fileobj=tar, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("a"))
    with zipfile.ZipFile(zipped, "w") as archive:
        archive.writestr("a", "a")
    assert {kind_of(one.getvalue()[:HEAD_BYTES]) for one in (tar, zipped)} == {FileKind.STANDALONE}
