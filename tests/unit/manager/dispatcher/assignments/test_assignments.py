"""Compares the messages to nodes with the tasks and networks that each node should have."""

import random

import pytest
from msgspec.structs import replace

from common.model.base import ZERO_TIME, Annotations
from common.model.extension_labels import STACK
from common.model.network import Network
from common.model.node import Node, NodeState, NodeStatus
from common.model.service import Endpoint, EndpointSpec, Service, VirtualIP
from common.model.stack import Stack, StackExpiry
from common.model.task import (
    NetworkAttachment,
    NetworkAttachmentConfig,
    PortConfig,
    Task,
    TaskState,
    TaskStatus,
)
from common.protocol.dispatcher import (
    Assign,
    EncodedAssign,
    decode_to_agent,
    encode,
    task_fingerprint,
)
from common.protocol.endpoint_table import (
    IngressBackend,
    NetworkChange,
    NetworkItem,
    OverlayEndpoint,
    OverlayNetwork,
    Peer,
    ServiceEntry,
    UnorderedDigest,
    entry_key,
)
from manager.dispatcher.assignments.assignments import Assignments
from manager.routes.route_table import RouteTable
from manager.specs import revisions
from tests.support import build
from tests.support.simulation.assignments import load
from tests.support.table_digest import table_digest
from worker.network.dns.name_resolution import LookupResult, NetworkScope, lookup
from worker.network.endpoint_table import EndpointTable

S = TaskState
PORT = PortConfig(target_port=80, published_port=30000)


class Mirror:
    """Keeps the tasks and the endpoint table of a node up to date, as its agent does."""

    def __init__(self) -> None:
        self.items: dict[tuple[str, ...], NetworkItem] = {}
        self.tasks: dict[str, Task] = {}

    def take(self, sent: EncodedAssign) -> None:
        assign = decode_to_agent(encode(sent))
        assert isinstance(assign, Assign)
        if assign.complete:
            self.tasks = {}
        if assign.network.complete:
            self.items = {}
        for at in assign.network.removes:
            del self.items[at]
        for item in assign.network.puts:
            assert self.items.get(entry_key(item)) != item, "sent twice"
            self.items[entry_key(item)] = item
        for id in assign.removed_tasks:
            del self.tasks[id]
        for task in assign.tasks:
            self.tasks[task.id] = task
        assert table_digest(self.items.values()) == assign.digest
        marks = UnorderedDigest()
        for task in self.tasks.values():
            marks.add(task_fingerprint(task))
        assert marks.hex == assign.tasks_digest

    def kinds(self, kind: type) -> list[NetworkItem]:
        return [item for item in self.items.values() if isinstance(item, kind)]


def node(number: int, state: NodeState = NodeState.READY) -> Node:
    return build.node(f"node-{number}", index=number, addr=f"192.0.2.{number}", state=state)


def network(name: str) -> Network:
    return replace(build.network(name), id=name, vni=4097)


def service(*networks: str, ports: bool = False, name: str = "web") -> Service:
    vips = tuple(VirtualIP(network_id=id, addr="10.0.1.2/24") for id in networks)
    endpoint = Endpoint(virtual_ips=vips, ports=(PORT,) if ports else ())
    return replace(build.service(name, networks=networks), endpoint=endpoint)


def task(
    number: int,
    on: int,
    *networks: str,
    state: TaskState = S.RUNNING,
    desired: TaskState = S.RUNNING,
) -> Task:
    attachments = tuple(
        NetworkAttachment(network_id=id, network_name=id, addresses=(f"10.0.1.{number + 10}/24",))
        for id in networks
    )
    return build.task(
        service(*networks),
        id=f"task-{number}",
        slot=number,
        node=f"node-{on}",
        desired=desired,
        status=TaskStatus(state=state, node_address=f"10.192.4.{number}"),
        networks_attachments=attachments,
    )


@pytest.fixture
def assignments() -> Assignments:
    assignments = Assignments(RouteTable)
    load(assignments, [node(1), node(2), node(3)], [network("a"), network("b")], [service("a")], [])
    assignments.flush()
    return assignments


def connect(assignments: Assignments, number: int) -> Mirror:
    """Connect node `number`, and apply the first message to it."""
    mirror = Mirror()
    mirror.take(assignments.subscribe_node(f"node-{number}"))
    return mirror


