"""Tests placement and updates on nodes with little memory, through deaths of nodes and leaders."""

import random

import pytest
from msgspec.structs import replace

from common.model.mounts import Mount
from common.model.service import ServiceSize
from common.model.task import ContainerSpec, Placement, TaskState
from common.reason_codes import Cause, Reason
from manager.api.rebalance import RebalanceApi
from manager.diagnosis.placement_advice import explain_unscheduled
from manager.diagnosis.placement_analyzer import PlacementAnalyzer
from manager.orchestrator.tight_updates import STOPPED_FIRST, STOPS_FIRST
from manager.verdicts import progress
from tests.support.fakes.fake_agents import image_of
from tests.support.simulation.small_nodes import MIB, START_FIRST, SmallNodes


def images(cluster: SmallNodes, name: str) -> list[str]:
    return sorted(map(image_of, cluster.serving(name)))


async def watch(cluster: SmallNodes, name: str, seconds: int) -> int:
    """Let time pass, and return the fewest tasks that have served meanwhile."""
    counts = []
    for _ in range(seconds):
        await cluster.wait(1)
        counts.append(len(cluster.serving(name)))
    return min(counts)


async def spike(cluster: SmallNodes, name: str, mib: int, seconds: int) -> None:
    cluster.extra[name] = mib
    await cluster.wait(seconds)
    del cluster.extra[name]


async def test_large_and_small_services_in_turn_do_not_overfill_one_node() -> None:
    async with SmallNodes(a=640, b=640, c=640) as cluster:
        for number in range(9):
            await cluster.create(f"s{number}", "app:10" if number % 3 else "app:260")
            await cluster.wait(8)
        assert len({cluster.serving(f"s{number}")[0].node_id for number in (0, 3, 6)}) == 3
        assert not cluster.kills


@pytest.mark.parametrize("leader_dies", [False, True])
@pytest.mark.parametrize(("size", "small", "large"), [(400, 300, 500), (900, 700, 1500)])
async def test_after_a_nodes_death_a_task_goes_to_where_it_fits(
    leader_dies: bool, size: int, small: int, large: int
) -> None:
    async with SmallNodes(a=1000) as cluster:
        await cluster.create("web", f"app:{size}")
        await cluster.wait(15)
        await cluster.add_node("c", large)
        await cluster.create("other", "app:10", constraints=["node.id==c"])
        for name in "bd":
            await cluster.add_node(name, small)
        await cluster.power("a", on=False)
        if leader_dies:
            cluster.new_leader()
            for name in "bcd":
                cluster.report(name)
        await cluster.wait(20)
        assert [task.node_id for task in cluster.serving("web")] == ["c"]
        assert not cluster.kills


async def test_the_tasks_of_a_dead_node_do_not_all_go_to_the_emptiest_one() -> None:
    async with SmallNodes(a=1000) as cluster:
        for name in ("first", "second"):
            await cluster.create(name, "app:400")
        await cluster.wait(10)
        await cluster.add_node("b", 450)
        await cluster.add_node("c", 750)
        await cluster.power("a", on=False)
        await cluster.wait(20)
        assert cluster.serving("first")
        assert cluster.serving("second")
        assert not cluster.kills


async def test_a_task_that_fits_nowhere_gets_a_node_all_the_same() -> None:
    async with SmallNodes(a=640, b=640) as cluster:
        for name in ("first", "second"):
            await cluster.create(name, "app:400")
            await cluster.wait(10)
        await cluster.power(cluster.serving("second")[0].node_id, on=False)
        while not cluster.kills:
            await cluster.wait(1)
            assert not cluster.waiting("second")


async def test_a_large_first_start_does_not_delay_a_restart() -> None:
    async with SmallNodes(a=700) as cluster:
        await cluster.create("web", "app:55")
        await spike(cluster, "web", 545, 30)
        await cluster.create("other", "app:237")
        await cluster.wait(10)
        await cluster.crash(cluster.serving("web")[0])
        await cluster.wait(10)
        assert cluster.serving("web")


@pytest.mark.parametrize("calm_s", [0, 10])
async def test_a_spike_does_not_delay_a_failover(calm_s: int) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:70")
        await cluster.add_node("b", 459)
        await spike(cluster, "web", 450, 6)
        await cluster.wait(calm_s)
        await cluster.power("a", on=False)
        await cluster.wait(5)
        assert cluster.serving("web")


