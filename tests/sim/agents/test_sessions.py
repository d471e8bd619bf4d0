"""Tests sessions of agents: which agents get one, when it ends, and which messages it has."""

import asyncio
import contextlib
import itertools
from functools import partial
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from common.model.cluster import Cluster, DispatcherConfig, Ingress
from common.model.node import ManagerStatus, Node, NodeDescription, NodeState, Role
from common.model.task import SECOND, TaskState
from common.protocol.dispatcher import (
    FromAgent,
    Heartbeat,
    HeartbeatAck,
    Hello,
    LogRequest,
    Refused,
    SessionUpdate,
    ToAgent,
    Welcome,
    decode_from_agent,
    decode_to_agent,
    encode,
)
from common.wire.message_stream import StreamClosed
from manager.dispatcher.node_admission import NodeAdmission
from manager.store.store import Store, Tx
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, MemoryProposer
from tests.support.fakes.memory_stream import Wire
from tests.support.simulation.agents_world import AgentsWorld, Machine

S = TaskState
HELLO = Hello(description=NodeDescription(hostname="by-hand"), address="192.0.2.1")


class Peer:
    """An agent's end of a connection, which the test controls."""

    def __init__(self, world: AgentsWorld, node_id: str) -> None:
        self.wire = Wire()
        self.stream = self.wire.ends[0]
        world.accept(node_id, self.wire)

    async def say(self, message: FromAgent) -> None:
        await self.stream.send(encode(message))

    async def hear(self) -> ToAgent:
        async with asyncio.timeout(20):
            return decode_to_agent(await self.stream.receive())

    async def hear_of(self, kind: type[ToAgent]) -> ToAgent:
        while not isinstance(message := await self.hear(), kind):
            pass
        return message

    async def welcomed(self) -> Welcome:
        await self.say(HELLO)
        welcome = await self.hear()
        assert isinstance(welcome, Welcome)
        return welcome

    async def ended(self) -> None:
        """Read all remaining messages, up to the end of the connection."""
        with contextlib.suppress(StreamClosed):
            while True:
                await self.hear()


@pytest.fixture
def world(tmp_path: Path) -> AgentsWorld:
    return AgentsWorld(tmp_path, seed=3, nodes=1)


@pytest.mark.parametrize("address", ["192.0.2.1", "192.0.2.77"], ids=["same address", "another"])
async def test_a_copy_of_a_machine_gets_no_session_until_the_original_is_down(
    world: AgentsWorld, address: str
) -> None:
    async def answer_to_copy() -> ToAgent:
        peer = Peer(world, original.id)
        await peer.say(replace(HELLO, boot_id="copy", address=address))
        return await peer.hear()

    async with world.running():
        (original,) = world.machines
        await world.until(lambda: bool(original.roles))
        for _ in range(10):
            answer = await answer_to_copy()
            assert isinstance(answer, Refused)
            assert answer.is_twin
        await world.until(lambda: getattr(original.roles[-1], "twin", "") == address)
        assert original.in_session
        assert len(original.wires) == 1
        await original.stop()
        await asyncio.sleep(0.5)
        assert isinstance(await answer_to_copy(), Refused), "its daemon may only restart"
        await asyncio.sleep(60)
        assert isinstance(await answer_to_copy(), Welcome)


async def test_a_new_session_of_an_agent_ends_its_old_session(world: AgentsWorld) -> None:
    """Heartbeats of the old session are refused, and its end does not affect the new one."""
    async with world.running():
        await world.machines[0].stop()
        old = Peer(world, "node-1")
        first = await old.welcomed()
        new = Peer(world, "node-1")
        second = await new.welcomed()
        assert first.session_id != second.session_id
        await old.ended()
        with pytest.raises(StreamClosed):
            await old.say(Heartbeat(sequence=0))
        await new.say(Heartbeat(sequence=0))
        assert await new.hear_of(HeartbeatAck) == HeartbeatAck()
        world.machines[0].start()


async def test_a_node_has_its_networks_when_its_agent_is_welcomed(
    world: AgentsWorld,
) -> None:
    machine = world.machines[0]
    joined = asyncio.get_running_loop().create_future()

    class Told(list[object]):
        def append(self, _: object) -> None:
            if not joined.done():
                joined.set_result(machine.networks.joined)

    machine.roles = Told()
    async with world.running():
        assert await joined == ("node-1", 1)