def observe(assignments: Assignments, *objects: object) -> dict[str, EncodedAssign]:
    """Return the messages, by node, that follow from changes of `objects` in the store."""
    for object in objects:
        assignments.observe(object, removed=False)  # type: ignore[arg-type]
    return assignments.flush().increments


def test_the_first_message_has_a_nodes_assigned_tasks_and_their_networks(
    assignments: Assignments,
) -> None:
    observe(assignments, task(1, 1, "a"), task(2, 1, "b", state=S.PENDING), task(3, 2, "b"))
    mirror = connect(assignments, 1)
    assert list(mirror.tasks) == ["task-1"]
    assert [item.id for item in mirror.kinds(OverlayNetwork)] == ["a"]  # type: ignore[union-attr]
    assert len(mirror.kinds(Peer)) == 3
    assert len(mirror.kinds(ServiceEntry)) == 1
    assert len(mirror.kinds(OverlayEndpoint)) == 1


def test_a_node_learns_when_a_stack_begins_or_ceases_to_expire(assignments: Assignments) -> None:
    annotations = Annotations(name="pr_web", labels={STACK: "pr"})
    observe(assignments, replace(task(1, 1, "a"), service_annotations=annotations))
    mirror = connect(assignments, 1)
    stack = Stack(id="pr", spec=Annotations(name="pr"))
    preview = replace(stack, expiry=StackExpiry(created_at=ZERO_TIME))
    mirror.take(observe(assignments, preview)["node-1"])
    assert mirror.tasks["task-1"].is_preview
    mirror.take(observe(assignments, stack)["node-1"])
    assert not mirror.tasks["task-1"].is_preview


def test_a_node_has_a_network_only_while_its_tasks_use_the_network(
    assignments: Assignments,
) -> None:
    """Nodes need no address of their own on each network.

    A node sends to its own tasks from an address that follows from its index.
    """
    mirror = connect(assignments, 1)
    first = task(1, 1, "a", state=S.ASSIGNED)
    mirror.take(observe(assignments, first)["node-1"])
    assert mirror.kinds(OverlayNetwork)
    mirror.take(observe(assignments, replace(first, status=TaskStatus(state=S.FAILED)))["node-1"])
    assert not mirror.kinds(OverlayNetwork)
    assert not mirror.kinds(OverlayEndpoint)
    assert mirror.tasks


def test_an_endpoint_is_active_only_while_its_task_runs(
    assignments: Assignments,
) -> None:
    mirror = connect(assignments, 1)
    mirror.take(
        observe(assignments, task(9, 1, "a"), one := task(1, 2, "a", state=S.ASSIGNED))["node-1"]
    )

    def active() -> bool:
        item = mirror.items["endpoint", "a", "task-1"]
        assert isinstance(item, OverlayEndpoint)
        return item.active

    assert not active()
    mirror.take(
        observe(assignments, one := replace(one, status=TaskStatus(state=S.RUNNING)))["node-1"]
    )
    assert active()
    mirror.take(observe(assignments, node(2, NodeState.DOWN))["node-1"])
    assert not active()
    mirror.take(observe(assignments, node(2))["node-1"])
    assert active()
    mirror.take(observe(assignments, replace(one, desired_state=S.SHUTDOWN))["node-1"])
    assert not active()


def test_an_endpoint_table_that_the_node_has_is_not_sent_again(assignments: Assignments) -> None:
    observe(assignments, task(1, 1, "a"))
    mirror = connect(assignments, 1)
    table = dict(mirror.items)
    again = assignments.subscribe_node("node-1", table_digest(table.values()))
    assert len(encode(again)) < 1000 < len(encode(assignments.subscribe_node("node-1", "another")))
    mirror.take(again)
    assert mirror.items == table
    mirror.take(observe(assignments, task(2, 2, "a"))["node-1"])
    assert mirror.items != table


def test_a_node_that_connects_between_two_flushes_misses_no_change(
    assignments: Assignments,
) -> None:
    """A task is never sent before its network, and no task that the agent may know is left out."""
    known = task(1, 1, "a")
    observe(assignments, known)
    for change in (
        replace(known, desired_state=S.SHUTDOWN),
        task(2, 1, "b"),
        network("b"),
        node(4),
    ):
        assignments.observe(change, removed=False)
    mirror = Mirror()
    mirror.take(assignments.subscribe_node("node-1"))
    assert list(mirror.tasks) == ["task-1"]
    assert len(mirror.kinds(Peer)) == 3
    mirror.take(assignments.flush().increments["node-1"])
    assert list(mirror.tasks) == ["task-1", "task-2"]
    assert len(mirror.kinds(Peer)) == 4
    assert len(mirror.kinds(OverlayNetwork)) == 2