@pytest.mark.parametrize(("disks", "chosen"), [((0,), "n0"), ((0, 900), "n1"), ((100, 0), "n0")])
async def test_a_full_disk_is_the_last_choice(disks: tuple[int, ...], chosen: str) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:70")
        await cluster.wait(5)
        for number, free in enumerate(disks):
            await cluster.add_node(f"n{number}", 640)
            cluster.disk[f"n{number}"] = free
        await cluster.wait(1)
        await cluster.power("a", on=False)
        await cluster.wait(5)
        assert [task.node_id for task in cluster.serving("web")] == [chosen]


async def test_a_full_disk_comes_before_too_little_memory() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:400")
        await cluster.wait(10)
        await cluster.add_node("b", 300)
        await cluster.add_node("c", 640)
        cluster.disk["c"] = 0
        await cluster.wait(1)
        await cluster.power("a", on=False)
        await cluster.wait(10)
        assert cluster.serving("web")
        assert not cluster.kills


async def test_a_full_node_gets_new_services_and_replicas() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:640")
        await cluster.wait(10)
        cluster.disk["a"] = 0
        await cluster.wait(1)
        await cluster.scale("web", 2)
        await cluster.create("new", "app:10")
        await cluster.create("agent", "app:10", global_=True)
        await cluster.wait(0)
        assert not [task for name in ("web", "new", "agent") for task in cluster.waiting(name)]


async def test_replicas_that_have_not_grown_yet_count_with_the_size_of_the_others() -> None:
    async with SmallNodes(a=300) as cluster:
        await cluster.create("web", "app:260")
        await cluster.wait(10)
        await cluster.add_node("b", 300)
        await cluster.add_node("c", 1100)
        await cluster.scale("web", 6)
        await cluster.wait(10)
        assert len(cluster.serving("web")) == 6
        assert not cluster.kills


@pytest.mark.parametrize("rate", [1, 5, 20, 300])
async def test_a_leak_that_was_killed_does_not_keep_its_service_from_running(rate: int) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", f"leak:{rate}")
        while len(cluster.kills) < 2:
            await cluster.wait(1)
            assert not cluster.waiting("web")


async def test_a_reservation_waits_for_other_reservations_and_not_for_their_use() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("large", "app:600")
        await cluster.wait(10)
        await cluster.create("web", "app:10", replicas=2, memory=500 * MIB)
        await cluster.wait(5)
        assert len(cluster.serving("web")) == 1
        assert cluster.waiting("web")[0].status.reason is Reason.NO_ROOM


async def test_what_0_6_0_has_stored_makes_no_task_wait_and_goes_with_its_service() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.power("a", on=False)
        await cluster.create("web", "app:55")
        await cluster.wait(1)
        [task] = cluster.waiting("web")
        status = task.status.with_cause(Cause(Reason.NODES_FULL, "insufficient memory on 1 node"))
        size = ServiceSize(id=task.service_id, peak=900 * MIB, start_peak=900 * MIB)
        await cluster.store.update(lambda tx: [tx.put(size), tx.put(replace(task, status=status))])
        await cluster.power("a", on=True)
        cluster.new_leader()
        await cluster.wait(5)
        assert [one.id for one in cluster.serving("web")] == [task.id]
        await cluster.services.remove("web")
        await cluster.wait(5)
        assert not cluster.store.view().find(ServiceSize)


@pytest.mark.parametrize("spiking", ["web", "other"])
@pytest.mark.parametrize("release_at", [1, 5, 6, 16])
async def test_a_spike_does_not_stop_the_old_task_first(spiking: str, release_at: int) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:130", update=START_FIRST)
        await cluster.create("other", "app:50")
        await cluster.wait(10)
        for second in range(40):
            cluster.extra[spiking] = 380 if second < 6 else 0
            if second == release_at:
                await cluster.release("web", "app:131")
            assert await watch(cluster, "web", 1) >= 1
        assert images(cluster, "web") == ["app:131"]
        assert not cluster.kills


@pytest.mark.parametrize(
    ("memory", "swap", "disk"), [(801, 0, 4000), (640, 200, 4000), (900, 0, 0)]
)
async def test_a_release_starts_first_if_two_copies_just_fit(
    memory: int, swap: int, disk: int
) -> None:
    async with SmallNodes(a=memory) as cluster:
        cluster.swap = swap
        cluster.disk["a"] = disk
        await cluster.create("web", "app:400", update=START_FIRST)
        await cluster.wait(10)
        await cluster.release("web", "app:401")
        assert await watch(cluster, "web", 8) == 1
        assert images(cluster, "web") == ["app:401"]


