"""Tests how the shim gets the exit code of a container."""

import os
import select
from collections.abc import Iterator
from pathlib import Path

import pytest

from common import linux_calls
from tests.unit.worker.runtime.fake_machine import FakeMachine
from worker.runtime import syscalls as sc
from worker.runtime.shim.container import Process


@pytest.fixture
def subreaper() -> Iterator[None]:
    sc.prctl(sc.PR_SET_CHILD_SUBREAPER, 1)
    yield
    sc.prctl(sc.PR_SET_CHILD_SUBREAPER, 0)


@pytest.mark.usefixtures("subreaper")
def test_the_exit_code_is_known_after_the_runtime_has_ended(tmp_path: Path) -> None:
    """Until the runtime ends, it is the parent of the container's process, not the shim."""
    machine, (pid_reader, pid_writer), (end_reader, end_writer) = (
        FakeMachine(tmp_path),
        os.pipe(),
        os.pipe(),
    )
    runtime = os.fork()
    if runtime == 0:
        pid = os.fork()
        if pid == 0:
            os._exit(7)
        os.write(pid_writer, str(pid).encode())
        os.read(end_reader, 1)
        os._exit(0)
    try:
        pid = int(os.read(pid_reader, 20))
        process = machine.container.process = Process(pid, linux_calls.pidfd_open(pid))
        select.select([process.pidfd], [], [])
        machine.shim._ended(machine.container)
        assert machine.sent == []
    finally:
        os.write(end_writer, b"1")
        os.waitpid(runtime, 0)
    machine.timers.pass_time()
    assert [event["code"] for event in machine.sent if event["event"] == "exit"] == [7]
    for fd in (pid_reader, pid_writer, end_reader, end_writer):
        os.close(fd)
    machine.close()
