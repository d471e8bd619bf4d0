"""Compares the state after many small changes with the one that is calculated from all routes."""

import random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from common.protocol.route_table import RouteEntry, RouteOptions
from worker.proxy import haproxy_state
from worker.proxy.haproxy_state import DesiredRoutes, exclude_unreachable, initial_state, next_state

ADDRESSES = ("10.0.0.1", "10.0.0.2", "10.0.0.3")


def random_route(rng: random.Random) -> RouteEntry:
    servers = tuple(f"{address}:80" for address in ADDRESSES if rng.random() < 0.7)
    return RouteEntry(
        host=rng.choice(("a.b.test", "*.b.test", "c.test")),
        path=rng.choice(("", "/admin")),
        service=rng.choice(("web", "api")),
        servers=servers,
        releases=rng.choice(((), (servers[:2], servers[2:]))),
        options=RouteOptions(secret_id=rng.choice(("", "", "login"))),
    )


@pytest.mark.parametrize("seed", range(10))
def test_skipping_unchanged_routes_gives_the_same_state(seed: int) -> None:
    rng = random.Random(seed)
    routes: dict[str, RouteEntry] = {}
    wanted = DesiredRoutes()
    state = initial_state(wanted)
    state = replace(state, size=dict.fromkeys(state.size, 1000))
    for _ in range(40):
        route = random_route(rng)
        routes[route.host + route.path] = route
        if rng.random() < 0.2:
            del routes[rng.choice(list(routes))]
        loaded = wanted.routes
        unreachable = frozenset(address for address in ADDRESSES if rng.random() < 0.3)
        wanted = DesiredRoutes(routes=tuple(routes.values()), unreachable=unreachable)
        quick = next_state(state, wanted, loaded)
        thorough = next_state(state, wanted)
        assert quick
        assert thorough
        state = exclude_unreachable(quick, unreachable)
        assert state == exclude_unreachable(thorough, unreachable)
        fresh = initial_state(wanted)
        for name, entries in state.maps.items():
            assert len(entries) == len(fresh.maps[name])


def test_only_the_changed_route_is_calculated(monkeypatch: pytest.MonkeyPatch) -> None:
    routes = [RouteEntry(host=f"{n}.test", path="", service="web", servers=()) for n in range(1000)]
    state = initial_state(DesiredRoutes(routes=tuple(routes)))
    options = Mock(wraps=haproxy_state._options)
    monkeypatch.setattr(haproxy_state, "_options", options)
    wanted = DesiredRoutes(routes=(replace(routes[0], host="new.test"), *routes[1:]))
    assert next_state(state, wanted, routes)
    assert options.call_count == 1
