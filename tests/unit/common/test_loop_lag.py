"""Tests the measurement of the time for which a busy event loop receives no messages."""

import pytest

from common.loop_lag import TOLERATED_S, EventLoopLag


def test_lateness_grows_while_a_timer_is_overdue() -> None:
    late = EventLoopLag()
    assert late.total_lag_s(99) == 0
    late.record_tick(now=100, expected=101)
    assert late.total_lag_s(101) == 0
    assert late.total_lag_s(104) == pytest.approx(3 - TOLERATED_S)
    late.record_tick(now=104, expected=105)
    assert late.total_lag_s(105) == pytest.approx(3 - TOLERATED_S)
    assert late.total_lag_s(107) == pytest.approx(5 - 2 * TOLERATED_S)


def test_usual_delays_do_not_add_up() -> None:
    late, now = EventLoopLag(), 0.0
    for _ in range(1000):
        late.record_tick(now, now + 1)
        now += 1 + TOLERATED_S / 2
    assert late.total_lag_s(now) == 0
