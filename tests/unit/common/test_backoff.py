"""Tests the waiting times between attempts."""

import random

from common.backoff import Backoff


def test_each_wait_is_twice_the_last_up_to_the_limit() -> None:
    backoff = Backoff(0.5, 3.0)
    assert [backoff.next_delay_s() for _ in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]
    backoff.reset()
    assert backoff.next_delay_s() == 0.5


def test_the_limit_of_one_wait_also_shortens_the_next_waits() -> None:
    """After waiting for an election, a node soon tries the other managers."""
    backoff = Backoff(0.25, 8.0)
    assert [backoff.next_delay_s(1.0) for _ in range(5)] == [0.25, 0.5, 1.0, 1.0, 1.0]
    assert [backoff.next_delay_s() for _ in range(5)] == [1.0, 2.0, 4.0, 8.0, 8.0]
    assert backoff.next_delay_s(1.0) == 1.0


def test_random_waits_are_between_half_and_all_of_the_usual_time() -> None:
    backoff, whole = Backoff(0.1, 8.0, random.Random(1)), Backoff(0.1, 8.0)
    shares = [backoff.next_delay_s() / whole.next_delay_s() for _ in range(200)]
    assert 0.5 <= min(shares) < 0.55
    assert 0.95 < max(shares) <= 1.0
