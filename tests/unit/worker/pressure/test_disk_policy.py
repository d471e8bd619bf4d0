"""Checks when a disk counts as short, and who is blamed for it."""

from itertools import accumulate, pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from common.disk.disk_space import DiskSpace
from worker.pressure import disk_policy
from worker.pressure.disk_ballast import Ballast
from worker.pressure.disk_policy import BIND, OWN_FILES, VOLUME, Level, Place, Sample, Writer

MB = 1_000_000
UPLOADS, ROWS, HOST = Place(VOLUME, "uploads"), Place(VOLUME, "rows"), Place(BIND, "/srv")


def writer(name: str, *mounts: Place, may_stop: bool = True) -> Writer:
    places = (Place(OWN_FILES, name), *mounts)
    return Writer(name, name.partition(".")[0], may_stop, places)


def blamed(
    writers: list[Writer],
    lost: int,
    grown: dict[Place, int | None],
    written: dict[str, int],
    *,
    inodes: bool = False,
) -> tuple[str, Place] | None:
    """Return the container and the place that are blamed. Each place has had 1000 before."""
    sizes = {place: 1000 for writer in writers for place in writer.places}
    after = sizes | {place: None if n is None else 1000 + n for place, n in grown.items()}
    before = Sample(10_000, sizes, {})
    now = Sample(10_000 - lost, after, written)
    growers = disk_policy.find_growers(writers, before, now, inodes=inodes)
    offender = max(growers, key=lambda growth: growth.amount, default=None)
    return None if offender is None else (offender.writer.id, offender.place)


@pytest.mark.parametrize("place", [Place(OWN_FILES, "web"), UPLOADS, HOST])
def test_the_task_whose_files_have_grown_is_blamed(place: Place) -> None:
    writers = [writer("site"), writer("web", UPLOADS, HOST), writer("db", ROWS, may_stop=False)]
    grown: dict[Place, int | None] = {place: 90, ROWS: 10}
    assert blamed(writers, 100, grown, {"web": 90, "db": 500, "site": 900}) == ("web", place)


def test_a_task_is_not_blamed_for_what_others_write_to_its_mounts() -> None:
    writers = [writer("web", UPLOADS, HOST), writer("standalone", UPLOADS, may_stop=False)]
    assert blamed(writers, 100, {UPLOADS: 100}, {"web": 5, "standalone": 95}) is None
    assert blamed(writers, 100, {HOST: 100}, {}) is None
    assert blamed(writers, 100, {UPLOADS: 100}, {}, inodes=True) is None


def test_replicas_that_fill_the_disk_together_are_blamed() -> None:
    writers = [writer(f"web.{slot}", UPLOADS) for slot in (1, 2, 3)]
    written = {"web.1": 30, "web.2": 40, "web.3": 30}
    assert blamed(writers, 100, {UPLOADS: 100}, written) == ("web.2", UPLOADS)
    assert blamed(writers, 100, {UPLOADS: 100}, {}, inodes=True) == ("web.1", UPLOADS)


def test_a_volume_with_too_many_files_is_scanned_before_its_task_is_blamed() -> None:
    """The task may only overwrite its files, while a program of the host fills the disk."""
    writers = [writer("web", UPLOADS), writer("idle", HOST), writer("db", ROWS, may_stop=False)]
    unmeasured: dict[Place, int | None] = {UPLOADS: None, HOST: None, ROWS: None}
    written = {"web": 100, "idle": 1, "db": 100}
    assert blamed(writers, 100, unmeasured, written) is None
    before = Sample(1100, unmeasured, {})
    now = Sample(1000, unmeasured, written)
    assert disk_policy.places_to_scan(writers, before, now) == {UPLOADS}


