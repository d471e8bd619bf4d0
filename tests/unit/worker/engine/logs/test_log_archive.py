"""Tests which logs of deleted tasks a node keeps."""

import os
import random
from pathlib import Path

import pytest

from common.disk.disk_space import DiskSpace
from tests.support.fakes.memory_proposer import LoopClock
from worker.engine.logs import task_log_archive
from worker.engine.logs.task_log_archive import (
    AGE_MAX_S,
    NODE_BYTES,
    SERVICE_BYTES,
    ArchivedLogFile,
    expired_files,
)

GB = 10**9


@pytest.mark.parametrize("seed", range(20))
def test_each_service_keeps_its_newest_files_within_the_limits(seed: int) -> None:
    rng, services = random.Random(seed), [Path(f"s{n}") for n in range(1 + seed)]
    files = [
        ArchivedLogFile(
            -rng.uniform(0, 2 * AGE_MAX_S), rng.randrange(GB // 50), rng.choice(services) / str(n)
        )
        for n in range(800)
    ]
    quiet = ArchivedLogFile(1 - AGE_MAX_S, 4096, Path("quiet/1"))
    kept = {*files, quiet} - {*expired_files([*files, quiet], 0, DiskSpace(100 * GB, 50 * GB))}
    assert quiet in kept
    assert sum(file.size for file in kept) <= NODE_BYTES
    assert min(kept).written_s >= -AGE_MAX_S
    for service in services:
        own = sorted(file for file in kept if file.path.parent == service)
        assert 0 < sum(file.size for file in own) <= SERVICE_BYTES
        assert own == sorted(file for file in files if file.path.parent == service)[-len(own) :]


def test_a_night_of_crashes_leaves_the_log_before_them_unless_the_disk_is_full() -> None:
    files = [ArchivedLogFile(-43200, 100_000_000, Path("web/good"))]
    files += [ArchivedLogFile(-at, 4096, Path(f"web/{at}")) for at in range(0, 43200, 5)]
    assert expired_files(files, 0, DiskSpace(20 * GB, 5 * GB)) == []
    assert len(expired_files(files, 0, DiskSpace(20 * GB, GB))) == len(files)


async def test_crashes_displace_each_other_but_no_task_that_ran_for_long(tmp_path, monkeypatch):
    monkeypatch.setattr(task_log_archive, "read_disk_space", lambda _: DiskSpace(100 * GB, 50 * GB))
    logs = task_log_archive.LogArchive(tmp_path, tmp_path, clock := LoopClock())
    (tmp_path / "web").mkdir()

    def write(name: str, at_s: float) -> None:
        (path := tmp_path / "web" / name).touch()
        os.utime(path, (0, clock.now().timestamp() - 86400 + at_s))

    write("web.1.quiet.log", 100)  # its only line is from its start
    write("web.1.busy.log.1", 4300)
    write("web.1.busy.log", 7999)
    for at_s in range(0, 12000, 8):
        write(f"web.2.{at_s}.log", at_s)
        if at_s < 100 or 4000 <= at_s < 4200 or at_s >= 8000:
            write(f"web.1.{at_s}.log", at_s)
        if at_s % 2000 == 1992:
            logs._prune()
    kept = await logs.find_tasks("web", 0)
    assert len(kept) == task_log_archive.SERVICE_TASKS
    assert {"web.1.quiet", "web.1.busy", "web.2.0", "web.2.11984"} <= {*kept}
    assert (tmp_path / "web/web.1.busy.log.1").exists()
