"""Tests which nodes must confirm before a task gets its stop signal."""

import pytest

from manager.dispatcher.assignments.stop_barrier import LAG_S, POLL_S, StopBarrier


def test_a_stop_is_released_after_all_nodes_confirm_and_the_drain_time() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.delay_stops(["t"], {"a": 3, "b": 7}, now=0, drain_s=lambda: 0.2)
    barrier.on_applied("a", 3, now=0.1)
    barrier.on_applied("b", 6, now=0.1)
    assert barrier.tasks_ready_to_stop(1) == []
    barrier.on_applied("b", 9, now=1)
    assert barrier.tasks_ready_to_stop(1.1) == []
    assert barrier.wake_at == 1.2
    assert barrier.tasks_ready_to_stop(1.2) == ["t"]
    assert barrier.tasks_ready_to_stop(9) == []


def test_a_node_that_does_not_confirm_delays_a_stop_until_the_deadline() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.delay_stops(["t"], {"a": 1}, now=0, drain_s=lambda: 0.2)
    assert barrier.tasks_ready_to_stop(1.9) == []
    assert barrier.tasks_ready_to_stop(2.0) == []
    assert barrier.tasks_ready_to_stop(2.2) == ["t"]
    barrier.on_applied("a", 1, now=3)  # this confirmation is too late to have an effect
    assert barrier.tasks_ready_to_stop(9) == []


@pytest.mark.parametrize(
    ("last_heartbeat", "confirmation", "release"),
    [(99, 25, 25), (20, None, 30), (99, None, LAG_S)],
)
def test_a_stop_waits_for_a_slow_node_with_heartbeats(last_heartbeat, confirmation, release):
    barrier = StopBarrier(deadline_s=10)
    barrier.delay_stops(["t"], {"a": 1}, now=0, drain_s=lambda: 0)
    for now in range(100):
        if now % 5 == 0 and now <= last_heartbeat:
            barrier.on_heartbeat("a", now)
        if now == confirmation:
            barrier.on_applied("a", 1, now)
        assert barrier.tasks_ready_to_stop(now) == ["t"] * (now == release)


def test_a_stop_does_not_wait_for_a_lost_node() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.delay_stops(["t", "u"], {"a": 1, "b": 1}, now=0, drain_s=lambda: 0.2)
    barrier.on_applied("b", 1, now=0)
    barrier.forget_node("a", now=0.5)
    assert barrier.tasks_ready_to_stop(0.7) == ["t", "u"]


def test_a_stop_without_nodes_to_ask_waits_only_for_the_drain_time() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.delay_stops(["t"], {}, now=5, drain_s=lambda: 0.2)
    assert barrier.tasks_ready_to_stop(5.2) == ["t"]
    assert barrier.wake_at is None


def test_stops_of_different_tasks_do_not_wait_for_each_other() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.delay_stops(["t"], {"a": 1}, now=0, drain_s=lambda: 0.2)
    barrier.delay_stops(["u"], {"a": 2}, now=0, drain_s=lambda: 0.2)
    barrier.on_applied("a", 1, now=0)
    assert barrier.tasks_ready_to_stop(0.2) == ["t"]
    barrier.on_applied("a", 2, now=1)
    assert barrier.tasks_ready_to_stop(1.2) == ["u"]


def test_the_notice_for_proxies_begins_when_the_last_of_them_has_polled() -> None:
    barrier = StopBarrier(deadline_s=2)
    for service, proxy in (("web", "p"), ("web", "q"), ("other", "r")):
        barrier.on_proxy_polled(service, proxy, now=0)
    barrier.delay_stops(["t"], {"a": 1}, now=1, drain_s=lambda: 2, service_id="web")
    barrier.on_applied("a", 1, now=1)
    barrier.on_proxy_polled("web", "p", now=5)
    barrier.on_proxy_polled("other", "q", now=5)
    assert barrier.tasks_ready_to_stop(14) == []
    barrier.on_proxy_polled("web", "q", now=15)
    assert barrier.tasks_ready_to_stop(16.9) == []
    assert barrier.tasks_ready_to_stop(17) == ["t"]
    assert barrier.late_nodes == []


def test_a_poll_does_not_replace_the_confirmation_of_a_node() -> None:
    barrier = StopBarrier(deadline_s=10)
    barrier.on_proxy_polled("web", "p", now=0)
    barrier.delay_stops(["t"], {"a": 1}, now=0, drain_s=lambda: 2, service_id="web")
    barrier.on_proxy_polled("web", "p", now=1)
    assert barrier.tasks_ready_to_stop(10) == []
    assert barrier.tasks_ready_to_stop(12) == ["t"]
    assert barrier.late_nodes == ["a"]


def test_a_proxy_that_has_ended_delays_stops_once_and_is_forgotten() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.on_proxy_polled("web", "p", now=0)
    barrier.delay_stops(["t"], {}, now=1, drain_s=lambda: 2, service_id="web")
    assert barrier.wake_at == POLL_S
    assert barrier.tasks_ready_to_stop(POLL_S) == []
    assert barrier.tasks_ready_to_stop(POLL_S + 2) == ["t"]
    assert barrier.wake_at is None
    barrier.delay_stops(["u"], {}, now=30, drain_s=lambda: 2, service_id="web")
    assert barrier.tasks_ready_to_stop(32) == ["u"]


def test_a_lagging_haproxy_holds_up_only_tasks_with_routes_and_not_for_ever() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.delay_stops(["routed"], {"a": 1}, now=0, drain_s=lambda: 0, is_routed=True)
    barrier.delay_stops(["other"], {"a": 1}, now=0, drain_s=lambda: 0)
    barrier.on_proxy_lagging("a", now=1)
    barrier.on_applied("a", 1, now=1)
    assert barrier.tasks_ready_to_stop(20) == ["other"]
    barrier.on_proxy_caught_up("a", now=21)
    assert barrier.tasks_ready_to_stop(21) == ["routed"]
    barrier.on_proxy_lagging("a", now=30)
    barrier.delay_stops(["next"], {}, now=40, drain_s=lambda: 0, is_routed=True)
    barrier.on_proxy_lagging("a", now=50)
    assert barrier.tasks_ready_to_stop(29 + LAG_S) == []
    assert barrier.tasks_ready_to_stop(30 + LAG_S) == ["next"]
    barrier.delay_stops(["last"], {}, now=200, drain_s=lambda: 0, is_routed=True)
    assert barrier.tasks_ready_to_stop(200) == ["last"]
