"""Compares the single ports of exposed ranges with a set."""

from hypothesis import given
from hypothesis import strategies as st

from worker.engine.config.exposed_ports import expand_port_ranges

RANGES = st.tuples(st.integers(1, 30), st.integers(0, 9), st.sampled_from(["", "/tcp", "/udp"]))


@given(st.lists(RANGES))
def test_each_exposed_port_is_listed_once(ranges: list[tuple[int, int, str]]) -> None:
    texts = [f"{low}-{low + more}{end}" if more else f"{low}{end}" for low, more, end in ranges]
    ports = {f"{low + n}{end or '/tcp'}" for low, more, end in ranges for n in range(more + 1)}
    assert sorted(expand_port_ranges(texts)) == sorted(ports)
