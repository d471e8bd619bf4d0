"""Tests which tasks a proxy pings and avoids, with random clusters and outages."""

import random
from collections.abc import Set

import pytest

from common.protocol.route_table import RouteEntry
from worker.proxy import haproxy_state
from worker.proxy.reachability import LOST_ROUNDS, PINGS, ROUND_S, Reachability


def play(found: Reachability, seconds: float, silent: Set[str] = frozenset()) -> None:
    for _ in range(round(seconds / ROUND_S)):
        targets = found.ping_targets()
        found.record_ping_round(targets, set(targets) - silent)


@pytest.mark.parametrize("seed", range(20))
def test_the_tasks_of_a_silent_node_are_avoided_soon_and_given_up_late(seed: int) -> None:
    rng = random.Random(seed)
    count = rng.choice((1, 3, 100))
    nodes = [[f"{n}.{t}" for t in range(rng.randint(1, 2000 // count))] for n in range(count)]
    found, away = Reachability(), set(rng.choice(nodes))
    found.set_addresses(nodes)
    play(found, rng.uniform(1, 5))
    assert len(found.ping_targets()) <= max(PINGS, count)
    play(found, 1.6, away)
    assert found.unreachable == away
    play(found, 9, away)
    assert not found.lost_addresses
    play(found, 0.8)
    assert not found.unreachable
    play(found, 13, away)
    assert found.lost_addresses == away


def test_a_single_silent_task_is_found_in_turn_and_used_again_at_once() -> None:
    found = Reachability()
    found.set_addresses([[str(number) for number in range(1000)]])
    play(found, 1)
    play(found, 8, {"7"})
    assert found.unreachable == {"7"}
    play(found, ROUND_S)
    assert not found.unreachable


def test_a_task_that_ignores_pings_keeps_its_sessions() -> None:
    found = Reachability()
    found.set_addresses([["a", "b"]])
    play(found, 2 * LOST_ROUNDS * ROUND_S, {"a"})
    assert (found.unreachable, found.lost_addresses) == ({"a"}, set())


def test_a_route_has_a_server_after_each_command() -> None:
    rng, addresses = random.Random(0), [f"10.0.0.{number}" for number in range(4)]

    def any_table() -> haproxy_state.DesiredRoutes:
        servers = tuple(f"{at}:80" for at in sorted(rng.sample(addresses, rng.randint(1, 3))))
        return haproxy_state.DesiredRoutes(
            routes=(RouteEntry(host="a", path="", service="a", servers=servers),)
        )

    wanted = any_table()
    state = haproxy_state.initial_state(wanted)
    enabled = set(map(haproxy_state.server_address, state.servers["r0"]))
    for _ in range(500):
        silent = set(rng.sample(addresses, rng.randint(0, 4)))
        new = (
            haproxy_state.next_state(state, wanted := any_table()) if rng.random() < 0.5 else state
        )
        assert new is not None
        new = haproxy_state.exclude_unreachable(new, silent)
        for command in haproxy_state.commands_for_update(state, new, wanted, ()):
            verb, _, server, *_ = command.text.split()
            if verb != "add":
                (enabled.add if verb == "enable" else enabled.remove)(
                    haproxy_state.server_address(server)
                )
            assert enabled
        state, listed = new, set(map(haproxy_state.server_address, wanted.routes[0].servers))
        assert enabled == (listed - silent or listed)
