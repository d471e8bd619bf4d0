"""Tests resource limits on kernels that lack some, such as that of Raspberry Pi OS."""

from pathlib import Path

import pytest

from common.model.container import HostConfig, WeightDevice
from worker.engine.config import unsupported_limits
from worker.engine.config.container_update import ContainerUpdate
from worker.engine.config.unsupported_limits import ALL
from worker.runtime.cgroups import CgroupV2, detect, v1, v2

MEMORY = {"memory.max", "memory.low", "memory.swap.max"}
OTHERS = {"cpu.weight", "cpu.max", "cpuset.cpus", "pids.max"}
ASKED = HostConfig(
    memory=64 << 20, memory_swap=128 << 20, memory_reservation=32 << 20, pids_limit=9
)


def test_limits_that_the_kernel_lacks_are_dropped_with_a_warning() -> None:
    kept = unsupported_limits.drop_unsupported(ASKED, v2.detect_supported_limits(OTHERS))
    assert kept == HostConfig(pids_limit=9)
    assert unsupported_limits.dropped_limit_warnings(ASKED, kept) == [
        "Your kernel does not support memory limit: it is discarded",
        "Your kernel does not support memory soft limit: it is discarded",
        "Your kernel does not support swap limit: it is discarded",
    ]


def test_limits_that_the_kernel_supports_are_kept() -> None:
    assert (
        unsupported_limits.drop_unsupported(ASKED, v2.detect_supported_limits(OTHERS | MEMORY))
        is ASKED
    )
    assert unsupported_limits.dropped_limit_warnings(ASKED, ASKED) == []


def test_the_memory_limit_is_kept_if_the_kernel_cannot_limit_swap() -> None:
    kept = unsupported_limits.drop_unsupported(ASKED, ALL._replace(swap=False))
    assert (kept.memory, kept.memory_swap) == (64 << 20, -1)
    assert unsupported_limits.dropped_limit_warnings(ASKED, kept) == [
        "Your kernel does not support swap limit: it is discarded"
    ]


def test_cgroup_v2_drops_swappiness_and_oom_kill_disable() -> None:
    asked = HostConfig(memory_swappiness=0, oom_kill_disable=True)
    kept = unsupported_limits.drop_unsupported(asked, v2.detect_supported_limits(OTHERS | MEMORY))
    assert kept == HostConfig()
    assert unsupported_limits.dropped_limit_warnings(asked, kept) == [
        "Your kernel does not support OomKillDisable: it is discarded"
    ]


def test_unsupported_limits_of_an_update_are_dropped() -> None:
    update = ContainerUpdate(nano_cpus=10**9, cpuset_cpus="0", cpu_shares=5)
    kept = unsupported_limits.drop_unsupported(update, ALL._replace(cpu_quota=False, cpuset=False))
    assert kept == ContainerUpdate(cpu_shares=5)


def test_dropped_block_io_weights_cause_warnings() -> None:
    asked = HostConfig(
        blkio_weight=500, blkio_weight_device=(WeightDevice(path="/dev/a", weight=9),)
    )
    assert unsupported_limits.dropped_limit_warnings(asked, HostConfig()) == [
        "Your kernel does not support Block I/O weight: it is discarded",
        "Your kernel does not support Block I/O weight_device: it is discarded",
    ]


@pytest.mark.parametrize(("files", "has"), [(OTHERS, False), (OTHERS | MEMORY, True)])
def test_info_shows_which_limits_the_kernel_supports(files: set[str], has: bool) -> None:
    fields, warnings = unsupported_limits.limit_support_info(v2.detect_supported_limits(files))
    assert (fields["MemoryLimit"], fields["SwapLimit"], fields["CPUSet"]) == (has, has, True)
    assert ["cgroup_enable=memory" in line for line in warnings] == [True] * (not has)


def test_cgroup_v2_finds_its_limits_in_the_cgroup_below_the_root(tmp_path: Path) -> None:
    (tmp_path / "cgroup.controllers").write_text("cpu pids")
    (tmp_path / "shoal").mkdir()
    (tmp_path / "shoal/cgroup.controllers").write_text("cpu pids")
    (tmp_path / "cgroup.subtree_control").touch()
    for name in ("cgroup.subtree_control", "cpu.max", "cpu.weight", "pids.max"):
        (tmp_path / "shoal" / name).touch()
    found = CgroupV2(str(tmp_path)).supported_limits("shoal")
    assert (found.memory, found.cpuset, found.cpu_quota, found.pids) == (False, False, True, True)


def test_cgroup_v1_works_without_a_memory_controller(tmp_path: Path) -> None:
    for name in ("cpu", "cpuacct", "pids", "freezer"):
        (tmp_path / name).mkdir()
    (tmp_path / "cpu/cpu.shares").touch()
    hierarchy = detect(str(tmp_path))
    assert isinstance(hierarchy, v1.CgroupV1)
    found = hierarchy.supported_limits("shoal")
    assert (found.memory, found.cpu_shares, found.cpu_quota, found.pids) == (
        False,
        True,
        False,
        True,
    )
    for name in hierarchy.controllers:
        (tmp_path / name / "c1").mkdir()
        (tmp_path / name / "c1/tasks").touch()
    hierarchy.join("c1")
    assert (tmp_path / "pids/c1/tasks").read_text() == "0"
