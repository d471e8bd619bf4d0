"""Tests how many silent nodes may be reported as lost at once."""

import pytest

from manager.dispatcher.liveness.node_loss_limit import ROUND_S, NodeLossLimit


def admitted(limit: NodeLossLimit, now: float, silent: int, nodes: int) -> int:
    """Return how many of `silent` nodes are reported as lost at the time `now`."""
    count = 0
    while silent and limit.try_declare_lost(now, silent, nodes):
        count, silent, nodes = count + 1, silent - 1, nodes - 1
    return count


@pytest.mark.parametrize(("silent", "nodes"), [(1, 1), (2, 2), (2, 3), (3, 6), (15, 30)])
def test_up_to_half_of_the_nodes_can_be_reported_as_lost_at_once(silent: int, nodes: int) -> None:
    """For fewer than three silent nodes, there is no limit."""
    assert admitted(NodeLossLimit(), 0, silent, nodes) == silent


def test_if_most_nodes_are_silent_each_round_reports_a_few_as_lost() -> None:
    limit, silent, nodes, now, rounds = NodeLossLimit(), 60, 100, 50.0, list[int]()
    while silent:
        lost = admitted(limit, now, silent, nodes)
        rounds.append(lost)
        silent, nodes, now = silent - lost, nodes - lost, now + ROUND_S
    assert rounds == [5] * 12


def test_the_next_round_of_lost_nodes_starts_after_the_round_time() -> None:
    limit = NodeLossLimit()
    assert admitted(limit, 50, 3, 4) == 1
    assert admitted(limit, 50 + ROUND_S - 0.1, 2, 3) == 0
    assert limit.next_round == 50 + ROUND_S
    assert admitted(limit, 50 + ROUND_S, 2, 3) == 1


def test_when_most_nodes_answer_again_the_others_are_lost_at_once() -> None:
    limit = NodeLossLimit()
    assert admitted(limit, 0, 20, 30) == 1
    assert admitted(limit, 1, 4, 29) == 4


def test_nodes_lost_before_a_reset_do_not_count_towards_the_limit() -> None:
    limit = NodeLossLimit()
    assert admitted(limit, 0, 5, 10) == 5
    limit.reset()
    assert admitted(limit, 99, 2, 5) == 2