def runaways(free_mb: int, course: list[tuple[float, int]], replicas: int = 1) -> int:
    """Return how many replicas are stopped. At each time, their volume has so many megabytes."""
    writers = [writer(f"web.{slot}", UPLOADS) for slot in range(replicas)]
    sizes = [size for _, size in course]
    added = (max(new - old, 0) for old, new in pairwise([0, *sizes]))
    samples = [
        Sample(
            (free_mb + sizes[-1] - size) * MB,
            {UPLOADS: size * MB},
            {each.id: written * MB // replicas for each in writers},
            at,
        )
        for (at, size), written in zip(course, accumulate(added), strict=True)
    ]
    level = Level(free_mb * MB, 1000 * MB)
    growers = disk_policy.find_growers(writers, samples[-2], samples[-1], inodes=False)
    if not level.is_running_out(0):
        return 0
    return len(disk_policy.find_runaways(growers, writers, samples, level, inodes=False))


@pytest.mark.parametrize(
    ("free_mb", "course", "is_stopped"),
    [
        (240, [(0, 0), (10, 1700), (11, 1750)], True),
        (60, [(0, 0), (10, 300), (11, 340)], True),  # there was little room from the start
        (815, [(0, 0), (10, 70), (20, 135)], False),  # uploads inside the reserve
        (150, [(0, 0), (10, 100), (20, 200)], False),  # a burst of them on a nearly full disk
        (5, [(0, 0), (10, 150), (20, 240)], False),  # they take the very last of it
        (300, [(0, 0), (10, 1500), (11, 1700)], False),  # a dump that fits
        (5, [(0, 0), (3000, 1900), (3200, 1950)], False),  # slow growth, to the very end
        (200, [(0, 0), (400, 1700), (500, 1750)], False),  # the dump is old data by now
        (240, [(0, 1750), (60, 0), (70, 1700), (71, 1750)], True),  # again, after a clean-up
        (300, [(0, 1700), (60, 0), (70, 1500), (71, 1700)], False),  # a dump that fits again
        (5, [(0, 1900), (60, 1800), (70, 1850), (71, 1900)], False),  # a cache that turns over
    ],
)
def test_only_a_runaway_is_stopped(
    free_mb: int, course: list[tuple[float, int]], is_stopped: bool
) -> None:
    assert runaways(free_mb, course) == is_stopped
    assert runaways(free_mb, course, replicas=3) == 3 * is_stopped


@pytest.mark.parametrize("reserve_mb", [200, 1000])
@pytest.mark.parametrize(("free_mb", "taken_mb"), [(255, 135), (120, 135), (230, 600)])
def test_a_file_that_fits_is_no_runaway_however_fast_it_is_written(
    reserve_mb: int, free_mb: int, taken_mb: int
) -> None:
    level = Level(free_mb * MB, reserve_mb * MB, rate=1000 * MB)
    assert not level.is_runaway(taken_mb * MB, measuring_s=0.01)
    assert level.is_runaway(4 * free_mb * MB)


@pytest.mark.parametrize(("free_mb", "taken_mb"), [(8, 22), (1, 29), (10, 69)])
def test_uploads_may_take_the_rest_of_a_small_disk(free_mb: int, taken_mb: int) -> None:
    assert not Level(free_mb * MB, 100 * MB).is_runaway(taken_mb * MB)


def test_a_slow_measurement_brings_the_stop_forward_only_after_half_a_reserve() -> None:
    level = Level(400 * MB, 1000 * MB, rate=200 * MB)
    assert not level.is_runaway(499 * MB, measuring_s=1)
    assert level.is_runaway(500 * MB, measuring_s=1)


def test_a_few_small_writes_need_no_look() -> None:
    before = DiskSpace(20_000 * MB, 5000 * MB, 400_000, 300_000)
    assert not disk_policy.has_changed(before, before._replace(free=4995 * MB, free_files=299_950))
    assert disk_policy.has_changed(before, before._replace(free=4980 * MB))
    assert disk_policy.has_changed(before, before._replace(free_files=299_800))


def test_the_rate_of_new_files_counts_only_after_half_a_reserve() -> None:
    level = Level(30_000, 32_000, rate=35_000, inodes=True)
    assert not level.is_runaway(15_000)
    assert level.is_runaway(16_000)


def test_a_file_that_is_allocated_at_once_is_no_reason_to_stop() -> None:
    before = DiskSpace(20_000 * MB, 5000 * MB)
    level, _ = disk_policy.levels(before._replace(free=400 * MB), before, 0.1)
    assert not level.is_running_out(0)


@given(
    apps=st.lists(st.tuples(st.integers(0, 1000), st.integers(0, 1000), st.integers(0, 1000))),
    by_database=st.integers(0, 3000),
    by_host=st.integers(0, 3000),
)
def test_a_task_is_stopped_exactly_if_tasks_have_taken_most_of_the_space(
    apps: list[tuple[int, int, int]], by_database: int, by_host: int
) -> None:
    """Each app adds to its own files and to its volume, and overwrites what it has."""
    writers = [writer("db", ROWS, may_stop=False)]
    grown: dict[Place, int | None] = {ROWS: by_database}
    written = {"db": by_database}
    added = {}
    for number, (to_files, to_volume, overwritten) in enumerate(apps):
        name = f"app{number}"
        writers.append(writer(name, Place(VOLUME, name)))
        grown |= {Place(OWN_FILES, name): to_files, Place(VOLUME, name): to_volume}
        added[name] = to_files + to_volume
        written[name] = added[name] + overwritten
    result = blamed(writers, sum(added.values()) + by_database + by_host, grown, written)
    assert (result is not None) == (sum(added.values()) > by_database + by_host)
    assert result is None or added[result[0]] == max(added.values())


@given(gigabytes=st.integers(4, 2000), rate=st.integers(MB, 500 * MB), late_s=st.floats(0, 0.2))
def test_a_steady_writer_is_stopped_in_time_and_not_much_earlier(
    gigabytes: int, rate: int, late_s: float
) -> None:
    total = gigabytes * 1000 * MB
    room = DiskSpace(total, min(total // 2, 4000 * MB))
    looks_with_samples = 0
    level = Level(room.free, room.reserved_bytes)
    while True:
        wait_s = disk_policy.LOOK_URGENT_S if level.is_urgent else disk_policy.next_look_s(room)
        seconds = wait_s + late_s
        before = room
        room = room._replace(free=room.free - int(rate * seconds))
        level, _ = disk_policy.levels(room, before, seconds)
        if level.is_running_out(0):
            break
        looks_with_samples += level.needs_measuring
    assert looks_with_samples
    assert 0 < room.free <= max(room.reserved_bytes // 4, rate * disk_policy.STOP_S)


def test_a_disk_with_room_is_left_alone() -> None:
    room = DiskSpace(80_000 * MB, 40_000 * MB, 5_000_000, 4_000_000)
    assert disk_policy.next_look_s(room) == disk_policy.LOOK_MAX_S
    assert disk_policy.missing_bytes(room, 5000 * MB) == 0
    for level in disk_policy.levels(room, room._replace(free=45_000 * MB), 10):
        assert not level.needs_measuring
        assert not level.is_running_out(1)


def test_a_file_system_without_a_limit_for_inodes_never_runs_out_of_them() -> None:
    assert not Level(0, 0).needs_measuring
    assert not Level(0, 0).is_running_out(1)


@pytest.mark.parametrize("gigabytes", [20, 80, 160, 2000])
def test_a_disk_of_any_size_gets_its_ballast(gigabytes: int) -> None:
    ballast = Ballast(Path("ballast"))
    assert ballast.is_wanted(DiskSpace(gigabytes * 1000 * MB, 5000 * MB))
    assert not ballast.is_wanted(DiskSpace(gigabytes * 1000 * MB, 2000 * MB))


def test_a_lack_of_inodes_asks_for_space_and_is_an_error_before_the_last_one() -> None:
    room = DiskSpace(4000 * MB, 3000 * MB, 260_000, 4)
    assert room.is_full
    assert disk_policy.missing_bytes(room, 0) > 0
