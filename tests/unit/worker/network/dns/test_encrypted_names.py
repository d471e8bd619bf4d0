"""Tests where a name leads if a service is on a plain network and on an encrypted one."""

import pytest
from msgspec.structs import replace

from common.protocol.endpoint_table import (
    NetworkChange,
    OverlayEndpoint,
    OverlayNetwork,
    ServiceEntry,
)
from worker.network.dns.name_resolution import lookup
from worker.network.endpoint_table import EndpointTable
from worker.network.local.network_store import dns_scopes
from worker.network.model import Attachment, Sandbox, SandboxSpec
from worker.network.sandbox.sandbox import SandboxRecord

NETWORKS = {"plain": 1, "secure": 2}
BOTH = tuple(NETWORKS)


def service(name, number, on=BOTH, active=BOTH, alias=""):
    yield ServiceEntry(
        service_id=name,
        name=name,
        vips={at: f"10.0.{NETWORKS[at]}.{number}" for at in on},
        aliases=dict.fromkeys(on, (alias,)) if alias else {},
    )
    for at in on:
        yield OverlayEndpoint(
            task_id=name,
            network_id=at,
            node_id="n",
            address=f"10.0.{NETWORKS[at]}.{number + 100}",
            mac="",
            service_id=name,
            active=at in active,
        )


def record_of(number):
    attachments = tuple(
        Attachment(network_id=at, network_name=at, address=f"10.0.{third}.{number + 100}/24")
        for at, third in NETWORKS.items()
    )
    spec = SandboxSpec(id="c", attachments=attachments)
    return SandboxRecord(spec=spec, sandbox=Sandbox(id="c", netns=""), prefers_encrypted=True)


def addresses(record, name, *items):
    table = EndpointTable()
    networks = (
        OverlayNetwork(id=at, name=at, vni=vni, subnets=(), encrypted=at == "secure")
        for at, vni in NETWORKS.items()
    )
    table.apply(NetworkChange(puts=(*networks, *items)))
    return lookup(table, dns_scopes(record, "bridge"), name).addresses


@pytest.mark.parametrize(
    ("name", "active", "wanted"),
    [
        ("db", BOTH, "10.0.2.3"),
        ("tasks.db", BOTH, "10.0.2.103"),
        ("db.plain", BOTH, "10.0.1.3"),
        ("db", ("plain",), "10.0.1.3"),  # an update is only adding the encrypted network
        ("db", (), "10.0.2.3"),  # a client may remember the answer
    ],
)
def test_a_name_leads_to_the_encrypted_network(name, active, wanted):
    assert addresses(record_of(9), name, *service("db", 3, active=active)) == [wanted]


def test_a_starting_server_finds_the_address_at_which_its_clients_will_call():
    assert addresses(record_of(3), "db", *service("db", 3, active=())) == ["10.0.2.103"]


def test_a_name_of_two_services_still_means_that_on_the_first_network():
    first = service("one", 3, on=("plain",), alias="db")
    second = service("two", 4, on=("secure",), alias="db")
    assert addresses(record_of(9), "db", *first, *second) == ["10.0.1.3"]


def test_a_task_from_before_the_upgrade_keeps_its_answers():
    earlier = replace(record_of(9), prefers_encrypted=False)
    assert addresses(earlier, "db", *service("db", 3)) == ["10.0.1.3"]
