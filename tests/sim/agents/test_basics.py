"""Tests single steps between a dispatcher and its agents, in virtual time."""

import asyncio
import contextlib
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from common.errors import Invalid, PortTaken
from common.model.cluster import Cluster
from common.model.node import Node, NodeDescription, NodeState
from common.model.task import Task, TaskState
from manager.dispatcher.assignments import batch_pacing
from manager.store.store import Tx
from tests.support.simulation.agents_world import AgentsWorld

S = TaskState


@pytest.fixture
def world(tmp_path: Path) -> AgentsWorld:
    return AgentsWorld(tmp_path, seed=1, nodes=3)


async def test_a_task_runs_and_its_endpoint_reaches_every_node_of_its_network(
    world: AgentsWorld,
) -> None:
    """When a task runs, all nodes on its network get its address.

    The manager sends an agent all its tasks first, and then only changes. The agent reports each
    state in order.
    """
    async with world.running():
        first, second = world.machines[:2]
        a, b = await world.create(first), await world.create(second)
        task = await world.until_state(a, S.RUNNING, 5)
        assert task.status.node_address.startswith("10.192.4.")
        assert task.status.container_status is not None
        assert task.status.container_status.pid
        await world.until_state(b, S.RUNNING, 5)
        await world.until(lambda: first.networks.active(b) and second.networks.active(a), 5)
        # this node has no container on that network
        assert not world.machines[2].networks.active(a)


async def test_an_agent_reports_each_task_state_once_and_in_order(world: AgentsWorld) -> None:
    seen: list[TaskState] = []
    async with world.running():
        with world.store.watch() as watcher:
            id = await world.create(world.machines[0])
            await world.until_state(id, S.RUNNING)
            world.machines[0].engine.exit(id, 0)
            await world.until_state(id, S.COMPLETE)
            seen = [
                e.object.status.state for e in watcher.take_events() if isinstance(e.object, Task)
            ]
    assert seen == sorted(seen)
    assert len(seen) == len(set(seen))  # each status was stored only once


@pytest.mark.parametrize(
    ("code", "oom", "state", "text"),
    [
        pytest.param(0, False, S.COMPLETE, "", id="exit 0"),
        pytest.param(3, False, S.FAILED, "non-zero exit (3)", id="exit 3"),
        pytest.param(137, True, S.FAILED, "memory", id="out of memory"),
    ],
)
async def test_an_ended_task_is_complete_or_failed(
    world: AgentsWorld, code: int, oom: bool, state: TaskState, text: str
) -> None:
    """A task is COMPLETE with exit code 0, and otherwise FAILED."""
    async with world.running():
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)
        world.machines[0].engine.exit(id, code, oom=oom)
        task = await world.until_state(id, state)
        assert text in task.status.err
        assert task.status.container_status is not None
        assert task.status.container_status.exit_code == code


async def test_a_container_that_a_user_restarts_after_its_task_is_stopped(
    world: AgentsWorld,
) -> None:
    """The task is already replaced.

    `docker restart` stops the container first, and this ends its task.
    """
    async with world.running():
        engine = world.machines[0].engine
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)
        engine.exit(id, 143)
        await world.until_state(id, S.FAILED)
        engine.change(id, state="running", pid=9)
        await world.until(lambda: engine.stopped == [id])


async def test_a_task_whose_image_cannot_be_pulled_is_rejected(world: AgentsWorld) -> None:
    async with world.running():
        world.machines[0].engine.pull_error = Invalid("No such image: web:1")
        id = await world.create(world.machines[0])
        task = await world.until_state(id, S.REJECTED)
        assert task.status.err == "No such image: web:1"


async def test_a_task_whose_port_is_taken_is_rejected_with_the_reason(world: AgentsWorld) -> None:
    async with world.running():
        world.machines[0].engine.start_error = PortTaken("0.0.0.0:80: address already in use")
        id = await world.create(world.machines[0])
        task = await world.until_state(id, S.REJECTED)
        assert task.status.err == "0.0.0.0:80: address already in use"


async def test_a_pull_is_repeated_after_a_temporary_error(world: AgentsWorld) -> None:
    """The state of the task stays the same in the meantime."""
    async with world.running():
        world.machines[0].engine.pull_failures = 2
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)