async def test_services_of_one_release_take_turns_with_the_room_for_a_second_copy() -> None:
    async with SmallNodes(a=640) as cluster:
        for name in ("web", "api"):
            await cluster.create(name, "app:200", update=START_FIRST)
        await cluster.wait(10)
        for name in ("web", "api"):
            await cluster.release(name, "heavy:199")
        for _ in range(30):
            assert await watch(cluster, "web", 1) >= 1
            assert cluster.serving("api")
        assert images(cluster, "web") == images(cluster, "api") == ["heavy:199"]
        assert not cluster.kills


@pytest.mark.parametrize("change", ["release", "scale"])
@pytest.mark.parametrize("state", [TaskState.PREPARING, TaskState.STARTING])
async def test_a_neighbor_that_has_not_grown_yet_stops_no_old_task(
    change: str, state: TaskState
) -> None:
    async with SmallNodes(a=800) as cluster:
        await cluster.create("slow", "app:250", update=START_FIRST)
        await cluster.create("web", "app:200", update=START_FIRST)
        await cluster.wait(20)
        cluster.stuck_in["slow"] = state
        await (
            cluster.scale("slow", 2) if change == "scale" else cluster.release("slow", "app:251")
        )
        await cluster.wait(3)
        await cluster.release("web", "app:201")
        assert await watch(cluster, "web", 30) == 1
        if state is TaskState.PREPARING:
            assert images(cluster, "web") == ["app:201"]


async def test_why_calls_the_wait_for_a_second_copy_no_error() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:400", update=START_FIRST)
        await cluster.wait(10)
        await cluster.release("web", "app:401")
        await cluster.wait(5)
        survey = PlacementAnalyzer(cluster.store.view(), cluster.reports.by_node)
        advice = explain_unscheduled(survey, cluster.service("web"), cluster.waiting("web"))
        assert (advice.reasons, advice.passes) == ((STOPS_FIRST,), True)


async def test_a_small_release_stops_first_if_two_reservations_do_not_fit() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:50", update=START_FIRST, memory=600 * MIB)
        await cluster.wait(10)
        await cluster.release("web", "app:51")
        await cluster.wait(30)
        assert images(cluster, "web") == ["app:51"]


async def test_a_release_does_not_wait_if_stopping_the_old_task_would_not_help() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:400", update=START_FIRST)
        await cluster.wait(10)
        await cluster.add_node("b", 200)
        await cluster.release("web", "app:100", placement=Placement(constraints=("node.id==b",)))
        assert await watch(cluster, "web", 8) == 1
        assert images(cluster, "web") == ["app:100"]


async def test_a_global_service_without_room_for_two_copies_stops_first() -> None:
    async with SmallNodes(a=640, b=900) as cluster:
        await cluster.create("web", "app:400", global_=True, update=START_FIRST)
        await cluster.wait(10)
        await cluster.release("web", "app:401")
        await cluster.wait(40)
        assert images(cluster, "web") == ["app:401"] * 2
        assert [task.node_id for task in cluster.serving("web") if task.stops_first] == ["a"]
        assert not cluster.kills


@pytest.mark.parametrize(("memory", "moves"), [(200, 0), (300, 1)])
async def test_rebalancing_moves_a_task_only_to_where_it_fits(memory: int, moves: int) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:260", replicas=2, update=START_FIRST)
        await cluster.wait(10)
        await cluster.add_node("b", memory)
        planned = await RebalanceApi(cluster.store, cluster.reports).rebalance_service("web")
        assert await watch(cluster, "web", 20) == 2
        assert len(planned) == sum(task.node_id == "b" for task in cluster.serving("web")) == moves


async def test_an_app_stops_first_at_its_volume_rather_than_start_without_it() -> None:
    async with SmallNodes(a=640) as cluster:
        mounts = (Mount(type="volume", source="uploads", target="/uploads"),)
        container = ContainerSpec(image="app:400", mounts=mounts)
        await cluster.create("web", "", container_spec=container, update=START_FIRST)
        await cluster.wait(10)
        await cluster.add_node("b", 640)
        await cluster.release("web", "app:401")
        await cluster.wait(30)
        assert [(image_of(t), t.node_id) for t in cluster.serving("web")] == [("app:401", "a")]
        assert not cluster.kills


