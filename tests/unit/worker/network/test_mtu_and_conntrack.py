"""Tests the choice of the MTU between nodes, and the reading of conntrack's statistics."""

import pytest

from worker.network import conntrack_capacity
from worker.network.controller.mtu import effective_mtu


@pytest.mark.parametrize(
    ("own", "cluster", "at_join", "used"),
    [
        (9001, 0, 9001, 9001),
        (9001, 1500, 9001, 1500),
        (1400, 1500, 1500, 1400),
        (1500, 68, 1500, 1390),  # one node must not break IPv6 on all others
        (1280, 1280, 1280, 1280),
    ],
)
def test_nodes_use_the_smallest_mtu_that_does_no_harm(own, cluster, at_join, used):
    assert effective_mtu(own, cluster, at_join) == used


def test_a_table_that_overflowed_between_two_looks_counts_as_full(tmp_path, monkeypatch):
    statistics = tmp_path / "nf_conntrack"
    monkeypatch.setattr(conntrack_capacity, "_STATISTICS", statistics)
    monkeypatch.setattr(
        conntrack_capacity, "read_sysctl", lambda name: "100" if "max" in name else "5"
    )
    room, found = conntrack_capacity.ConntrackCapacity(), []
    for drop, early in (("0", "a"), ("7", "a"), ("7", "1b"), ("7", "1b")):
        statistics.write_text(f"entries drop early_drop\n5 0 1\n5 {drop} {early}\n")
        found.append(room.size_if_full())
    assert found == [0, 0, 100, 0]
