"""Tests the groups of the load balancer, and the edits from one group to another."""

import struct

from hypothesis import given
from hypothesis import strategies as st

from worker.network.loadbalancer import nft_maps
from worker.network.loadbalancer.nft_maps import BackendGroups, MapEdit, plan_backend_edits

KEY = nft_maps.address_key("10.0.1.2")
Maps = dict[str, dict[bytes, bytes | int]]


def apply_edits(maps: Maps, edits: list[MapEdit]) -> None:
    """Apply edits like a transaction: first all deletions, then all additions.

    Each edit must be possible.
    """
    for edit in edits:
        if edit.delete:
            del maps[edit.map][edit.key]
    for edit in edits:
        if edit.add is not None:
            assert edit.key not in maps[edit.map]
            maps[edit.map][edit.key] = edit.add


def empty_maps() -> Maps:
    return {"be": {}, "vips": {}, "dead": {}}


backend_addresses = st.integers(1, 12).map(lambda number: struct.pack("!I", number))


@given(st.lists(st.none() | st.sets(backend_addresses, max_size=8), max_size=12))
def test_after_any_changes_the_maps_have_exactly_the_wanted_backends(
    series: list[set[bytes] | None],
) -> None:
    maps, groups = empty_maps(), BackendGroups()
    for wanted in series:
        apply_edits(maps, groups.set_backends(KEY, wanted))
        count = len(wanted or ())
        assert sorted(maps["be"].values()) == sorted(wanted or ())  # type: ignore[type-var]
        assert set(maps["be"]) == {KEY + struct.pack("=I", place) for place in range(count)}
        assert maps["vips"] == ({KEY: count} if count else {})
        assert maps["dead"] == ({KEY: 0} if wanted is not None and not count else {})
    fresh = empty_maps()
    apply_edits(fresh, groups.initial_edits())
    assert fresh == maps


def test_a_removed_backend_is_replaced_by_the_last_of_its_group() -> None:
    order, edits = plan_backend_edits(KEY, (b"a", b"b", b"c", b"d"), {b"a", b"c", b"d"})
    assert order == (b"a", b"d", b"c")
    assert [edit for edit in edits if edit.map == "be"] == [
        MapEdit("be", KEY + struct.pack("=I", 1), True, b"d"),
        MapEdit("be", KEY + struct.pack("=I", 3), True, None),
    ]


def test_replacing_a_backend_changes_one_map_element() -> None:
    order, edits = plan_backend_edits(KEY, (b"a", b"b", b"c"), {b"a", b"x", b"c"})
    assert order == (b"a", b"x", b"c")
    assert edits == [MapEdit("be", KEY + struct.pack("=I", 1), True, b"x")]


def test_unchanged_backends_need_no_edits() -> None:
    assert plan_backend_edits(KEY, (b"a", b"b"), {b"b", b"a"})[1] == []
    assert plan_backend_edits(KEY, (), set())[1] == []
    assert plan_backend_edits(KEY, None, None)[1] == []


def test_each_number_of_backends_needs_its_own_nftables_chain() -> None:
    backends = {struct.pack("!I", number) for number in range(40)}
    assert nft_maps.backend_counts(plan_backend_edits(KEY, None, backends)[1]) == {40}
    assert nft_maps.backend_counts(plan_backend_edits(KEY, None, {b"a"})[1]) == {1}
    assert nft_maps.backend_counts(plan_backend_edits(KEY, (b"a",), set())[1]) == set()