def test_every_node_gets_the_backends_of_published_ports(assignments: Assignments) -> None:
    mirror = connect(assignments, 3)
    observe(assignments, task(1, 1, "a"))
    assert not mirror.kinds(IngressBackend)
    mirror.take(observe(assignments, service("a", ports=True))["node-3"])
    (backend,) = mirror.kinds(IngressBackend)
    assert isinstance(backend, IngressBackend)
    assert (backend.address, backend.active) == ("10.192.4.1", True)
    assert mirror.kinds(ServiceEntry)
    mirror.take(
        observe(assignments, replace(service("a", ports=True), pending_delete=True))["node-3"]
    )
    assert not mirror.kinds(IngressBackend)
    assert not mirror.kinds(ServiceEntry)


def updated(web: Service, version: int, image: str, target: int) -> Service:
    ports = (build.port(target, 30000),)
    new = build.service(image=image, ports=ports, spec_version=version)
    web = revisions.with_new_revision(web, new.spec, "update", web.created_at)
    return replace(web, spec_version=new.spec_version, endpoint=Endpoint(ports=ports))


def backend_of(web: Service, number: int) -> Task:
    made = replace(task(number, 1), spec=web.spec.task_template, spec_version=web.spec_version)
    return replace(made, ports=web.endpoint.ports)


def targets(assignments: Assignments) -> list[int]:
    table = EndpointTable()
    table.apply(NetworkChange(puts=tuple(connect(assignments, 3).items.values())))
    return [port for _, port in sorted(table.published_ports(service().id)["tcp", 30000])]


@pytest.mark.parametrize(
    ("updates", "wanted"),
    [
        ([("web:2", 8080)], [80, 8080]),
        ([("web:2", 8080), ("web:3", 8080)], [80, 8080]),
        ([("web:2", 8080), ("web:1", 8080)], [8080, 8080]),
        ([("web:2", 8080), ("web:1", 80)], [80, 80]),
        ([("web:1", 8080)], [8080, 8080]),
        ([("web:1", 8080), ("web:2", 9090)], [8080, 9090]),
    ],
)
def test_a_backend_has_the_last_target_port_that_was_set_for_its_program(
    assignments: Assignments, updates: list[tuple[str, int]], wanted: list[int]
) -> None:
    web = updated(service(), 2, "web:1", 80)
    observe(assignments, *(node(n) for n in (1, 2, 3)), web, backend_of(web, 1))
    for version, update in enumerate(updates, 3):
        observe(assignments, web := updated(web, version, *update))
    observe(assignments, backend_of(web, 2))
    assert targets(assignments) == wanted


def test_an_agents_own_status_report_is_not_sent_back(assignments: Assignments) -> None:
    connect(assignments, 1)
    one = build.task(id="task-1", node="node-1", state=S.ASSIGNED)
    assert observe(assignments, one)["node-1"].tasks
    assert observe(assignments, replace(one, status=TaskStatus(state=S.RUNNING))) == {}


def test_a_node_gets_only_changes_that_its_tasks_need(assignments: Assignments) -> None:
    connect(assignments, 1)
    observe(assignments, task(1, 1, "a"))
    labelled = service("a")
    labelled = replace(labelled, spec=replace(labelled.spec, labels={"tier": "front"}))
    assert observe(assignments, labelled) == {}
    assert observe(assignments, task(2, 2, "b")) == {}


def test_the_stop_of_a_running_task_is_held_back_until_released(assignments: Assignments) -> None:
    mirror = connect(assignments, 1)
    mirror.take(observe(assignments, one := task(1, 1, "a"))["node-1"])
    assignments.observe(replace(one, desired_state=S.SHUTDOWN), removed=False)
    flush = assignments.flush()
    assert [(hold.task_id, hold.topics) for hold in flush.holds] == [("task-1", {"a"})]
    mirror.take(flush.increments["node-1"])
    assert mirror.tasks["task-1"].desired_state is S.RUNNING
    # in a new session, the task should still run, too
    assert connect(assignments, 1).tasks["task-1"].desired_state is S.RUNNING
    assignments.observe(replace(one, desired_state=S.REMOVE), removed=False)
    # the dispatcher already waits before it sends the stop of this task
    assert assignments.flush().holds == ()
    assignments.release_delayed_stop("task-1")
    mirror.take(assignments.flush().increments["node-1"])
    assert mirror.tasks["task-1"].desired_state is S.REMOVE


