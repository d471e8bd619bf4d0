"""Follows host names, starting tasks and single replicas from the store to a node's answers."""

import pytest
from msgspec.structs import replace

from common.health import health_rules
from common.model.node import Node, NodeState
from common.model.service import Endpoint, Service, VirtualIP
from common.model.task import (
    ContainerSpec,
    ContainerStatus,
    NetworkAttachment,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
)
from common.protocol.dispatcher import Assign, decode_to_agent, encode
from common.protocol.endpoint_table import IngressBackend
from manager.dispatcher.assignments.assignments import Assignments
from manager.routes.route_table import RouteTable
from tests.support import build
from worker.network.dns.name_resolution import NetworkScope, lookup
from worker.network.endpoint_table import EndpointTable

VIP = "10.0.1.100"
NODES = [build.node(f"node-{n}", index=n, addr=f"192.0.2.{n}") for n in (1, 2)]


def service(replicas: int = 2) -> Service:
    endpoint = Endpoint(
        virtual_ips=(VirtualIP(network_id="a", addr=f"{VIP}/24"),), ports=(build.port(80, 30000),)
    )
    return replace(build.service("db", networks=("a",), replicas=replicas), endpoint=endpoint)


def task(slot: int, state: TaskState = TaskState.STARTING, hostname: str = "") -> Task:
    container = ContainerStatus(container_id=str(slot) * 64)
    return build.task(
        service(),
        slot=slot,
        node=f"node-{slot}",
        spec=TaskSpec(container_spec=ContainerSpec(hostname=hostname)),
        status=TaskStatus(state=state, container_status=container, node_address=f"10.192.{slot}.2"),
        networks_attachments=(NetworkAttachment(network_id="a", addresses=(f"10.0.1.{slot}/24",)),),
        health_rule=health_rules.COMPOSE,
    )


def table(*changes: Node | Service | Task) -> EndpointTable:
    """Return the table of the first node, which gets each change by itself."""
    assignments = Assignments(RouteTable)
    result = EndpointTable()
    messages = [assignments.subscribe_node("node-1")]
    for change in (*NODES, replace(build.network("a"), id="a", vni=4097), service(), *changes):
        assignments.observe(change, removed=False)
        messages += assignments.flush().increments.values()
    for message in messages:
        assign = decode_to_agent(encode(message))
        assert isinstance(assign, Assign)
        result.apply(assign.network)
        assert result.digest() == assign.digest
    assert result.find_index_drift() == []
    return result


def ask(names: EndpointTable, name: str) -> list[str] | None:
    """Return the answer that the first replica gets."""
    answer = lookup(names, [NetworkScope("a", "net", "10.0.1.1")], name)
    return None if answer is None else answer.addresses


def backends(names: EndpointTable) -> list[str]:
    return sorted(item.address for item in names.backends("a", service().id))


@pytest.mark.parametrize(
    ("hostname", "name", "wanted"),
    [
        ("Member-{{.Task.Slot}}", "member-2", ["10.0.1.2"]),
        ("member-{{.Task.Slot}}", "member-2.net", ["10.0.1.2"]),
        ("member-{{.Task.Slot}}.etcd", "member-2.etcd", ["10.0.1.2"]),
        ("", "2" * 12, ["10.0.1.2"]),
        ("db", "db", [VIP]),
        ("mail.example.com", "mail.example.com", None),
        ("{{.Node.Hostname}}", "node-2", None),
        ("localhost", "localhost", None),
    ],
)
def test_a_host_name_leads_to_a_starting_task(
    hostname: str, name: str, wanted: list[str] | None
) -> None:
    assert ask(table(task(1, TaskState.RUNNING), task(2, hostname=hostname)), name) == wanted


def test_a_starting_task_is_behind_the_virtual_ip_only_while_none_is_healthy() -> None:
    names = table(task(1), task(2, TaskState.PREPARING))
    assert backends(names) == ["10.0.1.1"]
    assert not any(item.active for item in names.items() if isinstance(item, IngressBackend))
    assert names.published_ports(service().id) == {("tcp", 30000): set()}
    assert backends(table(task(1), task(2), task(2, TaskState.RUNNING))) == ["10.0.1.2"]


@pytest.mark.parametrize(
    "change",
    [
        replace(task(2, hostname="two"), desired_state=TaskState.SHUTDOWN),
        build.node("node-2", index=2, addr="192.0.2.2", state=NodeState.DOWN),
    ],
)
def test_a_task_that_stops_or_is_lost_has_no_names(change: Node | Task) -> None:
    names = table(task(1), task(2, hostname="two"), change)
    assert backends(names) == ["10.0.1.1"]
    assert ask(names, "two") is None


def test_a_single_replica_finds_itself_under_the_name_of_its_service() -> None:
    first = task(1, TaskState.RUNNING)
    assert ask(table(first), "db") == [VIP]
    assert ask(table(first, service(1)), "db") == ["10.0.1.1"]
    assert ask(table(service(1), first, service(2)), "db") == [VIP]


def test_the_services_of_dockers_clients_keep_their_virtual_ip() -> None:
    assert backends(table(replace(task(1), health_rule=""))) == []
    assert ask(table(service(1), replace(task(1, TaskState.RUNNING), health_rule="")), "db") == [
        VIP
    ]
