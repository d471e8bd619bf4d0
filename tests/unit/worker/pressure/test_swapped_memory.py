"""Tests that memory in swap counts in the figures that users see."""

import datetime as dt
from types import SimpleNamespace

from worker.agent.usage_history import task_resource_usage
from worker.pressure.memory_kills import Kill, Measurement, describe_kill
from worker.pressure.memory_limits import Growth, Machine
from worker.runtime.cgroups.v2 import CgroupV2

MIB = 1 << 20


def test_the_swap_of_a_cgroup_counts_once(tmp_path):
    files = {
        "cpu.stat": "usage_usec 1",
        "memory.current": 2 * MIB,
        "memory.swap.current": 149 * MIB,
        "memory.stat": f"swapcached {MIB}",
    }
    (tmp_path / "task").mkdir()
    for name, text in files.items():
        (tmp_path / "task" / name).write_text(f"{text}\n")
    cgroup = CgroupV2(str(tmp_path)).usage("task")
    sample = {
        "memory_stats": {"usage": cgroup.memory, "stats": cgroup.memory_stat},
        "cpu_stats": {"cpu_usage": {"total_usage": 1}},
    }
    usage = task_resource_usage("t", sample)
    assert (usage.memory, usage.swapped) == (2 * MIB, 148 * MIB)


def test_a_killed_leak_is_described_with_its_swap():
    config = SimpleNamespace(labels={})
    leak = SimpleNamespace(id="c", name="leak", task_id="t", config=config, owner="")
    machine = Machine(1024 * MIB, 0)
    growth = Growth().after({"c": 50 * MIB}, machine.step).after({"c": 1050 * MIB}, machine.step)
    earlier = Measurement(machine, {"c": leak}, {"c": 559 * MIB}, {"c": 1050 * MIB}, growth)
    later = Measurement(Machine(1024 * MIB, 559 * MIB), {}, {}, {}, Growth())
    shortage = describe_kill(
        Kill(leak, "leak", False, True), earlier, later, dt.datetime.now(dt.UTC)
    )
    assert shortage.victim.now == 1050 * MIB