@pytest.mark.parametrize(
    ("others", "needs_notice"),
    [
        pytest.param([], False, id="no other task"),
        pytest.param([task(2, 2, "a")], True, id="another task runs"),
        pytest.param([task(2, 2, "a", state=S.STARTING)], False, id="another task starts"),
        pytest.param(
            [replace(task(2, 2, "a"), desired_state=S.SHUTDOWN)], False, id="another task stops"
        ),
    ],
)
def test_a_stop_waits_for_proxies_only_if_they_can_use_another_task(
    assignments: Assignments, others: list[Task], *, needs_notice: bool
) -> None:
    observe(assignments, service("a"), service("a", name="proxy"), one := task(1, 1, "a"), *others)
    assignments.observe(replace(one, desired_state=S.SHUTDOWN), removed=False)
    assert [bool(hold.proxies.networks) for hold in assignments.flush().holds] == [needs_notice]


@pytest.mark.parametrize("alone_on", ["a", "b"])
def test_a_stop_waits_for_proxies_only_if_another_service_is_on_the_network(
    assignments: Assignments, alone_on: str
) -> None:
    """On a network without other services, nobody sends requests to the tasks."""
    proxy = service("a", name="proxy")
    observe(
        assignments, service(alone_on), proxy, one := task(1, 1, alone_on), task(2, 2, alone_on)
    )
    assignments.observe(replace(one, desired_state=S.SHUTDOWN), removed=False)
    assert [bool(hold.proxies.networks) for hold in assignments.flush().holds] == [alone_on == "a"]


@pytest.mark.parametrize("mode", ["vip", "dnsrr"])
def test_a_hold_says_whether_clients_find_the_task_by_dns(assignments: Assignments, mode) -> None:
    web = service("a")
    web = replace(web, spec=replace(web.spec, endpoint_spec=EndpointSpec(mode=mode)))
    observe(assignments, web, one := task(1, 1, "a"))
    assignments.observe(replace(one, desired_state=S.SHUTDOWN), removed=False)
    assert [hold.proxies.is_dnsrr for hold in assignments.flush().holds] == [mode == "dnsrr"]


def test_a_task_without_networks_stops_without_waiting_for_proxies(
    assignments: Assignments,
) -> None:
    """Even with published ports, no other container can resolve the name of the task.

    So no proxy has its address.
    """
    observe(assignments, service(ports=True), one := task(1, 1), task(2, 2))
    assignments.observe(replace(one, desired_state=S.SHUTDOWN), removed=False)
    assert [bool(hold.proxies.networks) for hold in assignments.flush().holds] == [False]


@pytest.mark.parametrize(
    "before",
    [
        pytest.param(task(1, 1, "a", state=S.STARTING), id="not running yet"),
        pytest.param(task(1, 1), id="without endpoints"),
    ],
)
def test_a_task_that_gets_no_requests_is_stopped_at_once(
    assignments: Assignments, before: Task
) -> None:
    connect(assignments, 1)
    observe(assignments, before)
    assignments.observe(replace(before, desired_state=S.SHUTDOWN), removed=False)
    flush = assignments.flush()
    assert flush.holds == ()
    assert flush.increments["node-1"].tasks[0].desired_state is S.SHUTDOWN


def test_the_stop_of_an_ended_or_deleted_task_is_not_held_back(assignments: Assignments) -> None:
    mirror = connect(assignments, 1)
    one, two = task(1, 1, "a"), task(2, 1, "a")
    mirror.take(observe(assignments, one, two)["node-1"])
    stopping = [replace(one, desired_state=S.SHUTDOWN), replace(two, desired_state=S.SHUTDOWN)]
    mirror.take(observe(assignments, *stopping)["node-1"])
    assignments.observe(replace(stopping[0], status=TaskStatus(state=S.FAILED)), removed=False)
    assignments.observe(stopping[1], removed=True)
    mirror.take(assignments.flush().increments["node-1"])
    assert mirror.tasks["task-1"].desired_state is S.SHUTDOWN
    assert "task-2" not in mirror.tasks
    assignments.release_delayed_stop("task-1")
    assignments.release_delayed_stop("task-2")
    assert assignments.flush().increments == {}


