"""Tests the containers of an overlay on all nodes, in `network inspect`."""

from msgspec.structs import replace

from common.model.node import NodeStatus
from common.model.service import Endpoint, VirtualIP
from common.model.task import NetworkAttachment, TaskState
from node.api.network_peers import network_peers_json, used_addresses
from node.api.networks import ipam_status
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store


async def test_network_inspect_shows_services_tasks_and_nodes_of_an_overlay() -> None:
    store = memory_store()
    web = build.service("web", networks=["n"])
    vips = (VirtualIP(network_id="other", addr="x"), VirtualIP(network_id="n", addr="10.0.0.2/24"))
    node = build.node("n1", id="n1")
    on = (NetworkAttachment(network_id="n", addresses=("10.0.0.3/24",)),)
    runs = build.task(web, node="n1", state=TaskState.RUNNING, networks_attachments=on)
    objects = (
        replace(web, endpoint=Endpoint(virtual_ips=vips, ports=(build.port(80, 8080),))),
        replace(node, status=NodeStatus(addr="192.0.2.1")),
        runs,
        build.task(web, slot=2, node="n1", state=TaskState.FAILED, networks_attachments=on),
        build.service("elsewhere"),
    )
    await store.update(lambda tx: [tx.put(each) for each in objects])
    assert sorted(used_addresses(store.view(), "n")) == ["10.0.0.2/24", "10.0.0.3/24"]
    peers = {"Peers": [{"Name": "n1", "IP": "192.0.2.1"}]}
    assert network_peers_json(store.view(), "n", verbose=False) == peers
    assert network_peers_json(store.view(), "n", verbose=True) == peers | {
        "Services": {
            "web": {
                "VIP": "10.0.0.2",
                "Ports": ["Target: 80, Publish: 8080"],
                "LocalLBIndex": 0,
                "Tasks": [
                    {
                        "Name": runs.name,
                        "EndpointID": runs.id,
                        "EndpointIP": "10.0.0.3",
                        "Info": {"Host IP": "192.0.2.1"},
                    }
                ],
            }
        },
    }


def test_addresses_are_counted_in_a_range_with_host_bits() -> None:
    row = {"IPAM": {"Config": [{"Subnet": "10.0.5.0/24", "IPRange": "10.0.5.100/28"}]}}
    found = ipam_status(row, ["10.0.5.96/24"])["IPAM"]["Subnets"]
    assert found == {"10.0.5.0/24": {"IPsInUse": 3, "DynamicIPsAvailable": 15}}
