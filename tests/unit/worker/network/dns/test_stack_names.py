"""Tests what a name means if several stacks on a shared network have it."""

import pytest

from common.protocol.endpoint_table import NetworkChange, OverlayEndpoint, ServiceEntry
from worker.network.dns.name_resolution import NetworkScope, lookup
from worker.network.endpoint_table import EndpointTable

# service -> its alias, its networks, and the last number of its VIPs; its task has 100 more
SERVICES = {
    "shop_web": ("web", "12", 2),
    "shop_db": ("db", "1", 3),
    "shop_cache": ("cache", "2", 4),
    "shop_eu_web": ("web", "1", 5),
    "shop_eu_db": ("db", "1", 6),
    "shop_eu_cache": ("cache", "1", 7),
    "blog_app": ("app", "1", 8),
    "proxy": ("proxy", "1", 9),
}


def table() -> EndpointTable:
    found = EndpointTable()
    for name, (alias, networks, number) in SERVICES.items():
        service = ServiceEntry(
            service_id=name,
            name=name,
            vips={at: f"10.0.{at}.{number}" for at in networks},
            aliases=dict.fromkeys(networks, (alias,)),
        )
        tasks = (
            OverlayEndpoint(
                task_id=name,
                network_id=at,
                node_id="n",
                address=f"10.0.{at}.{number + 100}",
                mac="",
                service_id=name,
                active=True,
            )
            for at in networks
        )
        found.apply(NetworkChange(puts=(service, *tasks)))
    return found


@pytest.mark.parametrize(
    ("asker", "name", "wanted"),
    [
        ("shop_web", "db", {"10.0.1.3"}),
        ("shop_eu_web", "db", {"10.0.1.6"}),
        ("shop_web", "tasks.db", {"10.0.1.103"}),
        ("shop_web", "db.net1", {"10.0.1.3"}),
        ("shop_web", "cache", {"10.0.2.4"}),  # though the other stack's is on the first network
        ("shop_web", "cache.net1", {"10.0.1.7"}),
        ("shop_web", "shop_eu_db", {"10.0.1.6"}),
        ("shop_web", "app", {"10.0.1.8"}),
        ("blog_app", "db", {"10.0.1.3", "10.0.1.6"}),
        ("proxy", "db", {"10.0.1.3", "10.0.1.6"}),
    ],
)
def test_a_service_of_the_own_stack_comes_first(asker: str, name: str, wanted: set[str]) -> None:
    _, networks, number = SERVICES[asker]
    scopes = [NetworkScope(at, f"net{at}", f"10.0.{at}.{number + 100}") for at in networks]
    found = lookup(table(), scopes, name)
    assert found is not None
    assert set(found.addresses) == wanted
