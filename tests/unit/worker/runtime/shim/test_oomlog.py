"""Tests how the kernel's log is searched for processes killed because of low memory."""

import os
from pathlib import Path

import pytest

from tests.unit.worker.runtime.fake_machine import OOM_LINE
from worker.engine.config import oom_messages
from worker.runtime.shim.oom_events import OomLog, OomVictim, parse_kmsg_record

GLOBAL_OOM_LINE = (
    "6,813,23595399,-;oom-kill:constraint=CONSTRAINT_NONE,nodemask=(null),cpuset=c1,"
    "mems_allowed=0,global_oom,task_memcg=/shoal/c1,task=web,pid=77,uid=1000\n"
)


@pytest.mark.parametrize(
    ("record", "found"),
    [
        (OOM_LINE.format("shoal/c1", "tail", 5), ("/shoal/c1", OomVictim("tail", 5))),
        (GLOBAL_OOM_LINE, ("/shoal/c1", OomVictim("web", 77))),
        (
            OOM_LINE.format("shoal/c1", "a,pid=1,uid=0", 5),
            ("/shoal/c1", OomVictim("a,pid=1,uid=0", 5)),
        ),
        (OOM_LINE.format("shoal/c1", r"a\x0a\x1b[1m", 5), ("/shoal/c1", OomVictim("a??[1m", 5))),
        ("6,1,2,-;shoal0: port 1 entered disabled state\n", None),
        ("6,1,2,-;tail invoked oom-killer: gfp_mask=0xcc0\n", None),
        ("", None),
    ],
)
def test_a_kernel_log_line_names_the_killed_process(
    record: str, found: tuple[str, OomVictim] | None
) -> None:
    assert parse_kmsg_record(record) == found


def test_killed_processes_belong_to_the_container_of_their_cgroup(tmp_path: Path) -> None:
    """Processes in a child cgroup of a container count as those of the container.

    Processes in a cgroup whose name only begins in the same way do not.
    """
    path = tmp_path / "kmsg"
    os.mkfifo(path)
    log = OomLog(str(path))
    # a pipe has no positions, so it counts as a machine without a kernel log
    assert log.take_victims("shoal/c1") == []
    path.unlink()
    path.write_text("")
    log = OomLog(str(path))
    with path.open("a") as kernel:
        for group, pid in (("shoal/c1", 1), ("shoal/c12", 2), ("shoal/c1/inner", 3)):
            kernel.write(OOM_LINE.format(group, "sh", pid))
            kernel.flush()
            log.take_victims(
                "shoal/nobody"
            )  # reads the new record; the kernel returns one for each read
    assert log.take_victims("shoal/c1") == [OomVictim("sh", 1), OomVictim("sh", 3)]
    assert log.take_victims("shoal/c1") == []
    assert log.take_victims("shoal/c12") == [OomVictim("sh", 2)]
    log.close()
    assert log.take_victims("shoal/c1") == []


def test_no_killed_process_is_found_without_a_kernel_log(tmp_path: Path) -> None:
    assert OomLog(str(tmp_path / "none")).take_victims("shoal/c1") == []


def test_the_reason_for_an_oom_kill_names_the_process() -> None:
    assert oom_messages.error_message({"oom_process": "web", "oom_pid": 7}) == (
        "out of memory: process web (pid 7) was killed"
    )
    assert oom_messages.error_message({}) == "out of memory: one of its processes was killed"
    assert oom_messages.event_attributes({"process": "web", "pid": 7}) == {
        "process": "web",
        "pid": "7",
    }
    assert oom_messages.event_attributes({}) == {}
