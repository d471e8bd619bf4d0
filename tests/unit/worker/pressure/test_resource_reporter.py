"""Tests what a node reports, and when that is worth sending."""

from msgspec.structs import replace

from common.protocol.node_resources import ResourceReport, TaskMemory
from worker.pressure.resource_reporter import ResourceReporter, has_changed

MIB = 1 << 20


def report(used: int, available: int = 500) -> ResourceReport:
    return ResourceReport(
        memory_total=1000 * MIB,
        memory_available=available * MIB,
        disk_total=4000 * MIB,
        disk_available=2000 * MIB,
        tasks=(TaskMemory(task_id="t", service_id="s", used=used * MIB),),
    )


def test_a_spike_leaves_no_peak_for_which_a_leader_of_0_6_0_would_wait() -> None:
    samples = [report(used) for used in [600] * 10 + [55]]
    reporter = ResourceReporter(iter(samples).__next__)
    for _ in samples:
        reporter.sample()
    assert reporter.latest == report(55)


def test_only_a_change_that_matters_is_sent() -> None:
    old = report(200)
    assert not has_changed(old, report(205, available=490))
    assert has_changed(old, report(230))
    assert has_changed(old, report(200, available=450))
    assert has_changed(old, replace(old, tasks=()))
    assert has_changed(replace(old, disk_available=1), replace(old, disk_available=0))
