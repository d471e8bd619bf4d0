"""Tests resource limits as files of cgroups in both versions.

For version 2, the directory is a fake one.
"""

import errno
import os
import struct
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from worker.ebpf.assembler import assemble
from worker.runtime.cgroups import CgroupV1, CgroupV2, base, detect
from worker.runtime.cgroups.base import (
    CgroupWrite,
    DiskIoStats,
    UnsupportedLimit,
    collect_disk_stats,
)
from worker.runtime.cgroups.devices import DeviceExemption, device_filter_program, reduce_rules
from worker.runtime.cgroups.v1 import (
    device_rule_writes,
    format_device_rule,
    parse_blkio_stats,
    resource_writes,
)
from worker.runtime.cgroups.v2 import (
    cgroup_of_process,
    cpu_shares_to_weight,
    parse_io_stat,
    with_dependent_limits,
)
from worker.runtime.cgroups.v2 import resource_writes as writes_v2

RESOURCES: dict[str, Any] = {
    "memory": {"limit": 100, "swap": 250, "reservation": 50},
    "cpu": {"shares": 1024, "quota": 50000, "period": 100000, "cpus": "0-1"},
    "pids": {"limit": 20},
    "devices": [{"allow": False}, {"allow": True, "type": "c", "major": 1, "minor": 3}],
}


def test_limits_become_cgroup_v1_files() -> None:
    assert [(w.file, w.value) for w in resource_writes(RESOURCES)] == [
        ("memory.limit_in_bytes", "100"),
        ("memory.memsw.limit_in_bytes", "250"),
        ("memory.soft_limit_in_bytes", "50"),
        ("cpu.shares", "1024"),
        ("cpu.cfs_period_us", "100000"),
        ("cpu.cfs_quota_us", "50000"),
        ("cpuset.cpus", "0-1"),
        ("pids.max", "20"),
    ]
    assert [(w.file, w.value) for w in device_rule_writes(RESOURCES["devices"])] == [
        ("devices.deny", "a"),
        ("devices.allow", "c 1:3 rwm"),
    ]


def test_limits_become_cgroup_v2_files() -> None:
    assert [(w.file, w.value) for w in writes_v2(RESOURCES)] == [
        ("memory.max", "100"),
        ("memory.swap.max", "150"),
        ("memory.low", "50"),
        ("cpu.weight", "100"),
        ("cpu.max", "50000 100000"),
        ("cpuset.cpus", "0-1"),
        ("pids.max", "20"),
    ]


def test_no_cgroup_file_is_written_without_limits() -> None:
    assert resource_writes({}) == writes_v2({}) == []


def test_unlimited_pids_and_swap_are_written_as_max() -> None:
    assert CgroupWrite("pids", "pids.max", "max") in resource_writes({"pids": {"limit": -1}})
    assert ("memory.swap.max", "max") in [
        (w.file, w.value) for w in writes_v2({"memory": {"limit": 5, "swap": -1}})
    ]


@pytest.mark.parametrize(
    ("shares", "expected"),
    [(2, 1), (1024, 100), (2048, 200), (262144, 10000), (1 << 20, 10000), (0, 1)],
)
def test_cpu_shares_become_a_cgroup_v2_weight(shares: int, expected: int) -> None:
    assert cpu_shares_to_weight(shares) == expected


def test_device_rules_use_the_cgroup_v1_format() -> None:
    assert format_device_rule({"allow": True, "type": "c", "major": 136}) == "c 136:* rwm"
    assert format_device_rule({"allow": True, "type": "b", "access": "m"}) == "b *:* m"


def fake_v2(root: Path) -> CgroupV2:
    """Create directories whose files behave like those of cgroup v2."""
    (root / "cgroup.controllers").write_text("cpuset cpu memory pids")
    (root / "cgroup.subtree_control").write_text("")
    box = root / "shoal"
    box.mkdir()
    (box / "cgroup.controllers").write_text("cpu memory pids")
    (box / "cgroup.subtree_control").write_text("")
    return CgroupV2(str(root))