async def test_a_task_is_running_when_healthy_and_fails_when_unhealthy(world: AgentsWorld) -> None:
    async with world.running():
        engine = world.machines[0].engine
        engine.health = "starting"
        id = await world.create(world.machines[0])
        await world.until_state(id, S.STARTING)
        await asyncio.sleep(5)
        assert world.state(id) is S.STARTING
        engine.change(id, health="healthy")
        await world.until_state(id, S.RUNNING)
        engine.change(id, health="unhealthy")
        task = await world.until_state(id, S.FAILED)
        assert "unhealthy" in task.status.err
        assert engine.stopped == [id]


async def test_a_delayed_task_is_created_but_starts_only_on_request(world: AgentsWorld) -> None:
    async with world.running():
        id = await world.create(world.machines[0], desired=S.READY)
        await world.until_state(id, S.READY)
        await asyncio.sleep(3)
        assert world.machines[0].engine.started == []
        await world.want(id, S.RUNNING)
        await world.until_state(id, S.RUNNING)


async def test_a_task_stops_after_all_nodes_have_removed_its_endpoint(world: AgentsWorld) -> None:
    async with world.running():
        first, second = world.machines[:2]
        a, b = await world.create(first), await world.create(second)
        await world.until(lambda: first.networks.active(b) and second.networks.active(a))
        # seconds for a change of the node's network; slow, but within the time limit
        second.networks.step_s = 9.0
        known: list[bool] = []
        first.engine.on_stop = lambda id: known.append(second.networks.active(id))
        begin = asyncio.get_running_loop().time()
        await world.want(a, S.SHUTDOWN)
        await world.until_state(a, S.SHUTDOWN)
        assert known == [False]
        # 0.2 seconds, so that open requests can finish
        assert asyncio.get_running_loop().time() - begin >= 0.2


async def test_the_leader_does_not_wait_for_a_node_that_drains_itself(world: AgentsWorld) -> None:
    world.machines[0].engine.drains = True
    async with world.running():
        first, second = world.machines[:2]
        a, b = await world.create(first, "a"), await world.create(second, "b")
        await world.until(lambda: first.networks.active(b) and second.networks.active(a))
        second.networks.error = Invalid("the kernel refuses")
        begin = asyncio.get_running_loop().time()
        await world.want(a, S.SHUTDOWN)
        await world.until_state(a, S.SHUTDOWN)
        assert 10 <= asyncio.get_running_loop().time() - begin < 10.2  # the confirmation's limit


async def test_a_node_that_does_not_answer_delays_a_stop_until_it_is_down(
    world: AgentsWorld,
) -> None:
    async with world.running():
        first, second = world.machines[:2]
        a, b = await world.create(first, "a"), await world.create(second, "b")
        await world.until(lambda: first.networks.active(b) and second.networks.active(a))
        second.silence(True)
        begin = asyncio.get_running_loop().time()
        await world.want(a, S.SHUTDOWN)
        await world.until_state(a, S.SHUTDOWN)
        assert 2.2 <= asyncio.get_running_loop().time() - begin < 3.5


async def test_a_node_that_never_confirms_delays_a_stop_until_the_time_limit(
    world: AgentsWorld,
) -> None:
    async with world.running():
        first, second = world.machines[:2]
        a, b = await world.create(first, "a"), await world.create(second, "b")
        await world.until(lambda: first.networks.active(b) and second.networks.active(a))
        second.networks.error = Invalid("the kernel refuses")
        begin = asyncio.get_running_loop().time()
        await world.want(a, S.SHUTDOWN)
        await asyncio.sleep(5)
        service_ids = {world.store.view().get(Task, a).service_id}
        assert world.dispatcher.stops.has_old_tasks_in_rotation(service_ids)
        await world.until_state(a, S.SHUTDOWN)
        assert 10.2 <= asyncio.get_running_loop().time() - begin < 10.5
        assert not world.dispatcher.stops.has_old_tasks_in_rotation(service_ids)
        assert world.dispatcher.stops.unanswered == 1


async def test_tasks_of_a_lost_node_get_no_new_requests(
    world: AgentsWorld,
) -> None:
    """Other nodes need at most 100 ms after the leader's decision to change their kernels."""
    async with world.running():
        dead, other = world.machines[:2]
        id, far = await world.create(dead), await world.create(other)
        await world.until(lambda: other.networks.active(id))
        dead.silence(True)
        await world.until(lambda: world.node_state(0) is NodeState.DOWN)
        assert other.networks.active(id)
        await world.until(lambda: not other.networks.active(id), 0.1)
        assert other.networks.active(far)


