"""Tests how long changes add up."""

import pytest

from manager.dispatcher.assignments.batch_pacing import FEW_NODES, LONGEST_S, SHARE, BatchPacer


@pytest.mark.parametrize(("count", "pause_s"), [(0, 0), (FEW_NODES, 0), (50, 3), (1000, LONGEST_S)])
def test_only_many_slow_agents_cause_a_pause(count: int, pause_s: float) -> None:
    pace, nodes = BatchPacer(), [str(number) for number in range(count)]
    pace.on_sent(nodes, 10)
    assert not any(pace.on_applied(node, 15) for node in nodes)
    assert pace.due_at == 10 + pause_s


def test_the_next_batch_depends_on_the_faster_half_of_the_agents() -> None:
    pace, nodes = BatchPacer(), [str(number) for number in range(200)]
    pace.on_sent(nodes, 10)
    assert not any(pace.on_applied(node, 10.05) for node in nodes[:99])
    assert pace.due_at == 10 + LONGEST_S
    assert pace.on_applied(nodes[99], 10.1)
    assert not any(pace.on_applied(node, 10.2) for node in nodes)
    assert pace.due_at == pytest.approx(10 + 0.1 / SHARE)
    pace.skip_delay()
    assert not pace.on_applied(nodes[0], 10.2)
    assert pace.due_at < 10
