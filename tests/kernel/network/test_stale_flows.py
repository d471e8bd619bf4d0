"""Counts the searches of conntrack's table, and checks that stale connections are forgotten."""

import asyncio
import threading

import pytest
from msgspec.structs import replace

from common.protocol.endpoint_table import NetworkChange, entry_key
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.flows import endpoint, flow_to, say, service
from tests.kernel.network.rig import DEADLINE_S, ask, enter, spec
from tests.support.stale_flows import flush_stale_flows
from worker.network.conntrack_cleanup import ConntrackSweep
from worker.network.controller import conntrack_sweeper
from worker.network.model import HostPort
from worker.network.netlink import conntrack, nft

pytestmark = pytest.mark.root


@pytest.fixture
def searched(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Return a list that gets the sandbox of each search, or None for the machine."""
    found = []
    forget = ConntrackSweep._forget

    def noted(search):
        found.append(search.sandbox)
        forget(search)

    monkeypatch.setattr(ConntrackSweep, "_forget", noted)
    return found


@pytest.mark.parametrize("restarted", [False, True], ids=["new", "after a restart"])
async def test_only_clients_of_a_removed_task_are_searched(
    make_lab: MakeLab, searched: list[object], restarted: bool
) -> None:
    lab = await make_lab(1)
    web = await service(lab, per_node=4)
    (node,), (client, other, called, last) = lab.nodes, web.replicas
    assert len(await ask(f"{lab.prefix}-client", node.address, 8080, 100)) == 4
    flow = await flow_to(client.sandbox.netns, called.endpoint.address, "tcp", "web.12")
    if restarted:  # the first search of each sandbox finds out where its connections lead
        await lab.restart(node)
        await web.drop(last)
    searched.clear()
    await web.drop(other)
    assert not any(searched)
    await node.networks.close_sandbox(called.sandbox.id)
    await lab.remove(called.endpoint, called.backend)
    namespaces = node.networks._machine.sandboxes.namespaces
    assert list(filter(None, searched)) == [namespaces[client.sandbox.id]]
    assert await say(flow) == "!ConnectionResetError"
    flow.kill()
    await flow.communicate()


async def test_backends_are_searched_only_for_a_sandbox_with_published_ports(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = await make_lab(1)
    [backend] = (await service(lab)).replicas
    networks = lab.nodes[0].networks
    worker = await networks.open_sandbox(spec("worker", "10.0.1.20"))
    ports = (HostPort(protocol="tcp", published=9090, target=80),)
    server = await networks.open_sandbox(replace(spec("server", "10.0.1.21"), host_ports=ports))
    await flush_stale_flows(networks)
    searched: list[str] = []
    monkeypatch.setattr(
        conntrack, "delete_backend_flows", lambda _, gone, idle: searched.extend(gone) or []
    )
    for sandbox in (worker, server, backend.sandbox):
        await networks.close_sandbox(sandbox.id)
        await flush_stale_flows(networks)
    assert searched == [server.node_address, backend.sandbox.node_address]


async def test_nothing_waits_for_a_search_and_the_next_one_serves_all(
    make_lab: MakeLab, searched: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = await make_lab(1)
    web = await service(lab, per_node=4)
    networks = lab.nodes[0].networks
    began, go_on = threading.Event(), threading.Event()

    def slow_search(*_: object) -> list[conntrack.Connection]:
        began.set()
        go_on.wait(DEADLINE_S)
        return []

    monkeypatch.setattr(conntrack, "delete_backend_flows", slow_search)
    searched.clear()
    for number, replica in enumerate(web.replicas, 20):
        removes = (entry_key(replica.endpoint), entry_key(replica.backend))
        puts = (endpoint(f"new{number}", f"10.0.1.{number}", "n1"),)
        await networks.apply(NetworkChange(puts=puts, removes=removes))
        assert await asyncio.to_thread(began.wait, DEADLINE_S)  # noqa: TID251
        await networks.close_sandbox(replica.sandbox.id)
        await networks.open_sandbox(spec(f"new{number}", f"10.0.1.{number}"))
    assert searched == [None]
    go_on.set()
    await flush_stale_flows(networks)
    assert searched == [None, None]


async def test_a_late_search_spares_the_next_owner_of_an_address(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(conntrack_sweeper.ConntrackSweeper, "wake", lambda self: None)
    lab = await make_lab(1)
    web = await service(lab)
    (node,), (task,) = lab.nodes, web.replicas
    await node.networks.apply(NetworkChange(removes=(entry_key(task.backend),)))
    await node.networks.apply(NetworkChange(puts=(task.backend,)))
    flow = await asyncio.create_subprocess_exec(
        *enter(f"{lab.prefix}-client", "keep", node.address, "8080", "tcp"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert await say(flow) == "web.10"
    await web.activate(task, False)  # a forgotten connection would find no backend now
    assert await say(flow) == "web.10"
    flow.kill()
    await flow.communicate()


@pytest.mark.parametrize("short_list", [64, 1], ids=["listed", "asked one by one"])
async def test_one_batch_removes_many_tasks_and_only_their_client_is_searched(
    make_lab: MakeLab, searched: list[object], monkeypatch: pytest.MonkeyPatch, short_list: int
) -> None:
    monkeypatch.setattr(nft, "_SHORT_LIST", short_list)
    lab = await make_lab(1)
    web = await service(lab, per_node=5)
    (node,), (client, _, *removed) = lab.nodes, web.replicas
    assert await ask(f"{lab.prefix}-client", node.address, 8080, 50)
    flow = await flow_to(client.sandbox.netns, removed[0].endpoint.address, "tcp", "web.12")
    for replica in removed:
        await node.networks.close_sandbox(replica.sandbox.id)
    searched.clear()
    await lab.remove(*(replica.endpoint for replica in removed))
    namespaces = node.networks._machine.sandboxes.namespaces
    assert list(filter(None, searched)) == [namespaces[client.sandbox.id]]
    assert await say(flow) == "!ConnectionResetError"
    flow.kill()
    await flow.communicate()


async def test_an_address_that_changes_its_owner_in_one_batch_leaves_no_late_search(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(conntrack_sweeper.ConntrackSweeper, "wake", lambda self: None)
    lab = await make_lab(1)
    web = await service(lab, per_node=2)
    (node,), (client, task) = lab.nodes, web.replicas
    flow = await flow_to(client.sandbox.netns, task.endpoint.address, "tcp", "web.11")
    old = task.endpoint, task.backend
    heirs = tuple(replace(item, task_id="heir") for item in old)
    await node.networks.apply(NetworkChange(puts=heirs, removes=tuple(map(entry_key, old))))
    assert not node.networks._machine.flows.has_pending
    flow.kill()
    await flow.communicate()


async def test_a_removed_task_stays_refused_after_a_repair(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    web = await service(lab, per_node=2)
    (node,), (client, task) = lab.nodes, web.replicas
    where = client.sandbox.netns, task.endpoint.address, 80
    assert await ask(*where) == {"web.11": 1}
    await web.drop(task)
    node.networks._machine.damaged = True
    await node.networks.repair_drift()
    assert await ask(*where) == {"!ConnectionRefusedError": 1}
    await web.add(node, task.endpoint.address)
    assert await ask(*where) == {"web.11": 1}
