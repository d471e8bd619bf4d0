"""Tests when the next health check of a container runs. Slow checks run less often."""

import datetime as dt
from types import SimpleNamespace

import pytest

from worker.engine.health import (
    HealthMonitors,
    HealthSettings,
    HealthTracker,
    timeout_factor_for_load,
)

RULES = HealthSettings(interval=5, timeout=3, start_period=10, start_interval=0.05, retries=3)


def test_a_slow_check_of_a_starting_container_is_followed_by_a_longer_pause() -> None:
    verdict = HealthTracker(RULES)
    verdict.record_result(0.01, good=False, took=0.01)
    assert verdict.next_check_delay_s(0.01) == pytest.approx(0.05)
    verdict.record_result(0.6, good=False, took=0.5)
    assert verdict.next_check_delay_s(0.6) == pytest.approx(2.0)


def test_a_slow_start_check_does_not_delay_the_next_regular_check() -> None:
    verdict = HealthTracker(RULES)
    verdict.record_result(3, good=False, took=3)
    assert verdict.next_check_delay_s(3) == pytest.approx(
        2.0
    )  # the first interval ends 5 s after the start


def test_checks_that_cannot_run_are_not_repeated_without_a_pause() -> None:
    """Such checks have no result, for example while the node has no free descriptors."""
    verdict = HealthTracker(RULES._replace(start_interval=1))
    assert [verdict.next_check_delay_s(at) for at in (4.5, 5, 60)] == [0.5, 1, 1]


def test_a_healthy_container_is_checked_less_often_while_checks_are_slow() -> None:
    verdict = HealthTracker(RULES)
    verdict.record_result(1, good=True, took=0.1)
    assert verdict.next_check_delay_s(1) == 5
    verdict.record_result(6, good=True, took=2)
    assert verdict.next_check_delay_s(6) == 8


def test_a_hanging_container_is_unhealthy_as_soon_as_in_docker() -> None:
    verdict, at = HealthTracker(RULES), 1.0
    verdict.record_result(at, good=True, took=0.1)
    for _ in range(RULES.retries):
        at += verdict.next_check_delay_s(at) + RULES.timeout
        verdict.record_result(at, good=False, took=RULES.timeout)
    assert (verdict.status, at) == ("unhealthy", 1 + 3 * (5 + 3))


@pytest.mark.parametrize(("load", "times"), [(0, 1), (4, 1), (10, 2.5), (400, 10)])
def test_health_check_timeouts_are_longer_on_an_overloaded_machine(
    load: float, times: float
) -> None:
    assert timeout_factor_for_load(load, processors=4) == times


@pytest.mark.parametrize(("state", "result"), [("paused", None), ("running", False)])
async def test_a_check_of_a_paused_container_does_not_fail(state: str, result: object) -> None:
    """A pause also stops the check's command, so the check runs into its timeout."""

    async def run(*_: object) -> tuple[None, bytes]:
        return None, b""

    clock = SimpleNamespace(now=lambda: dt.datetime(2026, 1, 1, tzinfo=dt.UTC))
    monitors = HealthMonitors(
        execs=SimpleNamespace(run_and_capture=run),
        clock=clock,
        background=None,
        publish=None,
        wait_for_backup=None,
    )
    container = SimpleNamespace(state=state, has_process=True, probes=[], backup_pauses=0)
    assert await monitors._probe(container, ("check",), 1.0, 0) is result


@pytest.mark.parametrize(
    ("rules", "took"),
    [
        (HealthSettings(interval=5, timeout=5, start_period=0, start_interval=1, retries=10), 3),
        (HealthSettings(interval=30, timeout=30, start_period=0, start_interval=1, retries=1), 30),
        (HealthSettings(interval=5, timeout=20, start_period=60, start_interval=5, retries=1), 20),
        (HealthSettings(interval=10, timeout=5, start_period=0, start_interval=1, retries=20), 0.7),
    ],
)
def test_slow_checks_leave_a_starting_container_as_much_time_as_in_docker(
    rules: HealthSettings, took: float
) -> None:
    verdict, at = HealthTracker(rules), took
    verdict.record_result(at, good=False, took=took)
    while verdict.status == "starting":
        at += verdict.next_check_delay_s(at) + took
        verdict.record_result(at, good=False, took=took)
    first = max(rules.start_period, rules.interval) + took
    in_docker = first + (rules.retries - 1) * (rules.interval + took)
    assert in_docker - 0.1 <= at <= in_docker + rules.retries * took
