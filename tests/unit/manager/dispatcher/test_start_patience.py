"""Tests how long a new leader waits for nodes after the whole cluster started at once."""

import pytest

from common.model.node import NodeState
from manager.dispatcher.liveness.liveness import BUSY_S, Liveness
from manager.dispatcher.liveness.start_patience import may_be_starting, patience_s


@pytest.mark.parametrize(
    ("slowest_s", "expected_s"), [(0, 60), (30, 60), (45, 90), (299, 598), (1000, 600)]
)
def test_a_node_may_take_twice_as_long_to_start_as_the_slowest_so_far(
    slowest_s: float, expected_s: float
) -> None:
    """The leader waits for at least 1 minute, and for at most 10 minutes."""
    assert patience_s(slowest_s) == expected_s


def test_a_ready_node_may_be_starting_only_if_there_was_no_leader_before() -> None:
    assert may_be_starting(NodeState.READY, first_leader=True)
    assert not may_be_starting(NodeState.READY, first_leader=False)
    assert may_be_starting(NodeState.UNKNOWN, first_leader=False)


def test_a_starting_node_is_lost_after_twice_the_start_time_of_others() -> None:
    nodes = Liveness(1, lambda _: True)  # Raft does not hear from these nodes, either
    for name in ("quick", "slow", "dead"):
        nodes.expect(name, now=100, starting=True)
    nodes.heard("quick", now=103)
    assert nodes.lost(106) == ["quick"]  # this node connected, and then became silent
    nodes.heard("slow", now=140)
    for now in range(141, 180):
        nodes.heard("slow", now)
        assert nodes.lost(now) == []
    nodes.heard("slow", now=180)
    assert nodes.wake_at is not None
    assert nodes.lost(180) == ["dead"]


@pytest.mark.parametrize("is_silent_manager", [False, True])
def test_a_starting_node_has_no_less_time_than_others(is_silent_manager: bool) -> None:
    """With 30 seconds between heartbeats, twice the usual time is more than a minute."""
    nodes = Liveness(30, lambda _: is_silent_manager)
    nodes.expect("slow", now=100, starting=True)
    assert nodes.lost(279) == []
    assert nodes.lost(280) == ["slow"]


def test_a_starting_node_that_accepts_connections_has_a_minute_more() -> None:
    nodes = Liveness(1)
    nodes.expect("busy", now=0, starting=True)
    assert (nodes.to_ask(58), nodes.to_ask(59)) == ([], ["busy"])
    for now in range(59, 60 + int(BUSY_S)):
        nodes.busy("busy", now)
        assert nodes.lost(now) == []
    assert nodes.lost(60 + BUSY_S) == ["busy"]
