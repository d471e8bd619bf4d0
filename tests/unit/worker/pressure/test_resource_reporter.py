"""Tests the peaks in a node's report, and when a report is worth sending."""

from collections.abc import Iterable

from msgspec.structs import replace

from common.protocol.node_resources import ResourceReport, TaskMemory
from worker.pressure.resource_reporter import Measurement, ResourceReporter, has_changed

MIB = 1 << 20


def report(used: int, available: int = 500) -> ResourceReport:
    return ResourceReport(
        memory_total=1000 * MIB,
        memory_available=available * MIB,
        disk_total=4000 * MIB,
        disk_available=2000 * MIB,
        tasks=(TaskMemory(task_id="t", service_id="s", used=used * MIB),),
    )


def follow(uses: Iterable[int], first_age_s: int = 0) -> TaskMemory:
    """Return what is reported of a task that has used so many MiB in each second."""
    samples = [Measurement(report(used), {"t": age}) for age, used in enumerate(uses, first_age_s)]
    reporter = ResourceReporter(iter(samples).__next__)
    for _ in samples:
        reporter.sample()
    assert reporter.latest is not None
    return reporter.latest.tasks[0]


def test_a_peak_is_what_a_task_has_held_and_not_its_highest_sample() -> None:
    assert follow([100, 100, 100, 300, 600]).peak == 100 * MIB
    assert follow([600]).peak == 0


def test_a_peak_is_recent_for_ten_minutes() -> None:
    assert follow([400] * 10 + [100] * 580).peak == 400 * MIB
    later = follow([400] * 10 + [100] * 600)
    assert (later.peak, later.start_peak) == (100 * MIB, 400 * MIB)


def test_only_the_first_minutes_count_for_the_start() -> None:
    task = follow([100] * 120 + [400] * 10)
    assert (task.peak, task.start_peak, task.is_warming_up) == (400 * MIB, 100 * MIB, False)
    assert follow([400] * 10, first_age_s=3600).start_peak == 0


def test_only_a_change_that_matters_is_sent() -> None:
    old = report(200)
    assert not has_changed(old, report(205, available=490))
    assert has_changed(old, report(230))
    assert has_changed(old, report(200, available=450))
    assert has_changed(old, replace(old, tasks=()))
    assert has_changed(replace(old, disk_available=1), replace(old, disk_available=0))