async def test_a_release_without_room_goes_to_another_node() -> None:
    async with SmallNodes(a=640, b=640) as cluster:
        await cluster.create("web", "app:400", update=START_FIRST)
        await cluster.wait(10)
        await cluster.release("web", "app:401")
        assert await watch(cluster, "web", 20) == 1
        assert images(cluster, "web") == ["app:401"]
        assert not cluster.kills


@pytest.mark.parametrize("reserved", [0, 400, 500])
async def test_without_any_room_the_old_task_stops_first_as_planned(reserved: int) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:400", update=START_FIRST, memory=reserved * MIB)
        await cluster.wait(10)
        [step] = (await cluster.plan("web", "app:401")).steps
        assert (step.action, step.reason) == ("replace", STOPS_FIRST)
        since = cluster.loops.now
        await cluster.release("web", "app:401")
        await cluster.wait(30)
        assert images(cluster, "web") == ["app:401"]
        assert not cluster.kills
        view = cluster.store.view()
        verdict = progress.evaluate_service(view, cluster.service("web"), None, since)
        assert verdict.is_ready
        assert STOPS_FIRST in verdict.text


@pytest.mark.parametrize("new_leader_after", range(0, 16, 2))
@pytest.mark.parametrize(("history", "replicas"), [(5, 1), (1, 1), (5, 2)])
async def test_a_release_that_has_grown_and_fits_only_alone_stops_the_old_task_first(
    new_leader_after: int, history: int, replicas: int
) -> None:
    async with SmallNodes(**{f"n{number}": 640 for number in range(replicas)}) as cluster:
        await cluster.limit_history(history)
        await cluster.create("web", "app:200", replicas=replicas, update=START_FIRST)
        await cluster.wait(10)
        since = cluster.loops.now
        await cluster.release("web", "heavy:500")
        await cluster.wait(new_leader_after)
        cluster.new_leader()
        assert await watch(cluster, "web", 60) >= replicas - 1
        assert images(cluster, "web") == ["heavy:500"] * replicas
        assert set(map(image_of, cluster.kills)) == {"heavy:500"}
        assert len(cluster.kills) <= replicas
        view = cluster.store.view()
        verdict = progress.evaluate_service(view, cluster.service("web"), None, since)
        assert verdict.is_ready
        assert STOPS_FIRST in verdict.text


async def test_a_release_that_has_grown_goes_to_a_node_with_room() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:200", update=START_FIRST)
        await cluster.wait(10)
        await cluster.release("web", "heavy:500")
        await cluster.wait(2)
        await cluster.add_node("b", 640)
        assert await watch(cluster, "web", 40) == 1
        assert [(image_of(t), t.node_id) for t in cluster.serving("web")] == [("heavy:500", "b")]
        assert len(cluster.kills) == 1


@pytest.mark.parametrize("history", [1, 5])
async def test_the_old_release_comes_back_if_the_new_one_does_not_fit_alone(history: int) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.limit_history(history)
        await cluster.create("web", "app:200", update=START_FIRST)
        await cluster.wait(10)
        await cluster.release("web", "heavy:900")
        await cluster.wait(60)
        assert images(cluster, "web") == ["app:200"]
        assert list(map(image_of, cluster.kills)) == ["heavy:900"] * 2
        assert cluster.service("web").update_status.state == "rollback_completed"


async def test_a_small_old_task_is_not_stopped_for_a_release_that_takes_all_memory() -> None:
    async with SmallNodes(a=2000) as cluster:
        await cluster.create("web", "app:20", update=START_FIRST)
        await cluster.wait(130)
        await cluster.release("web", "heavy:3000")
        assert await watch(cluster, "web", 90) == 1
        assert images(cluster, "web") == ["app:20"]
        assert cluster.service("web").update_status.state == "paused"


async def test_replicas_start_first_in_turn_if_there_is_room_for_one_more() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:200", replicas=2, update=START_FIRST)
        await cluster.wait(10)
        await cluster.release("web", "app:199")
        assert await watch(cluster, "web", 40) == 2
        assert images(cluster, "web") == ["app:199"] * 2


