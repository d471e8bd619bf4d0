"""Feeds generated days of memory use to the detector of leaks."""

import math
import random
from collections.abc import Callable

import pytest

from common.protocol.shortages import Growth
from common.protocol.usage_history import STEP_S
from worker.engine.container_usage import ContainerUsage
from worker.pressure.leak_detector import LeakDetector
from worker.runtime.cgroups import CgroupUsage

MIB, HOUR = 1 << 20, 3600
SEEDS = range(12)
Curve = Callable[[float], float]  # seconds since the task's start -> MiB


def usage(own: float, files: float = 0) -> ContainerUsage:
    stat = {"active_file": int(files * MIB)}
    cgroup = CgroupUsage(0, 0, 0, 0, 0, 0, int((own + files) * MIB), 0, stat, 1, 0)
    return ContainerUsage("c", "web.1", "task", {}, cgroup, 0, None, None)


def follow(
    rng: random.Random, hours: float, curve: Curve, files: Curve = lambda _: 0
) -> dict[int, Growth]:
    """Return what is reported, by the task's age. Garbage adds up to 20 % to each sample."""
    reports: list[tuple[Growth, ...]] = []
    detector, begin, by_age = LeakDetector(reports.append), rng.uniform(1e9, 2e9), {}
    for age in range(0, int(hours * HOUR), STEP_S):
        garbage = 1 + 0.2 * rng.random() ** 2
        detector.add(begin + age, [usage(curve(age) * garbage, files(age))])
        if reports and (latest := reports.pop()):
            by_age[age] = latest[0]
    return by_age


def test_a_leak_that_goes_into_swap_is_reported():
    reports = []
    detector = LeakDetector(reports.append)
    for age in range(0, 2 * HOUR, STEP_S):
        sample = usage(50)
        sample.usage.memory_stat["swap"] = age * 300 * MIB // HOUR
        detector.add(age, [sample])
    [growth] = reports[-1]
    assert growth.now > 500 * MIB


@pytest.mark.parametrize("seed", SEEDS)
def test_a_leak_is_reported_with_its_rate_long_before_it_has_taken_600_mib(seed):
    rng = random.Random(seed)
    hours = rng.choice((1.5, 4, 12, 40))
    base, per_s = rng.uniform(30, 300), 600 / hours / HOUR
    reported = follow(rng, hours / 2, lambda age: base + per_s * age)
    assert reported
    for growth in reported.values():
        assert (growth.now - growth.before) / growth.span_s / MIB == pytest.approx(per_s, rel=0.3)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_warm_up_is_no_leak(seed):
    rng = random.Random(seed)
    size, warm_s = rng.uniform(100, 2000), rng.uniform(10, 900)
    assert not follow(rng, 13, lambda age: 20 + size * min(age / warm_s, 1))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_cache_that_levels_off_is_no_leak(seed):
    rng = random.Random(seed)
    size, time_constant_s = rng.uniform(100, 2000), rng.uniform(60, HOUR / 2)
    assert not follow(rng, 13, lambda age: 50 + size * (1 - math.exp(-age / time_constant_s)))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_sawtooth_is_no_leak_once_it_has_fallen(seed):
    rng = random.Random(seed)
    height, period_s = rng.uniform(100, 500), 60 * 2 ** rng.uniform(0, 8)
    reported = follow(rng, 20, lambda age: 100 + height * (age / period_s % 1))
    assert [age for age in reported if age > period_s + 600] == []


def test_cached_files_are_no_leak():
    assert not follow(random.Random(0), 4, lambda _: 100, files=lambda age: age / 20)


def test_the_report_ends_with_the_growth():
    reported = follow(random.Random(0), 14, lambda age: 100 + min(age, 2 * HOUR) / 20)
    assert 0 < max(reported) < 3 * HOUR