def pause_after_each_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"FEW_NODES": 0, "MANY_NODES": 1, "SHARE": 1e-9, "LONGEST_S": 30}.items():
        monkeypatch.setattr(batch_pacing, name, value)


async def test_the_loss_of_a_node_does_not_wait_for_the_next_batch(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world.running():
        dead, other = world.machines[:2]
        id, _ = await world.create(dead), await world.create(other)
        await world.until(lambda: other.networks.active(id))
        pause_after_each_batch(monkeypatch)
        await world.create(other)
        await asyncio.sleep(1)  # that batch is applied, and the pause has begun
        dead.silence(True)
        await world.until(lambda: world.node_state(0) is NodeState.DOWN)
        await world.until(lambda: not other.networks.active(id), 0.1)


async def test_a_stopped_task_keeps_its_container_until_its_removal(world: AgentsWorld) -> None:
    """The desired state of a removed task is REMOVE."""
    async with world.running():
        engine = world.machines[0].engine
        a, b = await world.create(world.machines[0]), await world.create(world.machines[0])
        await world.until_state(a, S.RUNNING)
        await world.until_state(b, S.RUNNING)
        await world.want(a, S.SHUTDOWN)
        await world.want(b, S.REMOVE)
        await world.until_state(a, S.SHUTDOWN)
        await world.until_state(b, S.SHUTDOWN)
        await world.until(lambda: engine.container_state(b) is None)
        await asyncio.sleep(5)
        assert engine.container_state(a) is not None
        await world.delete(a)
        await world.until(lambda: engine.container_state(a) is None)


async def test_a_task_that_is_deleted_while_it_runs_is_stopped_and_removed(
    world: AgentsWorld,
) -> None:
    async with world.running():
        engine = world.machines[0].engine
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)
        await world.delete(id)
        await world.until(lambda: engine.container_state(id) is None)
        assert engine.stopped == [id]


async def test_a_wrong_endpoint_table_is_noticed_and_repaired(world: AgentsWorld) -> None:
    async with world.running():
        machine = world.machines[0]
        a = await world.create(machine)
        await world.until(lambda: machine.networks.active(a))
        machine.networks.items.popitem()
        await world.until(lambda: machine.networks.active(a) and len(machine.networks.items) == 5)


