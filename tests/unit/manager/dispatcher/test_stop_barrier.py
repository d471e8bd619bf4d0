"""Tests which nodes must confirm before a task gets its stop signal."""

from manager.dispatcher.assignments.stop_barrier import LAG_S, POLL_S, StopBarrier


def test_a_stop_is_released_after_all_nodes_confirm_and_the_drain_time() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.begin(["t"], {"a": 3, "b": 7}, now=0, drain_s=lambda: 0.2)
    barrier.applied("a", 3, now=0.1)
    barrier.applied("b", 6, now=0.1)
    assert barrier.due(1) == []
    barrier.applied("b", 9, now=1)
    assert barrier.due(1.1) == []
    assert barrier.wake_at == 1.2
    assert barrier.due(1.2) == ["t"]
    assert barrier.due(9) == []


def test_a_node_that_does_not_confirm_delays_a_stop_until_the_deadline() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.begin(["t"], {"a": 1}, now=0, drain_s=lambda: 0.2)
    assert barrier.due(1.9) == []
    assert barrier.due(2.0) == []
    assert barrier.due(2.2) == ["t"]
    barrier.applied("a", 1, now=3)  # this confirmation is too late to have an effect
    assert barrier.due(9) == []


def test_a_stop_does_not_wait_for_a_lost_node() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.begin(["t", "u"], {"a": 1, "b": 1}, now=0, drain_s=lambda: 0.2)
    barrier.applied("b", 1, now=0)
    barrier.forget("a", now=0.5)
    assert barrier.due(0.7) == ["t", "u"]


def test_a_stop_without_nodes_to_ask_waits_only_for_the_drain_time() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.begin(["t"], {}, now=5, drain_s=lambda: 0.2)
    assert barrier.due(5.2) == ["t"]
    assert barrier.wake_at is None


def test_stops_of_different_tasks_do_not_wait_for_each_other() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.begin(["t"], {"a": 1}, now=0, drain_s=lambda: 0.2)
    barrier.begin(["u"], {"a": 2}, now=0, drain_s=lambda: 0.2)
    barrier.applied("a", 1, now=0)
    assert barrier.due(0.2) == ["t"]
    barrier.applied("a", 2, now=1)
    assert barrier.due(1.2) == ["u"]


def test_the_notice_for_proxies_begins_when_the_last_of_them_has_polled() -> None:
    barrier = StopBarrier(deadline_s=2)
    for service, proxy in (("web", "p"), ("web", "q"), ("other", "r")):
        barrier.polled(service, proxy, now=0)
    barrier.begin(["t"], {"a": 1}, now=1, drain_s=lambda: 2, service_id="web")
    barrier.applied("a", 1, now=1)
    barrier.polled("web", "p", now=5)
    barrier.polled("other", "q", now=5)
    assert barrier.due(14) == []
    barrier.polled("web", "q", now=15)
    assert barrier.due(16.9) == []
    assert barrier.due(17) == ["t"]
    assert barrier.late_nodes == []


def test_a_poll_does_not_replace_the_confirmation_of_a_node() -> None:
    barrier = StopBarrier(deadline_s=10)
    barrier.polled("web", "p", now=0)
    barrier.begin(["t"], {"a": 1}, now=0, drain_s=lambda: 2, service_id="web")
    barrier.polled("web", "p", now=1)
    assert barrier.due(10) == []
    assert barrier.due(12) == ["t"]
    assert barrier.late_nodes == ["a"]


def test_a_proxy_that_has_ended_delays_stops_once_and_is_forgotten() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.polled("web", "p", now=0)
    barrier.begin(["t"], {}, now=1, drain_s=lambda: 2, service_id="web")
    assert barrier.wake_at == POLL_S
    assert barrier.due(POLL_S) == []
    assert barrier.due(POLL_S + 2) == ["t"]
    assert barrier.wake_at is None
    barrier.begin(["u"], {}, now=30, drain_s=lambda: 2, service_id="web")
    assert barrier.due(32) == ["u"]


def test_a_lagging_haproxy_holds_up_only_tasks_with_routes_and_not_for_ever() -> None:
    barrier = StopBarrier(deadline_s=2)
    barrier.begin(["routed"], {"a": 1}, now=0, drain_s=lambda: 0, is_routed=True)
    barrier.begin(["other"], {"a": 1}, now=0, drain_s=lambda: 0)
    barrier.lags("a", now=1)
    barrier.applied("a", 1, now=1)
    assert barrier.due(20) == ["other"]
    barrier.caught_up("a", now=21)
    assert barrier.due(21) == ["routed"]
    barrier.lags("a", now=30)
    barrier.begin(["next"], {}, now=40, drain_s=lambda: 0, is_routed=True)
    barrier.lags("a", now=50)
    assert barrier.due(29 + LAG_S) == []
    assert barrier.due(30 + LAG_S) == ["next"]
    barrier.begin(["last"], {}, now=200, drain_s=lambda: 0, is_routed=True)
    assert barrier.due(200) == ["last"]
