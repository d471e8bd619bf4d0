"""Tests the resource use of the last hour that a node stores, and the total of the cluster."""

import asyncio
import contextlib
import datetime as dt
import math
from types import SimpleNamespace

import msgspec
import pytest

from common.protocol.usage_history import LENGTH, STEP_S, UsageSeries
from manager.history.resource_usage import sum_usage
from node.host import damaged_files
from tests.support.fakes.memory_proposer import LoopClock
from worker.agent.usage_history import SERVICES_MAX, UsageHistory, UsageRingBuffer


def test_the_newest_value_of_a_usage_series_is_last():
    hour = UsageRingBuffer()
    hour.add(1000, {"": (0.5, 100.0)})
    hour.add(1001, {"": (1.5, 200.0), "web": (0.25, 50.0)})
    hour.add(1004, {"": (2.0, 300.0)})
    series = hour.series("")
    assert series.last == 1004
    assert series.cpus[-5:] == (0.5, 1.5, None, None, 2.0)
    assert series.memory[-5:] == (100, 200, None, None, 300)
    assert set(series.cpus[:-5]) == {None}
    assert hour.series("web").cpus[-5:] == (None, 0.25, None, None, None)
    assert set(hour.series("unknown").cpus) == {None}


def test_usage_of_a_service_is_forgotten_after_an_hour():
    hour = UsageRingBuffer()
    hour.add(1000, {"web": (1.0, 1.0)})
    hour.add(1000 + LENGTH - 1, {"": (1.0, 1.0)})
    assert hour.series("web").cpus[0] == 1.0
    hour.add(1000 + LENGTH, {"": (1.0, 1.0)})
    assert set(hour.series("web").cpus) == {None}
    assert b"web" not in hour.serialize()


def test_the_usage_history_restarts_if_the_clock_is_set_back():
    hour = UsageRingBuffer()
    hour.add(1000, {"": (1.0, 1.0)})
    hour.add(400, {"": (2.0, 2.0)})
    assert (hour.last, hour.series("").cpus[-2:]) == (400, (None, 2.0))


def test_the_usage_history_is_kept_across_a_restart():
    hour, next_hour = UsageRingBuffer(), UsageRingBuffer()
    hour.add(1000, {"web": (1.0, 1.0)})
    next_hour.deserialize(hour.serialize())
    next_hour.add(1002, {"web": (3.0, 1.0)})
    assert next_hour.series("web").cpus[-3:] == (1.0, None, 3.0)
    with pytest.raises(ValueError, match="wrong length"):
        hour.deserialize(msgspec.msgpack.encode({"last": 1, "series": {"web": b"abcd"}}))


def test_a_flipped_bit_never_changes_the_usage_history():
    hour = UsageRingBuffer()
    hour.add(1000, {"web": (1.0, 1.0)})
    data = hour.serialize()
    for at in range(len(data)):
        read = UsageRingBuffer()
        with contextlib.suppress(ValueError, msgspec.MsgspecError):
            read.deserialize(data[:at] + bytes([data[at] ^ 0x10]) + data[at + 1 :])
            assert read.serialize() == data


def test_the_usage_history_has_a_maximum_number_of_services():
    hour = UsageRingBuffer()
    hour.add(1, {f"s{number}": (1.0, 1.0) for number in range(SERVICES_MAX + 100)})
    assert len(hour.serialize()) < (SERVICES_MAX + 2) * (LENGTH * 8 + 20)


def test_the_usage_of_a_service_is_the_sum_over_its_nodes():
    def series(last, *newest):
        values = (None,) * (LENGTH - len(newest)) + newest
        return UsageSeries(last=last, cpus=values, memory=values)

    added = sum_usage([series(11, 1.0, 2.0, 3.0), series(10, 10.0, None, 30.0)])
    assert added.last == 11
    assert added.cpus[-4:] == (10.0, 1.0, 32.0, 3.0)
    assert len(added.memory) == LENGTH
    assert sum_usage([]).cpus == (None,) * LENGTH
    assert not any(isinstance(value, float) and math.isnan(value) for value in added.cpus)


@pytest.mark.parametrize("is_readable", [True, False])
async def test_a_history_that_cannot_be_used_is_not_overwritten(tmp_path, is_readable):
    path = tmp_path / "usage-history"
    path.write_bytes(b"damaged") if is_readable else path.symlink_to(path.name)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(1):
            await UsageHistory(None, LoopClock(), path).run()
    if is_readable:
        [aside] = tmp_path.glob("*.damaged")
        assert aside.read_bytes() == b"damaged"
        assert str(aside) in damaged_files.corruption_warnings(tmp_path)[0]
    else:
        assert path.is_symlink()


async def test_a_timer_that_fires_early_leaves_no_gap(tmp_path, monkeypatch):
    now, errors = 1000.0 * STEP_S, [0.001, -0.001, 0.001]

    async def sleep(seconds):
        nonlocal now
        if not errors:
            raise EOFError
        now += seconds + errors.pop()

    async def measure():
        nonlocal now
        now += 0.1
        return []

    clock = SimpleNamespace(now=lambda: dt.datetime.fromtimestamp(now, dt.UTC))
    history = UsageHistory(measure, clock, tmp_path / "usage-history")
    monkeypatch.setattr(asyncio, "sleep", sleep)
    with pytest.raises(EOFError):
        await history.run()
    assert None not in history.series("").memory[-3:]
    assert history.series("day:").memory[-1] == max(history.series("").memory[-3:])
    assert 0 < history.series("").disk[0] <= history.series("").disk[1]


async def test_the_history_continues_after_a_failed_measurement(tmp_path):
    errors = [EOFError(), OSError("Too many open files")]

    async def measure():
        raise errors.pop()

    with pytest.raises(EOFError):
        await UsageHistory(measure, LoopClock(), tmp_path / "usage-history").run()
