"""Tests which mounts of a container are made before the image's files are visible."""

from typing import Any

import pytest

from worker.runtime.oci_plan import plan_container
from worker.runtime.plan import ContainerPlan, base_mounts

PROC = {"destination": "/proc", "type": "proc"}
DEV = {"destination": "/dev", "type": "tmpfs"}
SHM = {"destination": "/dev/shm", "type": "tmpfs", "options": ["size=1k"]}
SYS = {"destination": "/sys", "type": "sysfs"}
OVER_PROC = {"destination": "/proc/bus", "type": "bind", "source": "/s"}
MINE = {"destination": "/dev/shm", "type": "bind", "source": "/s", "options": ["bind"]}
PTS = {"destination": "/dev/pts", "type": "devpts"}


def make_plan(*mounts: dict[str, Any]) -> ContainerPlan:
    return plan_container(
        {
            "root": {"path": "/r"},
            "process": {"args": ["a"]},
            "mounts": list(mounts),
            "linux": {
                "namespaces": [{"type": "mount"}],
                "cgroupsPath": "/p/c",
                "maskedPaths": ["/proc/keys", "/sys/firmware"],
                "readonlyPaths": ["/proc/sys"],
            },
        }
    )


@pytest.mark.parametrize(
    ("mounts", "count"),
    [
        ((PROC, DEV, SHM, SYS), 3),
        ((PROC, SHM, DEV), 1),  # a prepared SHM would be hidden by the later DEV
        ((PROC, DEV, MINE, PTS), 2),  # mounts are prepared only in their original order
        ((DEV, DEV, PROC), 1),
        ((SYS, PROC, DEV), 0),
        ((), 0),
    ],
)
def test_leading_proc_and_dev_mounts_can_be_prepared_early(
    mounts: tuple[dict[str, Any], ...], count: int
) -> None:
    steps = make_plan(*mounts)
    assert base_mounts(steps).mounts == steps.mounts[:count]


@pytest.mark.parametrize(
    ("mounts", "early"),
    [((PROC, DEV), True), ((PROC,), False), ((PROC, DEV, OVER_PROC), False)],
)
def test_proc_paths_are_masked_early_only_after_all_mounts_below_proc(
    mounts: tuple[dict[str, Any], ...], early: bool
) -> None:
    found = base_mounts(make_plan(*mounts))
    assert found.masked == (("/proc/keys",) if early else ())
    assert found.read_only == (("/proc/sys",) if early else ())
