"""Tests until when a node counts as alive, and how often it may register."""

import pytest

from manager.dispatcher.liveness.liveness import (
    MESSAGES_AT_ONCE,
    MESSAGES_PER_S,
    Liveness,
    MessageRateLimit,
    RegistrationRateLimit,
)


def test_a_node_is_reported_as_lost_after_three_missed_heartbeats() -> None:
    """The node is reported only once."""
    nodes = Liveness(period_s=1)
    nodes.mark_alive("a", now=0)
    nodes.mark_alive("b", now=0)
    nodes.mark_alive("b", now=2)
    assert nodes.wake_at == 3
    assert nodes.pop_lost_nodes(2.9) == []
    assert nodes.pop_lost_nodes(3) == ["a"]
    assert nodes.pop_lost_nodes(4) == []
    assert "a" not in nodes
    nodes.mark_alive("a", now=4)
    assert nodes.pop_lost_nodes(5) == ["b"]
    assert nodes.wake_at == 7


def test_nodes_have_twice_the_time_after_a_change_of_the_leader() -> None:
    nodes = Liveness(period_s=1)
    nodes.expect_node("a", now=0)
    assert nodes.pop_lost_nodes(5.9) == []
    nodes.mark_alive("a", now=1)  # earlier than the time limit, which then becomes shorter
    assert nodes.pop_lost_nodes(4) == ["a"]


def test_a_new_leader_waits_longer_if_there_are_thousands_of_nodes() -> None:
    nodes = Liveness(period_s=5)
    for number in range(10_000):
        nodes.expect_node(str(number), now=0)
    assert nodes.pop_lost_nodes(15 + 60) == []
    for number in range(9_990):
        nodes.mark_alive(str(number), now=75)
    assert len(nodes.pop_lost_nodes(89)) == 0
    # if all nodes are silent, they are marked as lost in groups
    assert len(nodes.pop_lost_nodes(15 + 15 + 100)) == 500


def test_a_new_leader_gives_no_extra_time_to_managers_missing_in_raft() -> None:
    nodes = Liveness(1, {"dead"}.__contains__)
    for name in ("dead", "worker"):
        nodes.expect_node(name, now=0)
    assert nodes.wake_at == 3
    assert nodes.pop_lost_nodes(2.9) == []
    assert nodes.pop_lost_nodes(3) == ["dead"]
    assert nodes.wake_at == pytest.approx(6, abs=0.1)
    assert nodes.pop_lost_nodes(6.1) == ["worker"]


def test_raft_has_no_effect_on_nodes_that_sent_a_heartbeat() -> None:
    nodes = Liveness(1, lambda _: True)
    nodes.expect_node("a", now=0)
    nodes.mark_alive("a", now=2)
    assert nodes.pop_lost_nodes(4.9) == []
    assert nodes.pop_lost_nodes(5) == ["a"]
    nodes = Liveness(1, lambda _: False)
    nodes.expect_node("a", now=0)
    nodes.mark_alive("a", now=2)
    assert nodes.pop_lost_nodes(5) == ["a"]


def test_a_silent_node_gets_more_time_only_if_it_accepts_connections() -> None:
    nodes = Liveness(period_s=1)
    for name in ("dead", "busy", "well"):
        nodes.mark_alive(name, now=0)
    nodes.mark_alive("well", now=1.4)
    assert nodes.nodes_to_probe(1.4) == []
    assert nodes.nodes_to_probe(1.5) == ["dead", "busy"]
    nodes.mark_busy("busy", now=2)
    nodes.mark_alive("well", now=2.5)
    assert nodes.pop_lost_nodes(3) == ["dead"]
    assert nodes.nodes_to_probe(3.4) == []
    assert nodes.nodes_to_probe(3.5) == ["busy"]
    assert nodes.pop_lost_nodes(5) == ["busy"]


def test_a_node_that_only_takes_connections_is_lost_after_a_minute() -> None:
    nodes = Liveness(period_s=1)
    nodes.mark_alive("hangs", now=100)
    for tenth in range(1020, 1600):
        assert nodes.pop_lost_nodes(tenth / 10) == []
        for name in nodes.nodes_to_probe(tenth / 10):
            nodes.mark_busy(name, tenth / 10)
    assert nodes.pop_lost_nodes(160) == ["hangs"]


def test_an_accepted_connection_never_shortens_the_time_of_a_node() -> None:
    nodes = Liveness(period_s=40)
    nodes.mark_alive("a", now=0)
    nodes.mark_busy("a", now=80)
    assert nodes.pop_lost_nodes(119) == []
    assert nodes.pop_lost_nodes(120) == ["a"]


def test_if_most_nodes_are_silent_they_are_reported_as_lost_slowly() -> None:
    """The leader's own network may have failed."""
    nodes = Liveness(period_s=1)
    for name in "abcdef":
        nodes.mark_alive(name, now=ord(name) / 1000)
    nodes.mark_alive("f", now=3)
    assert nodes.pop_lost_nodes(3.2) == ["a"]
    assert nodes.pop_lost_nodes(13) == []
    for name in "bcdf":
        nodes.mark_alive(name, now=13)
    assert nodes.pop_lost_nodes(14) == ["e"]


def test_a_removed_node_is_never_reported_as_lost() -> None:
    nodes = Liveness(period_s=1)
    nodes.mark_alive("a", now=0)
    nodes.forget_node("a")
    assert nodes.wake_at is None
    assert nodes.pop_lost_nodes(99) == []


def test_a_longer_heartbeat_period_applies_from_the_next_heartbeat() -> None:
    nodes = Liveness(period_s=1)
    nodes.mark_alive("a", now=0)
    nodes.period_s = 5
    nodes.mark_alive("a", now=1)
    assert nodes.pop_lost_nodes(15.9) == []
    assert nodes.pop_lost_nodes(16) == ["a"]


def test_the_fourth_registration_in_the_period_is_refused() -> None:
    rate = RegistrationRateLimit()
    assert [rate.admit(now, 5) for now in (0, 1, 2, 3)] == [True, True, True, False]
    assert rate.admit(8, 5)
    assert not rate.admit(8.5, 5)


def test_the_message_limit_of_a_node_excludes_requested_messages() -> None:
    limit = MessageRateLimit(now=0)
    assert sum(limit.admit(0) for _ in range(10_000)) == MESSAGES_AT_ONCE
    assert sum(limit.admit(1) for _ in range(10_000)) == MESSAGES_PER_S
    # messages that the leader has requested, such as log lines, do not count towards the limit
    for _ in range(10_000):
        limit.allow_reply()
        assert limit.admit(1)
    assert not limit.admit(1)
