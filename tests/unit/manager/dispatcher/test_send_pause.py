"""Tests how long changes add up."""

import pytest

from manager.dispatcher.assignments.send_pause import EACH_S, LONGEST_S, SHARE, Pace, pause_s


def test_busy_agents_of_a_large_cluster_get_larger_batches() -> None:
    assert pause_s(100, 0.1) == pytest.approx(0.1 / SHARE)
    assert pause_s(200, 60) == LONGEST_S


def test_fast_agents_do_not_wait_longer() -> None:
    assert pause_s(100, 0.005) == 100 * EACH_S


def test_a_small_cluster_hardly_waits() -> None:
    assert pause_s(3, 60) < 0.01


def test_a_huge_cluster_still_gets_the_time_that_sending_takes() -> None:
    assert pause_s(10_000, 0) == 10_000 * EACH_S


def test_the_next_batch_depends_on_the_faster_half_of_the_agents() -> None:
    pace, nodes = Pace(), [str(number) for number in range(200)]
    pace.sent(nodes, 10)
    assert not any(pace.applied(node, 10.05) for node in nodes[:99])
    assert pace.due_at == 10 + LONGEST_S
    assert pace.applied(nodes[99], 10.1)
    assert not any(pace.applied(node, 10.2) for node in nodes)
    assert pace.due_at == pytest.approx(10 + 0.1 / SHARE)
    pace.hurry()
    assert not pace.applied(nodes[0], 10.2)
    assert pace.due_at < 10
