"""Tests how long changes add up."""

import pytest

from manager.dispatcher.assignments.send_pause import FEW_NODES, LONGEST_S, SHARE, Pace


@pytest.mark.parametrize(("count", "pause_s"), [(0, 0), (FEW_NODES, 0), (50, 3), (1000, LONGEST_S)])
def test_only_many_slow_agents_cause_a_pause(count: int, pause_s: float) -> None:
    pace, nodes = Pace(), [str(number) for number in range(count)]
    pace.sent(nodes, 10)
    assert not any(pace.applied(node, 15) for node in nodes)
    assert pace.due_at == 10 + pause_s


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