async def test_an_endpoint_table_that_the_kernel_refuses_is_applied_again(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        machine.networks.error = Invalid("the kernel refuses")
        id = await world.create(machine)
        await asyncio.sleep(10)
        assert world.state(id) is S.ASSIGNED  # no task starts without its network
        machine.networks.error = None
        await world.until_state(id, S.RUNNING)


async def test_a_changed_description_of_a_node_reaches_the_managers(world: AgentsWorld) -> None:
    """The agent opens a new session for this."""
    async with world.running():
        machine = world.machines[0]
        machine.description = NodeDescription(hostname="renamed")

        def told() -> bool:
            node = world.store.view().get(Node, machine.id)
            return node is not None and node.description.hostname == "renamed"

        await world.until(told, 30)


async def test_new_and_removed_networks_of_a_node_are_reported_at_once(
    world: AgentsWorld,
) -> None:
    """Otherwise, an overlay could get the same subnet."""
    async with world.running():
        machine = world.machines[0]
        for networks in (("10.5.0.0/24",), ()):
            await asyncio.sleep(2)
            machine.description = NodeDescription(hostname="m", networks=networks)
            machine.networks.news.set()

            def told(networks: tuple[str, ...] = networks) -> bool:
                node = world.store.view().get(Node, machine.id)
                return node is not None and node.description.networks == networks

            await world.until(told, 1)


async def test_a_new_heartbeat_period_reaches_running_agents(world: AgentsWorld) -> None:
    async with world.running():
        await asyncio.sleep(2)

        def slower(tx) -> None:  # type: ignore[no-untyped-def]
            (cluster,) = tx.find(Cluster)
            config = replace(cluster.spec.dispatcher, heartbeat_period=5_000_000_000)
            tx.put(replace(cluster, spec=replace(cluster.spec, dispatcher=config)))

        await world.store.update(slower)
        await asyncio.sleep(40)
        assert [world.node_state(n) for n in range(3)] == [NodeState.READY] * 3
        told = world.machines[0].roles[-1]
        assert msgspec.structs.asdict(told)["heartbeat_s"] == 5


async def test_thirty_tasks_start_quickly_and_with_few_messages(world: AgentsWorld) -> None:
    """If many tasks change at once, the changes are sent in a few messages."""
    async with world.running():
        await asyncio.sleep(1)
        applied = [machine.networks.applied for machine in world.machines]
        begin = asyncio.get_running_loop().time()
        ids = [await world.create(world.machines[n % 3]) for n in range(30)]
        await world.until(lambda: all(world.state(id) is S.RUNNING for id in ids))
        assert asyncio.get_running_loop().time() - begin < 1.5
        messages = [m.networks.applied - n for m, n in zip(world.machines, applied, strict=True)]
        assert max(messages) < 60


async def test_logs_of_a_service_come_from_all_nodes_each_line_once(world: AgentsWorld) -> None:
    """A service's log ends when all nodes have sent their lines. An unknown task has no log."""
    async with world.running():
        ids = [await world.create(machine, "web") for machine in world.machines]
        for number, (id, machine) in enumerate(zip(ids, world.machines, strict=True)):
            await world.until_state(id, S.RUNNING)
            machine.engine.lines[id] = [b"%d.%d\n" % (number, line) for line in range(700)]
        lines = [line.data async for line in world.dispatcher.logs(service_id="web")]
        assert sorted(lines) == sorted(b"%d.%d\n" % (n, i) for n in range(3) for i in range(700))
        one = [line.data async for line in world.dispatcher.logs(task_id=ids[1])]
        assert one == [b"1.%d\n" % i for i in range(700)]
        assert [line async for line in world.dispatcher.logs(task_id="nobody's")] == []


async def test_followed_logs_have_a_task_that_waits_for_the_next_batch(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world.running():
        machine = world.machines[0]
        await world.until_state(await world.create(machine), S.RUNNING)
        pause_after_each_batch(monkeypatch)
        await world.create(machine)
        await asyncio.sleep(1)  # the pause has begun
        id = await world.create(machine, "late")
        machine.engine.lines[id] = [b"first\n"]
        await asyncio.sleep(1)
        lines = world.dispatcher.logs(service_id="late", follow=True)
        async with contextlib.aclosing(lines), asyncio.timeout(60):
            assert (await anext(lines)).data == b"first\n"


async def test_followed_logs_survive_a_broken_connection_and_have_new_tasks(
    world: AgentsWorld,
) -> None:
    async with world.running():
        first, second = world.machines[:2]
        a = await world.create(first, "web")
        await world.until_state(a, S.RUNNING)
        first.engine.lines[a] = [b"a\n" * 3000] * 50  # more bytes than the node may send at once
        found: list[bytes] = []

        async def follow() -> None:
            lines = world.dispatcher.logs(service_id="web", follow=True)
            async with contextlib.aclosing(lines) as open_lines:
                async for line in open_lines:
                    found.append(line.data)  # noqa: PERF401 - read while it grows

        following = asyncio.get_running_loop().create_task(follow())
        await world.until(lambda: len(found) == 50)
        first.engine.lines[a].append(b"late\n")
        first.cut()
        await world.until(lambda: found[-1] == b"late\n")
        b = await world.create(second, "web")
        second.engine.lines[b] = [b"b\n"]
        await world.until(lambda: found[-1] == b"b\n")
        assert len(found) == 52
        following.cancel()


async def test_the_volumes_of_an_image_are_reported_again_if_a_leader_has_dropped_them(
    world: AgentsWorld,
) -> None:
    def drop(tx: Tx) -> None:
        task = world.task(id)
        tx.put(replace(task, status=replace(task.status, image_volumes=())))

    async with world.running():
        machine = world.machines[0]
        id = await world.create(machine)
        await world.until_state(id, S.RUNNING, 5)
        # As after an upgrade of the node: the container has more than its last status says.
        machine.engine.set(
            id, replace(machine.engine.container_state(id), image_volumes=("/data",))
        )
        await world.until(lambda: world.task(id).status.image_volumes == ("/data",), 5)
        await world.end_term()
        await world.store.update(drop)
        world.lead()
        await world.until(lambda: world.task(id).status.image_volumes == ("/data",))