async def test_agents_without_a_valid_registration_are_refused(world: AgentsWorld) -> None:
    """Managers refuse heartbeats before a registration, and registrations of unknown nodes."""
    async with world.running():
        peer = Peer(world, "node-1")
        await peer.say(Heartbeat(sequence=0))
        assert await peer.hear() == Refused(reason="the first message of a session must be hello")
        await peer.ended()
        await world.machines[0].stop()
        stranger = Peer(world, "node-99")
        await stranger.say(HELLO)
        refused = await stranger.hear()
        assert isinstance(refused, Refused)
        assert "was removed from the cluster" in refused.reason
        # otherwise, the removed node would take itself for a member until its certificate expires
        assert refused.removed
        world.machines[0].start()


@pytest.mark.parametrize(
    ("hello", "why"),
    [
        pytest.param(
            replace(HELLO, address="192.0.2.1 dev lo"), "not an IPv4 address", id="address"
        ),
        pytest.param(
            replace(HELLO, description=NodeDescription(addresses6=("fe80::1%lo",))),
            "not an IPv6 address",
            id="IPv6 address",
        ),
        pytest.param(replace(HELLO, boot_id="x" * 1_000_000), "more than", id="length"),
    ],
)
async def test_a_node_with_an_invalid_description_is_refused(
    world: AgentsWorld, hello: Hello, why: str
) -> None:
    """All nodes get the description, and the Raft log stores it."""
    async with world.running():
        await world.machines[0].stop()
        peer = Peer(world, "node-1")
        await peer.say(hello)
        refused = await peer.hear()
        assert isinstance(refused, Refused)
        assert why in refused.reason
        world.machines[0].start()


@pytest.mark.parametrize(("takes_warnings", "advised"), [(False, "0.4.0"), (True, "0.5.0")])
async def test_an_agent_takes_no_orders_from_a_leader_that_names_no_release(
    world: AgentsWorld, takes_warnings: bool, advised: str
) -> None:
    advice = f"install release {advised} on it"
    welcome = NodeAdmission._welcome
    machine = world.machines[0]
    with pytest.MonkeyPatch.context() as old:
        old.setattr(
            NodeAdmission,
            "_welcome",
            lambda *args: replace(welcome(*args), release="", takes_warnings=takes_warnings),
        )
        async with world.running():
            await world.until(lambda: advice in machine.release_mismatch)
            assert not machine.roles
            old.undo()
            await world.until(lambda: not machine.release_mismatch)
            assert machine.roles


async def test_messages_of_a_later_release_are_ignored_by_both_ends(world: AgentsWorld) -> None:
    async with world.running():
        machine = world.machines[0]
        await world.until(lambda: machine.in_session)
        await asyncio.sleep(3)
        wire, message = machine.wires[-1], msgspec.msgpack.encode({"type": "news", "more": 1})
        for end in wire.ends:
            await end.send(message)
        await asyncio.sleep(10)
        assert machine.wires[-1] is wire
        assert machine.in_session
        id = await world.create(machine)
        await world.until_state(id, TaskState.RUNNING)


