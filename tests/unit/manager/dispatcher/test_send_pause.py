"""Tests how the batches of changes grow and shrink."""

from manager.dispatcher.send_pause import EACH_S, GROWN_MAX_S, next_pause


def pauses(agents: int, quiet_s: float) -> list[float]:
    found = [next_pause(0, 60, agents)]
    for _ in range(10):
        found.append(next_pause(found[-1], quiet_s, agents))
    return found


def test_batches_of_a_large_cluster_grow_while_changes_keep_coming() -> None:
    found = pauses(100, 0)
    assert found[0] == 100 * EACH_S
    assert found == sorted(found)
    assert found[5:] == [GROWN_MAX_S] * 6


def test_changes_that_come_one_by_one_do_not_wait_longer() -> None:
    assert set(pauses(100, 0.05)) == {100 * EACH_S}
    assert next_pause(GROWN_MAX_S, 1, 100) == 100 * EACH_S


def test_a_small_cluster_hardly_waits() -> None:
    assert max(pauses(3, 0)) < 0.002


def test_a_huge_cluster_still_gets_the_time_that_sending_takes() -> None:
    assert set(pauses(10_000, 0)) == {10_000 * EACH_S}
