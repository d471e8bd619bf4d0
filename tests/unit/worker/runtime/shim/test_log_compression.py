"""Tests how a child process compresses old log files, which may be renamed in the meantime."""

import gzip
import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from worker.runtime import logfile
from worker.runtime.reactor import Reactor
from worker.runtime.shim import log_compression
from worker.runtime.shim.log_compression import LogCompressor


def compress(path: Path, meanwhile: Callable[[], None] = lambda: None) -> None:
    """Compress until nothing is left to do. `meanwhile` is called while the first child works."""
    reactor = Reactor()
    compressor = LogCompressor(reactor)
    compressor.enqueue(str(path))
    first = True

    def after_turn() -> None:
        nonlocal first
        if first and compressor.busy:
            first = False
            meanwhile()
        reactor.running = compressor.busy

    reactor.run(after_turn)


def write_lines(path: Path, numbers: range, files: int = 10) -> None:
    writer = logfile.LogWriter(str(path), 200, files)
    for number in numbers:
        writer.write(1, b"%049d\n" % number, number)
    writer.close()


def compressed_files(path: Path) -> list[str]:
    return sorted(p.name for p in path.parent.iterdir() if p.read_bytes()[:2] == b"\x1f\x8b")


def test_all_log_files_except_the_newest_are_compressed(tmp_path: Path) -> None:
    path = tmp_path / "log"
    write_lines(path, range(9))
    before = {name: (tmp_path / name).read_bytes() for name in os.listdir(tmp_path)}
    Path(f"{path}.packing").write_text("left by a shim that died")
    compress(path)
    assert compressed_files(path) == ["log.1", "log.2"]
    assert sorted(os.listdir(tmp_path)) == ["log", "log.1", "log.2"]
    for name in compressed_files(path):
        assert gzip.decompress((tmp_path / name).read_bytes()) == before[name]


def test_log_files_can_be_rotated_during_compression(tmp_path: Path) -> None:
    path = tmp_path / "log"
    write_lines(path, range(9))
    compress(path, lambda: write_lines(path, range(9, 15)))
    assert compressed_files(path) == ["log.1", "log.2", "log.3", "log.4"]
    oldest = gzip.decompress(Path(f"{path}.4").read_bytes())
    assert b"%049d\n" % 0 in oldest
    assert b"%049d\n" % 3 in gzip.decompress(Path(f"{path}.3").read_bytes())


def test_a_log_file_deleted_during_its_compression_stays_deleted(tmp_path: Path) -> None:
    path = tmp_path / "log"
    write_lines(path, range(6), files=2)
    compress(path, lambda: write_lines(path, range(6, 12), files=2))
    assert sorted(os.listdir(tmp_path)) == ["log", "log.1"]
    assert b"%049d\n" % 6 in gzip.decompress(Path(f"{path}.1").read_bytes())


def test_a_failed_compression_is_not_repeated_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "log"
    write_lines(path, range(9))

    def refuse(*_: object) -> None:
        raise OSError(30, "Read-only file system")

    monkeypatch.setattr(os, "rename", refuse)
    compress(path)
    assert compressed_files(path) == []
    assert sorted(os.listdir(tmp_path)) == ["log", "log.1", "log.2"]


def test_a_container_can_be_removed_during_compression(tmp_path: Path) -> None:
    directory = tmp_path / "container"
    directory.mkdir()
    write_lines(directory / "log", range(9))

    def remove() -> None:
        for entry in directory.iterdir():
            entry.unlink()
        directory.rmdir()

    compress(directory / "log", remove)
    assert os.listdir(tmp_path) == []


def test_a_damaged_log_file_is_not_compressed(tmp_path: Path) -> None:
    """The file may be compressed already."""
    path = tmp_path / "log"
    write_lines(path, range(9))
    Path(f"{path}.2").write_bytes(b"\0damaged")
    compress(path)
    assert compressed_files(path) == ["log.1"]
    assert Path(f"{path}.2").read_bytes() == b"\0damaged"


def test_interrupted_compression_leaves_no_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The shim interrupts a compression to switch to new code, which then repeats it."""
    path = tmp_path / "log"
    write_lines(path, range(9))
    reactor = Reactor()
    compressor = LogCompressor(reactor)
    compressor.enqueue(str(path))

    def after_turn() -> None:
        compressor.interrupt()
        reactor.running = compressor.busy

    with monkeypatch.context() as patch:
        patch.setattr(log_compression, "_compress", lambda *_: signal.pause())
        reactor.run(after_turn)
    assert sorted(os.listdir(tmp_path)) == ["log", "log.1", "log.2"]
    compress(path)
    assert compressed_files(path) == ["log.1", "log.2"]
