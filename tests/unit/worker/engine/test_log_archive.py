"""Tests which logs of deleted tasks a node keeps."""

import random
from pathlib import Path

import pytest

from common.disk.disk_room import Room
from worker.engine.logs.archive import AGE_MAX_S, NODE_BYTES, SERVICE_BYTES, File, expired

GB = 10**9


@pytest.mark.parametrize("seed", range(20))
def test_each_service_keeps_its_newest_files_within_the_limits(seed: int) -> None:
    rng, services = random.Random(seed), [Path(f"s{n}") for n in range(1 + seed)]
    files = [
        File(-rng.uniform(0, 2 * AGE_MAX_S), rng.randrange(GB // 50), rng.choice(services) / str(n))
        for n in range(800)
    ]
    quiet = File(1 - AGE_MAX_S, 4096, Path("quiet/1"))
    kept = {*files, quiet} - {*expired([*files, quiet], 0, Room(100 * GB, 50 * GB))}
    assert quiet in kept
    assert sum(file.size for file in kept) <= NODE_BYTES
    assert min(kept).written_s >= -AGE_MAX_S
    for service in services:
        own = sorted(file for file in kept if file.path.parent == service)
        assert 0 < sum(file.size for file in own) <= SERVICE_BYTES
        assert own == sorted(file for file in files if file.path.parent == service)[-len(own) :]


def test_a_night_of_crashes_leaves_the_log_before_them_unless_the_disk_is_full() -> None:
    files = [File(-43200, 100_000_000, Path("web/good"))]
    files += [File(-at, 4096, Path(f"web/{at}")) for at in range(0, 43200, 5)]
    assert expired(files, 0, Room(20 * GB, 5 * GB)) == []
    assert len(expired(files, 0, Room(20 * GB, GB))) == len(files)