async def test_a_node_that_sends_too_many_messages_loses_its_session(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Other nodes are not affected."""
    world = AgentsWorld(tmp_path, seed=3, nodes=2)
    async with world.running():
        await world.machines[0].stop()
        for _ in range(2):
            peer = Peer(world, "node-1")
            await peer.welcomed()
            async with asyncio.TaskGroup() as group:
                hearing = group.create_task(peer.hear_of(Refused))
                with contextlib.suppress(StreamClosed):
                    for _ in range(10_000):
                        await peer.say(Heartbeat(sequence=0))
            assert "too many messages" in hearing.result().reason  # type: ignore[union-attr]
        assert "session of node node-1, because it sends too many messages" in caplog.text
        await world.until_state(await world.create(world.machines[1]), S.RUNNING)
        world.machines[0].start()
        await world.until_state(await world.create(world.machines[0]), S.RUNNING)


async def test_agents_learn_the_name_of_the_ingress_network(world: AgentsWorld) -> None:
    """The list of networks on their node shows this name."""
    async with world.running():
        roles = world.machines[0].roles
        await world.until(lambda: bool(roles))
        for ingress, name in ((None, ""), (Ingress(name="mine"), "mine")):
            (cluster,) = world.store.view().find(Cluster)
            changed = replace(cluster, ingress=ingress)
            await world.store.update(lambda tx, changed=changed: tx.put(changed))  # type: ignore[misc]
            await world.until(lambda name=name: roles[-1].ingress == name)  # type: ignore[misc]


async def test_the_time_between_heartbeats_varies_by_a_tenth(world: AgentsWorld) -> None:
    """Agents that started together do not all send their heartbeats at the same time."""
    async with world.running():
        machine = world.machines[0]
        await world.until(lambda: machine.in_session)
        beats: list[float] = []
        send = machine.wires[-1].ends[0].send

        async def note(data: bytes) -> None:
            if isinstance(decode_from_agent(data), Heartbeat):
                beats.append(asyncio.get_running_loop().time())
            await send(data)

        machine.wires[-1].ends[0].send = note  # type: ignore[method-assign]
        await world.until(lambda: len(beats) > 30)
        gaps = [later - at for at, later in itertools.pairwise(beats)]
        assert all(0.9 <= gap <= 1.11 for gap in gaps), gaps
        assert max(gaps) - min(gaps) > 0.1


async def test_a_node_for_which_no_subnet_is_left_is_refused(world: AgentsWorld) -> None:
    async with world.running():
        full = replace(build.cluster(), node_pool="10.192.0.0/20")
        more = [replace(node(world), id=id, index=index) for id, index in (("b", 2), ("new", 0))]
        await world.store.update(lambda tx: [tx.put(each) for each in (full, *more)])
        peer = Peer(world, "new")
        await peer.say(HELLO)
        refused = await peer.hear()
        assert isinstance(refused, Refused)
        assert "2 nodes that its node_pool 10.192.0.0/20 has subnets for" in refused.reason


async def test_agents_of_a_large_cluster_send_fewer_heartbeats(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ten thousand agents with a heartbeat each second would use all of a CPU."""
    monkeypatch.setattr("manager.dispatcher.store_watcher.BEATS_PER_S", 2)
    async with world.running():
        await world.machines[0].stop()
        peer = Peer(world, "node-1")
        assert (await peer.welcomed()).heartbeat_s == 1.0
        more = [replace(node(world), id=f"more-{number}") for number in range(4)]
        await world.store.update(lambda tx: [tx.put(each) for each in more])
        update = await peer.hear_of(SessionUpdate)
        assert isinstance(update, SessionUpdate)
        assert update.heartbeat_s > 1.0
        await world.store.update(lambda tx: [tx.delete(Node, each.id) for each in more])
        while update.heartbeat_s > 1.0:
            update = await peer.hear_of(SessionUpdate)
            assert isinstance(update, SessionUpdate)
        world.machines[0].start()


async def test_a_shorter_heartbeat_period_applies_at_once(
    world: AgentsWorld, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise, the leader would expect heartbeats before the agent sends the next one."""
    async with world.running():
        machine = world.machines[0]
        for seconds in (30, 1):
            await world.store.update(partial(beat_every, seconds))
            await world.until_state(await world.create(machine), S.RUNNING)
            await asyncio.sleep(100)
        assert len(machine.wires) == 1
    assert "nodes are down" not in caplog.text


async def test_after_a_change_to_a_shorter_period_dead_nodes_are_down_soon(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        for seconds in (60, 1):
            await world.store.update(partial(beat_every, seconds))
            await asyncio.sleep(5)
        machine.silence(True)
        await world.until(lambda: state_of(world, machine) is NodeState.DOWN, 7)


async def test_with_long_periods_a_restart_does_not_shorten_the_time_to_connect(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        await world.store.update(partial(beat_every, 10))
        await asyncio.sleep(15)
        await machine.stop()
        await world.dispatcher.on_node_restarting(machine.id)
        await asyncio.sleep(25)
        assert state_of(world, machine) is NodeState.READY


async def test_a_heartbeat_on_its_way_does_not_shorten_the_time_for_a_restart(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        await machine.stop()
        peer = Peer(world, machine.id)
        await peer.welcomed()
        await asyncio.sleep(1)
        await peer.say(Heartbeat(sequence=0))
        await world.dispatcher.on_node_restarting(machine.id)
        await asyncio.sleep(9)
        assert state_of(world, machine) is NodeState.READY


def state_of(world: AgentsWorld, machine: Machine) -> NodeState:
    node = world.store.view().get(Node, machine.id)
    assert node is not None
    return node.status.state


def beat_every(seconds: int, tx: Tx) -> None:
    (cluster,) = tx.find(Cluster)
    dispatcher = DispatcherConfig(heartbeat_period=seconds * SECOND)
    tx.put(replace(cluster, spec=replace(cluster.spec, dispatcher=dispatcher)))


async def test_new_managers_and_roles_are_pushed_to_open_sessions(world: AgentsWorld) -> None:
    """Agents learn changes of the managers and of their own role through the open session.

    They get certificates and keys only when they renew their certificate.
    """
    async with world.running():
        await world.machines[0].stop()
        peer = Peer(world, "node-1")
        assert (await peer.welcomed()).managers == ()
        status = ManagerStatus(addr="192.0.2.9:2377")
        other = Node(id="other", spec=node(world).spec, role=Role.MANAGER, manager_status=status)
        await world.store.update(lambda tx: tx.put(other))
        update = await peer.hear_of(SessionUpdate)
        assert isinstance(update, SessionUpdate)
        assert [manager.address for manager in update.managers] == ["192.0.2.9:2377"]
        wanted = replace(node(world), spec=replace(node(world).spec, role=Role.MANAGER))
        await world.store.update(lambda tx: tx.put(wanted))
        update = await peer.hear_of(SessionUpdate)
        assert isinstance(update, SessionUpdate)
        assert update.role == "manager"
        world.machines[0].start()


class LateProposer(MemoryProposer):
    """As with Raft, the next entry may be applied before the proposer of this one continues."""

    async def propose(self, data: bytes) -> int:
        index = await super().propose(data)
        await asyncio.sleep(0)
        return index


@pytest.mark.parametrize("iterations", range(20))
async def test_an_agent_learns_of_a_manager_that_is_stored_while_it_registers(
    world: AgentsWorld, iterations: int
) -> None:
    """The change is in the welcome or in an update, in whichever loop iteration it happens."""
    world.store = Store(LoopClock())
    world.store.become_leader(LateProposer(world.store))
    async with world.running():
        await world.machines[0].stop()
        status = ManagerStatus(addr="192.0.2.9:2377")
        other = Node(id="other", spec=node(world).spec, role=Role.MANAGER, manager_status=status)
        peer = Peer(world, "node-1")
        await peer.say(HELLO)
        for _ in range(iterations):
            await asyncio.sleep(0)
        await world.store.update(lambda tx: tx.put(other))
        told = await peer.hear_of(Welcome)
        if not told.managers:
            told = await peer.hear_of(SessionUpdate)
        assert [manager.address for manager in told.managers] == [status.addr]
        world.machines[0].start()


def node(world: AgentsWorld) -> Node:
    found = world.store.view().get(Node, "node-1")
    assert found is not None
    return found


async def test_the_options_of_a_log_request_reach_the_engine(world: AgentsWorld) -> None:
    """The log of a container that no longer exists is empty."""
    async with world.running():
        machine = world.machines[0]
        id = await world.create(machine, "web")
        await world.until_state(id, S.RUNNING)
        machine.engine.lines[id] = [b"%d\n" % number for number in range(9)]
        asked: list[LogRequest] = []
        logs = machine.engine.logs

        def note(task_id: str, request: LogRequest):  # type: ignore[no-untyped-def]
            asked.append(request)
            return logs(task_id, request)

        machine.engine.logs = note  # type: ignore[method-assign]
        wanted = {"tail": 4, "since_ns": 5, "until_ns": 7, "stderr": False}
        found = [line.data async for line in world.dispatcher.logs(service_id="web", **wanted)]  # type: ignore[arg-type]
        # the fake engine supports only `since_ns`
        assert found == [b"%d\n" % number for number in (5, 6, 7, 8)]
        (request,) = asked
        assert {name: getattr(request, name) for name in wanted} == wanted
        assert (request.follow, request.stdout) == (False, True)
        await world.want(id, S.REMOVE)
        await world.until(lambda: machine.engine.container_state(id) is None)
        assert [line async for line in world.dispatcher.logs(task_id=id)] == []


@pytest.mark.release_check
async def test_an_agent_returns_after_a_day_of_connections_that_timed_out(
    world: AgentsWorld,
) -> None:
    async with world.running():
        (machine,) = world.machines
        machine.silence(True)
        await world.end_term()
        await asyncio.sleep(24 * 3600)
        world.lead()
        machine.silence(False)
        await world.until_state(await world.create(machine), S.RUNNING)