def test_cgroup_v2_enables_controllers_and_sets_limits(tmp_path: Path) -> None:
    hierarchy = fake_v2(tmp_path)
    child = tmp_path / "shoal/c1"
    child.mkdir()
    for name in ("memory.max", "pids.max"):
        (child / name).touch()
    hierarchy.create("shoal/c1", {"memory": {"limit": 4096}, "pids": {"limit": 3}})
    assert (tmp_path / "cgroup.subtree_control").read_text() == "+cpu +cpuset +memory +pids"
    assert (tmp_path / "shoal/cgroup.subtree_control").read_text() == "+cpu +memory +pids"
    assert (child / "memory.max").read_text() == "4096"
    assert (child / "pids.max").read_text() == "3"
    assert hierarchy.bind_mount_sources("shoal/c1") == [(str(child), "")]


def test_cgroup_v2_usage_and_oom_kills_are_read(tmp_path: Path) -> None:
    hierarchy = fake_v2(tmp_path)
    child = tmp_path / "shoal/c1"
    child.mkdir()
    (child / "memory.events").write_text("low 0\noom 3\noom_kill 2\n")
    (child / "cpu.stat").write_text("usage_usec 5\nuser_usec 3\nsystem_usec 2\n")
    for name, text in {"memory.current": "77", "memory.max": "max", "memory.stat": "anon 5",
                       "pids.current": "2", "pids.max": "9"}.items():  # fmt: skip
        (child / name).write_text(text)
    assert hierarchy.oom_kills("shoal/c1") == 2
    usage = hierarchy.usage("shoal/c1")
    assert (usage.cpu_ns, usage.memory, usage.memory_limit, usage.pids_limit) == (5000, 77, 0, 9)
    assert hierarchy.cpu_ns("shoal/c1") == 5000


def test_processes_in_child_cgroups_belong_to_the_container(tmp_path: Path) -> None:
    hierarchy = fake_v2(tmp_path)
    for name, text in {"": "", "init.scope": "7\n", "system.slice/a": "0\n9\n"}.items():
        directory = tmp_path / "shoal/c1" / name
        directory.mkdir(parents=True)
        (directory / "cgroup.procs").write_text(text)
    (tmp_path / "shoal/c1/system.slice/cgroup.procs").touch()
    assert sorted(hierarchy.pids("shoal/c1")) == [7, 9]
    with pytest.raises(FileNotFoundError):
        hierarchy.pids("shoal/c2")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("0::/shoal/c1/init.scope\n", "shoal/c1/init.scope"),
        ("1:name=systemd:/a\n0::/docker/x/shoal/c1\n", "shoal/c1"),
        ("0::/../../shoal/c1/a/b\n", "shoal/c1/a/b"),
        ("0::/shoal/c12/init\n", "shoal/c1"),
        ("1:pids:/shoal/c1/other\n", "shoal/c1"),
    ],
)
def test_the_child_cgroup_of_a_process_is_found(text: str, expected: str) -> None:
    assert cgroup_of_process("shoal/c1", text) == expected