def test_only_starts_and_released_stops_are_sent_ahead_of_the_table(
    assignments: Assignments,
) -> None:
    mirror = connect(assignments, 1)
    old, new = task(1, 1, "a"), task(2, 1, "a", state=S.READY, desired=S.READY)
    mirror.take(observe(assignments, old, new)["node-1"])

    def ahead(*changed: Task) -> dict[str, TaskState]:
        for one in changed:
            assignments.observe(one, removed=False)
        items = dict(mirror.items)
        for assign in assignments.flush_task_updates().values():
            mirror.take(assign)
        assert mirror.items == items
        return {id: one.desired_state for id, one in mirror.tasks.items()}

    stopping, third = replace(old, desired_state=S.SHUTDOWN), task(3, 1, "b", state=S.ASSIGNED)
    assert ahead(stopping, third) == {"task-1": S.RUNNING, "task-2": S.READY}
    assert assignments.index.unsettled == {"task-1", "task-3"}
    flush = assignments.flush()
    assert [hold.task_id for hold in flush.holds] == ["task-1"]
    mirror.take(flush.increments["node-1"])
    assignments.release_delayed_stop("task-1")
    assert ahead()["task-1"] is S.SHUTDOWN
    stopped = replace(stopping, status=TaskStatus(state=S.SHUTDOWN))
    assert ahead(stopped, replace(new, desired_state=S.RUNNING))["task-2"] is S.RUNNING
    assignments.observe(node(1, NodeState.DOWN), removed=False)
    assert not assignments.index.unsettled


def test_an_orphaned_task_is_removed_from_its_node(assignments: Assignments) -> None:
    mirror = connect(assignments, 1)
    mirror.take(observe(assignments, one := task(1, 1, "a"))["node-1"])
    mirror.take(observe(assignments, replace(one, status=TaskStatus(state=S.ORPHANED)))["node-1"])
    assert mirror.tasks == {}


@pytest.mark.parametrize("seed", range(40))
def test_incremental_and_complete_messages_give_the_same_result(seed: int) -> None:
    rng = random.Random(seed)
    assignments, mirrors = Assignments(RouteTable), {}
    world: dict[str, object] = {}
    for _ in range(120):
        _random_change(rng, assignments, world)
        if rng.random() < 0.1:
            number = rng.randint(1, 4)
            mirrors[f"node-{number}"] = connect(assignments, number)
        if rng.random() < 0.4:
            for id, assign in assignments.flush().increments.items():
                mirrors[id].take(assign)
        if rng.random() < 0.4:
            for id, assign in assignments.flush_task_updates().items():
                mirrors[id].take(assign)
    flush = assignments.flush()
    for id, assign in flush.increments.items():
        mirrors[id].take(assign)
    fresh = Assignments(RouteTable)
    by_kind = {kind: [o for o in world.values() if isinstance(o, kind)] for kind in _KINDS}
    load(fresh, by_kind[Node], by_kind[Network], by_kind[Service], by_kind[Task])  # type: ignore[arg-type]
    fresh.flush()
    assert assignments.index.unsettled == fresh.index.unsettled
    for id, mirror in mirrors.items():
        number = int(id.removeprefix("node-"))
        wanted = connect(fresh, number)
        assert mirror.items == wanted.items
        assert mirror.tasks.keys() == wanted.tasks.keys()
        assert assignments.feed.digest(id) == table_digest(mirror.items.values())


_KINDS = (Node, Network, Service, Task)


def _random_change(rng: random.Random, assignments: Assignments, world: dict[str, object]) -> None:
    if world and rng.random() < 0.15:
        gone = world.pop(rng.choice(list(world)))
        assignments.observe(gone, removed=True)  # type: ignore[arg-type]
        return
    number, on = rng.randint(1, 8), rng.randint(1, 4)
    networks = rng.choice([("a",), ("b",), ("a", "b"), ()])
    match rng.choice("nwstttt"):
        case "n":
            new: object = node(on, rng.choice([NodeState.READY, NodeState.DOWN]))
            if rng.random() < 0.2:
                assert isinstance(new, Node)
                new = replace(new, status=NodeStatus(state=NodeState.READY))
        case "w":
            new = network(rng.choice("ab"))
        case "s":
            new = service(*networks, ports=rng.random() < 0.5)
        case _:
            old = world.get(f"task-{number}")
            if isinstance(old, Task) and rng.random() < 0.8:
                state = rng.choice([s for s in S if s >= old.status.state])
                desired = rng.choice([s for s in S if s >= old.desired_state])
                status = replace(old.status, state=state)
                new = replace(old, status=status, desired_state=desired)
            elif old is None:
                new = task(number, on, *networks, state=rng.choice([S.PENDING, S.ASSIGNED]))
            else:
                return
    world[new.id] = new  # type: ignore[attr-defined]
    assignments.observe(new, removed=False)  # type: ignore[arg-type]


