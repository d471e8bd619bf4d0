"""The limit of the task that grows, and its files in both versions of cgroups."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from worker.pressure.memory_limits import HEADROOM, MB, RECENT_S, Grower, Growth, Limiter, Machine
from worker.runtime.cgroups import CgroupV1, CgroupV2
from worker.runtime.cgroups.machine_memory import Swap
from worker.runtime.cgroups.slots import (
    MemoryController,
    MemoryLimit,
    MemoryUsage,
    own_slot,
    parents_of,
    slot_of,
)

STEP = 64 * MB
TASK = "task-0123456789abcdef"


def look(limiter, at_s, held, available, *, swapped=0, swap=(0, 0), giving_way=0):
    """Give `limiter` a measurement in MiB, and return the limit of its memory in MiB, or None."""
    machine = Machine(1024 * MB, available * MB, Swap(swap[0] * MB, swap[1] * MB))
    usage = MemoryUsage(held * MB, swapped * MB)
    limiter.record(100 + at_s, usage, machine)
    limiter.limit = limiter.next_limit(100 + at_s, machine, giving_way * MB)
    return limiter.limit and limiter.limit.memory // MB


@given(st.lists(st.tuples(st.floats(0.1, 20), st.integers(0, 1000), st.integers(0, 1000))))
def test_a_limit_allows_what_is_available_and_never_kills_by_itself(looks):
    limiter = Limiter()
    now_s = 0
    limit = None
    for pause_s, wanted, available in looks:
        now_s += pause_s
        held = min(wanted, limit or wanted)
        limit = look(limiter, now_s, held, available)
        assert limit is None or limit >= held
        for _ in range(3):
            limit = look(limiter, now_s, held, available)
        assert limit is None or limit >= held + available - HEADROOM // MB


def test_the_limit_rises_at_once_and_falls_late():
    limiter = Limiter()
    assert look(limiter, 0, 100, 200) == 268
    assert look(limiter, 1, 102, 700) == 770
    assert look(limiter, 2, 104, 100) == 770
    assert look(limiter, 2 + RECENT_S, 106, 100) == 770
    assert look(limiter, 3 + RECENT_S, 108, 100) == 176


def test_a_task_that_begins_to_grow_during_a_query_keeps_the_room_that_it_had():
    limiter = Limiter()
    look(limiter, 0, 100, 750)
    assert look(limiter, 20, 100, 750) is None
    assert look(limiter, 39, 100, 150) is None
    assert look(limiter, 40, 120, 130) == 818


def test_a_growing_task_cannot_reach_its_limit_between_two_looks():
    """After a long query, that is what lets it take the memory which the database frees."""
    limiter = Limiter()
    assert look(limiter, 0, 120, 130) == 218
    assert limiter.pause_s(100) * 3900 < 218 - 120
    look(limiter, 20, 120, 130)
    assert limiter.pause_s(120) == 1


def test_a_task_has_a_limit_only_while_it_grows():
    limiter = Limiter()
    assert look(limiter, 0, 500, 300)
    assert look(limiter, 11, 480, 320) is None
    assert look(limiter, 12, 500, 300) is None  # as after each garbage collection
    assert look(limiter, 13, 502, 298) == 768
    assert look(limiter, 30, 50, 750) is None
    assert look(limiter, 31, 150, 650) == 768


def test_a_leak_that_its_limit_has_stopped_keeps_that_limit():
    limiter = Limiter()
    assert look(limiter, 0, 700, 100) == 768
    assert [look(limiter, at_s, 760, 20) for at_s in (20, 40, 60)] == [768] * 3


def test_a_pool_that_replaces_its_killed_workers_keeps_its_limit():
    limiter = Limiter()
    look(limiter, 0, 740, 60)
    limiter.note_kill(119)
    assert look(limiter, 20, 720, 80) == 768


def test_at_the_limit_only_room_that_lasts_raises_it():
    limiter = Limiter()
    look(limiter, 0, 700, 100)
    assert [look(limiter, 1, 765, available) for available in (35, 65, 65, 35)] == [768] * 4
    assert [look(limiter, 2, 765, 135) for _ in range(4)] == [768, 768, 768, 868]


def test_a_task_may_take_the_memory_of_builds():
    limiter = Limiter()
    assert look(limiter, 0, 100, 200, giving_way=300) == 568
    # The build has ended, which the guard has yet to learn. Its memory must not stay counted twice.
    look(limiter, 1, 110, 490, giving_way=300)
    assert look(limiter, 2, 120, 480) == 568


def test_a_leak_leaves_a_tenth_of_the_swap():
    limiter = Limiter()
    # The kernel may move 900 MiB there, of this task or of its idle neighbors.
    assert look(limiter, 0, 700, 100, swap=(1000, 1000)) == 768 + 900
    assert limiter.limit == MemoryLimit(1668 * MB, 1668 * MB, 900 * MB)
    look(limiter, 1, 760, 40, swapped=900, swap=(1000, 100))
    assert limiter.limit == MemoryLimit(776 * MB, 1668 * MB, 900 * MB)


def test_swap_that_others_have_filled_takes_no_memory_from_a_task():
    limiter = Limiter()
    assert look(limiter, 0, 100, 700, swap=(1000, 0)) == 768
    assert limiter.limit.total == 768 * MB


def test_the_grower_is_the_last_to_grow_and_not_the_largest() -> None:
    growth = Growth().after({"large": 0, "leak": 20 * MB}, STEP)
    growth = growth.after({"large": 400 * MB, "leak": 20 * MB}, STEP)
    for size in range(20, 200):
        growth = growth.after({"large": 400 * MB, "leak": size * MB}, STEP)
    assert growth.grower == Grower("leak", 20 * MB)
    assert growth.after({"large": 400 * MB}, STEP).grower is None


def test_what_a_new_daemon_finds_has_not_grown() -> None:
    assert Growth().after({"large": 400 * MB}, STEP).grower is None


@pytest.mark.parametrize(
    ("cgroup", "slot", "is_own", "parents"),
    [
        (f"a/b/{TASK}/1f00", f"a/b/{TASK}", True, ["a/b"]),
        (f"{TASK}/1f00", TASK, True, [""]),
        ("shoal/all-builds/1f00", "shoal/all-builds", False, ["shoal"]),
        (f"shoal/fence/{TASK}/1f00", f"shoal/fence/{TASK}", True, ["shoal/fence", "shoal"]),
        ("shoal/fence/builds/1f00", "shoal/fence/builds", False, ["shoal/fence", "shoal"]),
        ("shoal/1f00", "", False, ["shoal"]),
        ("builds/1f00", "", False, ["builds"]),
        ("ci/task-1/1f00", "", False, ["ci/task-1"]),
    ],
)
def test_a_parent_that_a_user_has_chosen_is_no_slot(cgroup, slot, is_own, parents):
    assert slot_of(cgroup) == slot
    assert own_slot(cgroup) == (slot if is_own else "")
    assert parents_of(cgroup) == parents


def write_files(directory: Path, files: dict[str, str]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (directory / name).write_text(text)


def test_the_files_of_cgroup_v2(tmp_path: Path) -> None:
    limits = {"memory.max": "", "memory.swap.max": ""}
    stat = "file 700\nshmem 100\nactive_file 400\ninactive_file 200\nslab_reclaimable 50\n"
    files = {"memory.current": "1000\n", "memory.swap.current": "70\n", "memory.stat": stat}
    write_files(tmp_path / TASK, limits | files | {"memory.events": "max 0\noom 0\noom_kill 1\n"})
    memory = MemoryController(CgroupV2(str(tmp_path)))
    assert memory.usage(TASK) == (350, 70)
    assert not memory.oom_state(TASK).at_own_limit
    memory.set_limit(TASK, MemoryLimit(memory=512, total=600, swap=100))
    assert [(tmp_path / TASK / name).read_text() for name in limits] == ["512", "100"]
    memory.lift(TASK)
    assert [(tmp_path / TASK / name).read_text() for name in limits] == ["max", "max"]


def test_the_files_of_cgroup_v1(tmp_path: Path) -> None:
    limits = {"memory.limit_in_bytes": "", "memory.memsw.limit_in_bytes": ""}
    stat = "total_cache 700\ntotal_rss 300\ntotal_shmem 50\ntotal_swap 70\n"
    slot = tmp_path / "memory" / TASK
    write_files(slot, limits | {"memory.stat": stat})
    memory = MemoryController(CgroupV1(str(tmp_path), ("memory", "pids", "freezer")))
    assert memory.usage(TASK) == (350, 70)
    memory.set_limit(TASK, MemoryLimit(memory=512, total=600, swap=100))
    assert [(slot / name).read_text() for name in limits] == ["512", "600"]


def test_the_slots_of_the_last_release_are_found_too(tmp_path: Path) -> None:
    slots = [f"shoal/{name}" for name in ("all-builds", "fence/builds", f"fence/{TASK}", TASK)]
    for path in (*slots, "shoal/1f00"):
        (tmp_path / path).mkdir(parents=True)
    assert sorted(MemoryController(CgroupV2(str(tmp_path))).slots("shoal")) == slots