def test_processes_leave_the_top_cgroup_before_controllers_are_enabled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If Shoal runs in a container, the kernel returns EBUSY until the top cgroup is empty."""
    hierarchy, real = fake_v2(tmp_path), os.write
    (tmp_path / "cgroup.procs").write_text("41\n")
    (tmp_path / "init").mkdir()
    (tmp_path / "init/cgroup.procs").touch()

    def write(fd: int, data: bytes) -> int:
        moved = (tmp_path / "init/cgroup.procs").read_text()
        if os.readlink(f"/proc/self/fd/{fd}") == f"{tmp_path}/cgroup.subtree_control" and not moved:
            raise OSError(errno.EBUSY, "Device or resource busy")
        return real(fd, data)

    monkeypatch.setattr(os, "write", write)
    hierarchy.create("shoal/c1", {})
    assert (tmp_path / "init/cgroup.procs").read_text() == "41"
    assert (tmp_path / "cgroup.subtree_control").read_text() == "+cpu +cpuset +memory +pids"


def test_a_missing_limit_file_is_an_error_except_for_swap(tmp_path: Path) -> None:
    hierarchy = fake_v2(tmp_path)
    (tmp_path / "shoal/c1").mkdir()
    with pytest.raises(UnsupportedLimit, match=r"no memory\.max"):
        hierarchy.update("shoal/c1", {"memory": {"limit": 4096}})
    hierarchy.update("shoal/c1", {"memory": {"swap": 4096}})


def test_updating_swap_or_cpu_period_keeps_the_memory_and_cpu_quota(tmp_path: Path) -> None:
    """`memory.swap` includes the memory. A new CPU period keeps the quota."""
    hierarchy, child = fake_v2(tmp_path), tmp_path / "shoal/c1"
    child.mkdir()
    for name, text in {"memory.max": "100\n", "memory.swap.max": "max\n",
                       "cpu.max": "5000 100000\n"}.items():  # fmt: skip
        (child / name).write_text(text)
    hierarchy.update("shoal/c1", {"memory": {"swap": 250}, "cpu": {"period": 200000}})
    assert (child / "memory.swap.max").read_text().split()[0] == "150"
    assert (child / "cpu.max").read_text().split()[:2] == ["5000", "200000"]


@pytest.mark.parametrize(
    ("limit", "memory", "swap", "both"),
    [
        (150, "100\n", "100\n", 200),
        (200, "100\n", "100\n", 200),
        (50, "100\n", "0\n", 100),
        (150, "100\n", "max\n", 0),
        (150, "max\n", "100\n", 0),
        (-1, "100\n", "100\n", -1),
    ],
)
def test_a_new_memory_limit_keeps_the_sum_with_swap(
    limit: int, memory: str, swap: str, both: int
) -> None:
    present = {"memory.max": memory, "memory.swap.max": swap, "cpu.max": "max 100000\n"}
    assert with_dependent_limits({"memory": {"limit": limit}}, present)["memory"]["swap"] == both


def test_a_memory_limit_above_the_sum_with_swap_is_refused(tmp_path: Path) -> None:
    hierarchy, child = fake_v2(tmp_path), tmp_path / "shoal/c1"
    child.mkdir()
    (child / "memory.max").write_text("100\n")
    (child / "memory.swap.max").write_text("50\n")
    with pytest.raises(OSError, match=r"limit 150 for memory plus swap: set memory\.swap"):
        hierarchy.update("shoal/c1", {"memory": {"limit": 151}})
    hierarchy.update("shoal/c1", {"memory": {"limit": 151, "swap": 160}})
    assert (child / "memory.max").read_text().startswith("151")
    assert (child / "memory.swap.max").read_text().startswith("9")


@pytest.mark.parametrize(
    ("file", "lifted", "given"),
    [
        ("io.bfq.weight", "8:0 default", "default 500"),
        ("io.weight", "8:0 default", "default 4950"),
    ],
)
def test_block_io_weights_use_the_file_that_the_kernel_has(
    tmp_path: Path, file: str, lifted: str, given: str
) -> None:
    """BFQ uses the same scale as the user, io.cost another one. 0 means the weight of all disks."""
    hierarchy, place = fake_v2(tmp_path), tmp_path / "shoal/c1" / file
    place.parent.mkdir()
    disk = {"weightDevice": [{"major": 8, "minor": 0, "weight": 0}]}
    for block, expect in ((disk, lifted), ({"weight": 500}, given)):
        with pytest.raises(UnsupportedLimit, match=r"no io\.weight"):
            hierarchy.update("shoal/c1", {"blockIO": block})
        place.touch()
        hierarchy.update("shoal/c1", {"blockIO": block})
        assert place.read_text() == expect
        place.unlink()


def test_the_cgroup_version_is_detected(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="no cgroup controllers"):
        detect(str(tmp_path))
    for name in ("memory", "pids", "cpu"):
        (tmp_path / name).mkdir()
    found = detect(str(tmp_path))
    assert isinstance(found, CgroupV1)
    assert set(found.controllers) == {"memory", "pids", "cpu"}
    (tmp_path / "cgroup.controllers").touch()
    assert detect(str(tmp_path)).version == 2


def test_a_cgroup_can_be_removed_twice(tmp_path: Path) -> None:
    hierarchy = CgroupV2(str(tmp_path))
    (tmp_path / "a").mkdir()
    assert hierarchy.remove("a")
    assert hierarchy.remove("a")


BLOCK: dict[str, Any] = {
    "blockIO": {
        "weight": 500,
        "weightDevice": [{"major": 8, "minor": 0, "weight": 10}],
        "throttleReadBpsDevice": [{"major": 8, "minor": 0, "rate": 1000}],
        "throttleWriteIOPSDevice": [{"major": 8, "minor": 16, "rate": 7}],
    }
}


def test_block_io_limits_become_cgroup_files() -> None:
    assert [(w.file, w.value) for w in resource_writes(BLOCK)] == [
        ("blkio.bfq.weight", "500"),
        ("blkio.bfq.weight_device", "8:0 10"),
        ("blkio.throttle.read_bps_device", "8:0 1000"),
        ("blkio.throttle.write_iops_device", "8:16 7"),
    ]
    assert [(w.file, w.value) for w in writes_v2(BLOCK)] == [
        ("io.bfq.weight", "default 500"),
        ("io.bfq.weight", "8:0 10"),
        ("io.max", "8:0 rbps=1000"),
        ("io.max", "8:16 wiops=7"),
    ]


def test_disk_weight_0_is_written_as_default() -> None:
    """BFQ refuses the number 0 for one disk."""
    disk = {"blockIO": {"weightDevice": [{"major": 8, "minor": 0, "weight": 0}]}}
    for writes in (resource_writes, writes_v2):
        assert [w.value for w in writes(disk)] == ["8:0 default"]


def test_disk_statistics_are_equal_in_both_cgroup_versions() -> None:
    one = parse_blkio_stats("bytes", "254:0 Read 10\n254:0 Write 20\n254:0 Total 30\nTotal 30\n")
    two = parse_blkio_stats("ios", "254:0 Read 1\n254:0 Write 2\n")
    assert collect_disk_stats(one + two) == parse_io_stat(
        "254:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0\n"
    )
    assert collect_disk_stats(one + two) == (DiskIoStats(254, 0, 10, 20, 1, 2),)


def test_the_swap_limit_is_raised_before_the_memory_limit() -> None:
    memory = {"memory": {"limit": 100, "swap": 200}}
    files = [w.file for w in resource_writes(memory, swap_first=True)]
    assert files == ["memory.memsw.limit_in_bytes", "memory.limit_in_bytes"]


def test_removing_the_memory_limit_removes_the_swap_limit() -> None:
    found = resource_writes({"memory": {"limit": -1}}, swap_first=True)
    assert [(w.file, w.value) for w in found] == [
        ("memory.memsw.limit_in_bytes", "-1"),
        ("memory.limit_in_bytes", "-1"),
    ]


def test_options_missing_in_cgroup_v2_are_refused() -> None:
    with pytest.raises(UnsupportedLimit, match="disableOOMKiller"):
        writes_v2({"memory": {"disableOOMKiller": True}})
    assert writes_v2({"memory": {"disableOOMKiller": False}}) == []
    with pytest.raises(UnsupportedLimit, match="swappiness"):
        writes_v2({"memory": {"swappiness": 0}})


def test_a_cpu_period_is_written_without_a_quota() -> None:
    """A CPU period without a quota is stored for a later one. A negative quota means no limit."""
    for cpu, expect in (({"period": 50000}, "max 50000"), ({"quota": -1}, "max")):
        assert writes_v2({"cpu": cpu}) == [CgroupWrite("cpu", "cpu.max", expect)]


def rule(allow: bool, kind: str = "", access: str = "", *numbers: int) -> dict[str, Any]:
    numbered = dict(zip(("major", "minor"), numbers, strict=False))
    return {"allow": allow, "type": kind, "access": access, **numbered}


def test_device_rules_are_reduced_to_a_default_and_exceptions() -> None:
    rules = [
        rule(True, "c", "rwm", 9, 9),  # the next rule denies everything, so this one has no effect
        rule(False),
        rule(True, "c", "m"),
        rule(True, "c", "rw", 1, 3),
        rule(True, "c", "m", 1, 3),
        rule(False, "c", "w", 1, 3),
    ]
    assert reduce_rules(rules) == (
        False,
        [DeviceExemption("c", -1, -1, 1), DeviceExemption("c", 1, 3, 3)],
    )
    assert reduce_rules([]) == (True, [])
    assert reduce_rules([rule(False, "b", "rwm", 8)]) == (True, [DeviceExemption("b", 8, -1, 7)])


def run_device_program(code: bytes, kind: str, access: str, major: int, minor: int) -> bool:
    """Run an eBPF program with a small interpreter, in place of the kernel."""
    words = [(_kinds[kind] | sum(_access[a] for a in access) << 16), major, minor]
    registers, steps = [0] * 11, [code[i : i + 8] for i in range(0, len(code), 8)]
    here = 0
    while True:
        opcode, both, offset, value = struct.unpack("<BBhi", steps[here])
        to, source = both & 15, both >> 4
        here += 1
        if opcode == 0x95:
            return bool(registers[0])
        if opcode == 0x61:
            registers[to] = words[offset // 4]
        elif opcode == 0x54:
            registers[to] &= value
        elif opcode == 0x74:
            registers[to] >>= value
        elif opcode in (0xBC, 0xB4):
            registers[to] = registers[source] if opcode == 0xBC else value
        else:
            jumps = {0x55: registers[to] != value, 0x15: registers[to] == value}
            taken = jumps.get(opcode, registers[to] != registers[source])
            here += offset if taken else 0


_kinds, _access = {"b": 1, "c": 2}, {"m": 1, "r": 2, "w": 4}


@given(
    st.lists(
        st.builds(
            lambda allow, kind, access, *n: rule(allow, kind, access, *(x for x in n if x >= 0)),
            st.booleans(),
            st.sampled_from("abc"),
            st.sampled_from(["r", "rw", "rwm", "m"]),
            st.integers(0, 2),
            st.integers(-1, 2),
        ),
        max_size=6,
    ),
    st.sampled_from("bc"),
    st.sampled_from(["r", "w", "m", "rw"]),
    st.integers(0, 2),
    st.integers(0, 2),
)
def test_the_device_program_follows_the_device_rules(
    rules: list[dict[str, Any]], kind: str, access: str, major: int, minor: int
) -> None:
    default, exceptions = reduce_rules(rules)
    wanted = sum(_access[letter] for letter in access)
    covering = [
        e.access & wanted
        for e in exceptions
        if e.kind == kind and e.major in (-1, major) and e.minor in (-1, minor)
    ]
    expected = not any(covering) if default else any(bits == wanted for bits in covering)
    assert (
        run_device_program(assemble(device_filter_program(rules)), kind, access, major, minor)
        is expected
    )


def test_a_cgroup_removed_while_its_file_is_open_counts_as_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user then reads that the container has ended, and not that a device is missing."""
    file = tmp_path / "freezer.state"
    file.touch()

    def vanished(*_: object) -> int:
        raise OSError(errno.ENODEV, "No such device")

    monkeypatch.setattr(os, "write", vanished)
    with pytest.raises(FileNotFoundError):
        base.write(str(file), CgroupWrite("freezer", "freezer.state", "FROZEN"))
    monkeypatch.setattr(os, "read", vanished)
    with pytest.raises(FileNotFoundError):
        base.read(str(file))


@pytest.mark.parametrize(
    ("file", "unset", "limit"),
    [
        ("memory.max", "max", "4096"),
        ("cpu.max", "max 100000", "50000 100000"),
        ("cpu.weight", "100", "1000"),
        ("io.max", "", "8:0 rbps=1"),
        ("cpuset.cpus", "", "0"),
    ],
)
def test_an_empty_parent_is_removed_unless_it_has_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, unset: str, limit: str
) -> None:
    removed: list[str] = []
    with monkeypatch.context() as patch:
        patch.setattr("os.rmdir", removed.append)
        for name, value in (("plain", unset), ("limited", limit)):
            (tmp_path / name).mkdir()
            (tmp_path / name / file).write_text(f"{value}\n")
            CgroupV2(str(tmp_path)).remove_unused_parent(name)
    assert removed == [f"{tmp_path}/plain"]
