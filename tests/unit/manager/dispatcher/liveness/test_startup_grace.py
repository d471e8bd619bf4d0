"""Tests how long a new leader waits for nodes after the whole cluster started at once."""

import pytest

from common.model.node import NodeState, NodeStatus
from common.reason_codes import Reason
from manager.dispatcher.liveness.liveness import BUSY_S, Liveness
from manager.dispatcher.liveness.startup_grace import may_be_starting, startup_grace_s


@pytest.mark.parametrize(
    ("slowest_s", "expected_s"), [(0, 60), (30, 60), (45, 90), (299, 598), (1000, 600)]
)
def test_a_node_may_take_twice_as_long_to_start_as_the_slowest_so_far(
    slowest_s: float, expected_s: float
) -> None:
    """The leader waits for at least 1 minute, and for at most 10 minutes."""
    assert startup_grace_s(slowest_s) == expected_s


def test_a_ready_node_may_be_starting_only_if_there_was_no_leader_before() -> None:
    assert may_be_starting(NodeStatus(state=NodeState.READY), first_leader=True)
    assert not may_be_starting(NodeStatus(state=NodeState.READY), first_leader=False)
    assert may_be_starting(NodeStatus(state=NodeState.UNKNOWN), first_leader=False)


def test_a_node_that_an_election_has_made_unknown_is_starting_only_after_a_power_cut() -> None:
    status = NodeStatus(state=NodeState.UNKNOWN, reason_code=Reason.NODE_RECONNECTING.value)
    assert not may_be_starting(status, first_leader=False)
    assert may_be_starting(status, first_leader=True)


def test_a_starting_node_is_lost_after_twice_the_start_time_of_others() -> None:
    nodes = Liveness(1, lambda _: True)  # Raft does not hear from these nodes, either
    for name in ("quick", "slow", "dead"):
        nodes.expect_node(name, now=100, starting=True)
    nodes.mark_alive("quick", now=103)
    assert nodes.pop_lost_nodes(106) == ["quick"]  # this node connected, and then became silent
    nodes.mark_alive("slow", now=140)
    for now in range(141, 180):
        nodes.mark_alive("slow", now)
        assert nodes.pop_lost_nodes(now) == []
    nodes.mark_alive("slow", now=180)
    assert nodes.wake_at is not None
    assert nodes.pop_lost_nodes(180) == ["dead"]


@pytest.mark.parametrize("is_silent_manager", [False, True])
def test_a_starting_node_has_no_less_time_than_others(is_silent_manager: bool) -> None:
    """With 30 seconds between heartbeats, twice the usual time is more than a minute."""
    nodes = Liveness(30, lambda _: is_silent_manager)
    nodes.expect_node("slow", now=100, starting=True)
    assert nodes.pop_lost_nodes(279) == []
    assert nodes.pop_lost_nodes(280) == ["slow"]


def test_a_starting_node_that_accepts_connections_has_a_minute_more() -> None:
    nodes = Liveness(1)
    nodes.expect_node("busy", now=0, starting=True)
    assert (nodes.nodes_to_probe(58), nodes.nodes_to_probe(59)) == ([], ["busy"])
    for now in range(59, 60 + int(BUSY_S)):
        nodes.mark_busy("busy", now)
        assert nodes.pop_lost_nodes(now) == []
    assert nodes.pop_lost_nodes(60 + BUSY_S) == ["busy"]