async def test_peaks_at_different_times_do_not_add_up() -> None:
    async with SmallNodes(a=2000) as cluster:
        await cluster.create("web", "app:100", update=START_FIRST)
        for number in range(3):
            await cluster.create(f"worker{number}", "bursts:800")
            await cluster.wait(10)
        await cluster.wait(160)
        await cluster.release("web", "app:101")
        assert await watch(cluster, "web", 15) == 1
        await cluster.scale("web", 2)
        await cluster.wait(10)
        assert images(cluster, "web") == ["app:101"] * 2


async def test_a_large_service_with_rare_peaks_is_updated_without_a_gap() -> None:
    async with SmallNodes(a=2600) as cluster:
        await cluster.create("web", "bursts:800", update=START_FIRST)
        for replicas in range(2, 5):
            await cluster.wait(10)
            await cluster.scale("web", replicas)
        await cluster.wait(170)
        await cluster.release("web", "bursts:799")
        assert await watch(cluster, "web", 60) == 4
        assert images(cluster, "web") == ["bursts:799"] * 4


@pytest.mark.parametrize("new_leader_after", range(10))
async def test_the_old_release_comes_back_if_the_new_one_fails(new_leader_after: int) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:400", update=START_FIRST)
        await cluster.wait(10)
        for _ in range(2):
            await cluster.release("web", "broken:400")
            await cluster.wait(new_leader_after)
            cluster.new_leader()
            await cluster.wait(30)
            assert images(cluster, "web") == ["app:400"]
            service = cluster.service("web")
            verdict = progress.evaluate_rollback(cluster.store.view(), service, service.created_at)
            assert STOPPED_FIRST in verdict.reason
        assert not cluster.kills


@pytest.mark.parametrize("new_leader_after", [2, 20, 36])
async def test_the_old_release_comes_back_if_the_new_one_answers_500(new_leader_after: int) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:400", update=START_FIRST)
        await cluster.wait(10)
        await cluster.release("web", "errors:400")
        await cluster.wait(new_leader_after)
        cluster.new_leader()
        await cluster.wait(60 - new_leader_after)
        assert images(cluster, "web") == ["app:400"]
        service = cluster.service("web")
        verdict = progress.evaluate_rollback(cluster.store.view(), service, service.created_at)
        assert "answers 500" in verdict.reason
        assert STOPPED_FIRST in verdict.reason
        assert not cluster.kills
        # With the mark, an old release whose route has always answered 500 would be held back, too.
        assert not cluster.serving("web")[0].stops_first


@pytest.mark.parametrize("seed", [*range(12), 43, 95])
async def test_random_releases_kill_no_task_and_stop_one_replica_at_most(seed: int) -> None:
    rng = random.Random(seed)
    replicas = rng.randint(1, 3)
    size = rng.choice([150, 200, 300])
    memory = {f"n{number}": rng.randint(320, 640) for number in range(replicas)}
    update = replace(START_FIRST, parallelism=rng.choice([0, 1, 2]))
    async with SmallNodes(**memory) as cluster:
        await cluster.create("web", f"app:{size}", replicas=replicas, update=update)
        await cluster.wait(15)
        for number in range(1, 5):
            image = f"{rng.choice(['app', 'broken'])}:{size - number}"
            await cluster.release("web", image)
            for _ in range(rng.randint(1, 3)):
                assert await watch(cluster, "web", rng.randint(1, 8)) >= replicas - 1
                cluster.new_leader()
            assert await watch(cluster, "web", 60) >= replicas - 1
            served = images(cluster, "web")
            assert len(served) == replicas
            assert image.startswith("broken") or set(served) == {image}
        assert not cluster.kills


@pytest.mark.parametrize("seed", range(5))
async def test_nodes_with_room_get_the_same_tasks_as_without_reports(seed: int) -> None:
    placements = []
    for is_guarded in (True, False):
        rng = random.Random(seed)
        async with SmallNodes(a=20_000, b=16_000, c=24_000) as cluster:
            cluster.is_guarded = is_guarded
            for number in range(5):
                await cluster.create(f"s{number}", f"app:{rng.randint(1, 300)}")
                await cluster.wait(rng.randint(1, 8))
                await cluster.scale(f"s{number}", rng.randint(1, 5))
                await cluster.release(f"s{rng.randint(0, number)}", f"app:{rng.randint(1, 300)}")
            await cluster.wait(40)
            tasks = (task for number in range(5) for task in cluster.tasks(f"s{number}"))
            placements.append(sorted((task.name, task.node_id) for task in tasks))
    assert placements[0] == placements[1]