def test_an_alias_of_a_service_resolves_to_its_vip_like_its_name(assignments: Assignments) -> None:
    """With the prefix "tasks.", both resolve to the addresses of the tasks."""
    web, wish = service("a"), NetworkAttachmentConfig(target="a", aliases=("www",))
    template = replace(web.spec.task_template, networks=(wish,))
    web = replace(web, spec=replace(web.spec, task_template=template))
    one = task(1, 1, "a")
    joined = replace(one.networks_attachments[0], aliases=("www",))
    observe(assignments, web, replace(one, networks_attachments=(joined,)))
    table = EndpointTable()
    table.apply(NetworkChange(puts=tuple(connect(assignments, 1).items.values())))
    for name in ("web", "www"):
        assert lookup(table, [NetworkScope("a", "")], name) == LookupResult(["10.0.1.2"])
        assert lookup(table, [NetworkScope("a", "")], f"tasks.{name}") == LookupResult(
            ["10.0.1.11"]
        )


def test_a_plain_containers_endpoint_is_inactive_after_a_reboot_of_its_node() -> None:
    """The endpoint exists as long as the container has an address."""
    assignments, mirrors = Assignments(RouteTable), {id: Mirror() for id in ("node-1", "node-2")}
    load(assignments, [node(1), node(2)], [network("a")], [], [])
    assignments.flush()
    for id, mirror in mirrors.items():
        mirror.take(assignments.subscribe_node(id))

    def step() -> list[tuple[str, bool]]:
        for id, increment in assignments.flush().increments.items():
            mirrors[id].take(increment)
        found = mirrors["node-1"].kinds(OverlayEndpoint)
        assert mirrors["node-2"].kinds(OverlayEndpoint) == []
        assert len(mirrors["node-1"].kinds(OverlayNetwork)) == len(found)
        return [(item.address, item.active) for item in found if isinstance(item, OverlayEndpoint)]

    item = build.attachment(1, "a", "node-1")
    assignments.observe(item, removed=False)
    assert step() == []
    item = replace(item, address="10.0.1.9/24", mac="02:42:0a:00:01:09")
    assignments.observe(item, removed=False)
    assert step() == [("10.0.1.9", True)]
    assignments.observe(replace(node(1), boot_id="another"), removed=False)
    assert step() == [("10.0.1.9", False)]
    assignments.observe(item, removed=True)
    assert step() == []


def test_peers_have_their_further_addresses(assignments: Assignments) -> None:
    first = node(1)
    described = replace(first.description, addresses4=(first.status.addr, "203.0.113.1"))
    observe(assignments, replace(first, description=described), node(2), node(3))
    items = connect(assignments, 3).items.values()
    addresses = [item.ipv4 for item in items if isinstance(item, Peer) and item.ipv4]
    assert addresses == [("203.0.113.1",)]


def test_a_container_on_a_silent_node_keeps_its_name_until_another_one_has_it() -> None:
    assignments, mirror = Assignments(RouteTable), Mirror()
    near, far = build.node("node-1"), build.node("node-2")
    far = replace(far, status=NodeStatus(state=NodeState.DOWN, awaited_until=far.created_at))
    old, client, new = (
        build.attachment(n, node=on.id, address=f"10.0.0.{n}/24", mac=f"02:00:00:00:00:0{n}")
        for n, on in enumerate((far, near, near), 1)
    )
    mirror.take(assignments.subscribe_node(near.id))
    steps = ((near, far, old, client), True), ((replace(new, name=old.name),), False)
    for objects, is_active in steps:
        for one in objects:
            assignments.observe(one, removed=False)
        mirror.take(assignments.flush().increments[near.id])
        assert mirror.items["endpoint", old.network_id, old.id].active is is_active
