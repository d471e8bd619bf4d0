"""Tests logs that never block their container, with a simulated disk and clock."""

import os
from collections.abc import Callable
from typing import cast

import pytest

from worker.runtime.logfile import STDERR, STDOUT, LogWriter
from worker.runtime.shim import nonblocking_log
from worker.runtime.shim.nonblocking_log import NonBlockingLog


class Disk:
    """A log's writer and clock. `slow`: seconds that each write takes."""

    def __init__(self) -> None:
        self.now = 0.0
        self.slow = 0.0
        self.full = False
        self.room = True
        self.written: list[tuple[int, bytes]] = []
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.notified = 0

    def write(self, stream: int, data: bytes, time_ns: int) -> None:
        if self.full:
            raise OSError(28, os.strerror(28))
        self.now += self.slow
        self.written.append((stream, data))

    def has_disk_space(self) -> bool:
        return self.room

    def close(self) -> None:
        self.written.append((0, b"closed"))

    def later(self, seconds: float, action: Callable[[], None]) -> None:
        self.timers.append((self.now + seconds, action))

    def notify(self) -> None:
        self.notified += 1

    def wait(self) -> None:
        """Move the clock to the next timer, and run it."""
        at, action = self.timers.pop(0)
        self.now = at
        action()

    def log(self, size: int) -> NonBlockingLog:
        return NonBlockingLog(
            cast(LogWriter, self), size, self.later, self.notify, lambda: self.now
        )


def test_lines_are_written_once_a_full_disk_has_space() -> None:
    disk = Disk()
    log = disk.log(100)
    disk.full = True
    log.write(STDOUT, b"a\n", 1)
    log.write(STDOUT, b"b\n", 2)
    disk.wait()
    assert disk.written == []
    disk.full = False
    disk.wait()
    assert disk.written == [(STDOUT, b"a\n"), (STDOUT, b"b\n")]
    assert disk.notified, "followers of the log are notified"


@pytest.mark.parametrize("ends", [False, True])
def test_a_log_leaves_the_reserve_and_says_what_it_drops(ends: bool) -> None:
    disk = Disk()
    log = disk.log(4)
    disk.room = False
    for number in range(10, 20):
        log.write(STDOUT, b"a\n", number)
        disk.wait()
    [(stream, note)] = disk.written
    assert stream == STDERR
    assert note.startswith(b"shoal: the disk is full: further output waits, or is dropped")
    if ends:
        log.close()
    else:
        disk.room = True
        disk.wait()
    assert disk.written[1:4] == [
        (STDOUT, b"a\n"),
        (STDOUT, b"a\n"),
        (STDERR, b"shoal: 16 bytes of output were dropped here: the disk was slow or full\n"),
    ]


def test_slow_writes_take_at_most_a_tenth_of_the_time() -> None:
    disk = Disk()
    log = disk.log(1 << 20)
    disk.slow = 0.2
    for number in range(500):
        log.write(STDOUT, b"x", number)
    assert disk.now < 1.5, "later lines are buffered"
    while disk.now < 100:
        disk.wait()
    assert 40 < len(disk.written) < 62, "1 second at once, and a tenth of 100 seconds"


def test_occasional_slow_writes_drop_no_output() -> None:
    disk = Disk()
    log = disk.log(1)
    for number in range(1000):
        disk.now += 0.1
        disk.slow = 0.2 if number % 50 == 0 else 0.0
        log.write(STDOUT, b"12345", number)
    assert len(disk.written) == 1000


def test_output_beyond_the_buffer_is_dropped_with_a_note_in_the_log() -> None:
    disk = Disk()
    log = disk.log(10)
    disk.full = True
    log.write(STDERR, b"half", 1)
    log.write(STDOUT, b"1234567\n", 2)
    # dropped although it would fit, so that only one place of the log lacks lines
    log.write(STDOUT, b"1\n", 3)
    disk.full = False
    disk.wait()
    log.write(STDOUT, b"on\n", 4)
    note = b"\nshoal: 10 bytes of output were dropped here: the disk was slow or full\n"
    assert disk.written == [(STDERR, b"half"), (STDERR, note), (STDOUT, b"on\n")]


def test_output_larger_than_the_buffer_is_written_to_a_working_disk() -> None:
    disk = Disk()
    disk.log(1).write(STDOUT, b"12345", 1)
    assert disk.written == [(STDOUT, b"12345")]


def test_closing_the_log_writes_all_buffered_output() -> None:
    disk = Disk()
    log = disk.log(100)
    disk.slow = 1.1
    for letter in (b"a", b"b", b"c"):
        log.write(STDOUT, letter, 1)
    log.close()
    assert [data for _, data in disk.written] == [b"a", b"b", b"c", b"closed"]
    disk.wait()
    assert len(disk.written) == 4, "the timer that is left does nothing"


def test_waiting_for_a_cpu_does_not_count_as_a_slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = nonblocking_log._busy_clock.__wrapped__()
    monkeypatch.setattr(nonblocking_log.time, "monotonic", lambda: 100.0)
    monkeypatch.setattr(nonblocking_log.os, "pread", lambda *_: b"5000000000 30000000000 7\n")
    assert clock() == 70
