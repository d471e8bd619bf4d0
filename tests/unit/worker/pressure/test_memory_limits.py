"""The limits of the memory fence, and their files in cgroup version 2."""

from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from worker.pressure.memory_limits import (
    MB,
    Grower,
    Growth,
    Slot,
    fence_limit,
    headroom,
    margin,
    slot_limits,
)
from worker.runtime.cgroups import CgroupV2
from worker.runtime.cgroups.fence import MemoryController, fence_of, own_slot

SIZES = st.integers(0, 4000 * MB)
STEP = 64 * MB


@given(available=SIZES, held=SIZES, room=SIZES)
def test_the_fence_leaves_the_headroom_but_never_kills(
    available: int, held: int, room: int
) -> None:
    total = available + held
    old = held + room + 1
    new = fence_limit(total=total, available=available, held=held, limit=old)
    assert new > held
    assert new <= old or new == total - headroom(total)


@given(st.lists(SIZES, min_size=1, max_size=8), SIZES)
def test_a_growing_task_reaches_its_limit_before_the_fence(held: list[int], free: int) -> None:
    fence = sum(held) + free
    slots = [Slot(str(n), size, 300, limit=size + 1) for n, size in enumerate(held)]
    limits = slot_limits(fence, slots)
    for slot in slots:
        assert limits[slot.path] - slot.held == max(free - margin(fence), 1)


def test_a_site_may_take_the_memory_of_builds_but_not_the_reverse() -> None:
    slots = [Slot("site", 100 * MB, 300), Slot("builds", 200 * MB, 1000)]
    assert slot_limits(500 * MB, slots) == {"site": 468 * MB, "builds": 368 * MB}


def test_a_task_can_use_its_reservation_in_a_full_fence() -> None:
    slots = [Slot("a", 480 * MB, 300), Slot("b", 10 * MB, 300, reserved=200 * MB)]
    assert slot_limits(500 * MB, slots)["b"] == 200 * MB


def test_the_grower_is_the_last_to_grow_and_not_the_largest() -> None:
    growth = Growth().after({"large": 0, "leak": 20 * MB}, STEP)
    growth = growth.after({"large": 400 * MB, "leak": 20 * MB}, STEP)
    for size in range(20, 200):
        growth = growth.after({"large": 400 * MB, "leak": size * MB}, STEP)
    assert growth.grower == Grower("leak", 20 * MB, frozenset({"large"}))
    growth = growth.after({"large": 400 * MB, "leak": 200 * MB, "new": MB}, STEP)
    allowances = [growth.allowance(name, STEP) for name in ("large", "leak", "new")]
    assert allowances == [400 * MB + STEP, 0, 0]
    assert growth.after({"large": 400 * MB}, STEP).grower is None


def test_what_a_new_daemon_finds_has_not_grown() -> None:
    assert Growth().after({"large": 400 * MB}, STEP).grower is None


def test_only_cgroups_in_a_slot_belong_to_the_fence() -> None:
    paths = ("a/b/fence/task-1f/1f00", "fence/builds/1f00", "shoal/1f00", "fence/1f00")
    assert [fence_of(path) for path in paths] == ["a/b/fence", "fence", "", ""]
    assert [own_slot(path) for path in paths] == ["a/b/fence/task-1f", "", "", ""]


def test_the_files_of_cgroup_v2(tmp_path: Path) -> None:
    slot = tmp_path / "fence/task-1"
    slot.mkdir(parents=True)
    files = {
        "memory.current": "1000\n",
        "memory.stat": "file 700\nshmem 100\nactive_file 400\ninactive_file 200\n"
        "slab_reclaimable 50\n",
        "memory.events": "max 0\noom 0\noom_kill 1\n",
        "memory.max": "",
        "../memory.max": "",
    }
    for name, text in files.items():
        (slot / name).write_text(text)
    memory = MemoryController(CgroupV2(str(tmp_path)))
    assert memory.held("fence/task-1") == 350
    assert not memory.oom_state("fence/task-1").at_own_limit
    memory.set_limit("fence/task-1", 512)
    assert memory.limit("fence/task-1") == 512
    memory.lift("fence")
    assert (slot / "memory.max").read_text() == (slot / "../memory.max").read_text() == "max"
