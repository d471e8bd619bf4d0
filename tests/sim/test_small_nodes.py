"""Tests placement and updates on nodes with little memory, through deaths of nodes and leaders."""

import random

import pytest
from msgspec.structs import replace

from common.model.mounts import Mount
from common.model.service import ServiceSize
from common.model.task import ContainerSpec
from common.reason_codes import Reason
from manager.api.rebalance import RebalanceApi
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


async def release_unmeasured(cluster: SmallNodes, name: str, image: str) -> None:
    await cluster.release(name, image)
    while set(images(cluster, name)) != {image}:
        await cluster.wait(1)


async def test_large_and_small_services_in_turn_do_not_overfill_one_node() -> None:
    async with SmallNodes(a=640, b=640, c=640) as cluster:
        for number in range(9):
            await cluster.create(f"s{number}", "app:10" if number % 3 else "app:260")
            await cluster.wait(8)
        assert len({cluster.serving(f"s{number}")[0].node_id for number in (0, 3, 6)}) == 3
        assert not cluster.kills


@pytest.mark.parametrize("leader_dies", [False, True])
async def test_after_a_nodes_death_a_task_waits_until_there_is_room(leader_dies: bool) -> None:
    async with SmallNodes(a=640, b=640) as cluster:
        for name in ("first", "second"):
            await cluster.create(name, "app:400")
            await cluster.wait(130)
        await cluster.power(cluster.serving("second")[0].node_id, on=False)
        await cluster.wait(0)
        for _ in range(3):
            if leader_dies:
                cluster.new_leader()
            await cluster.wait(300)
        [task] = cluster.waiting("second")
        assert task.status.reason is Reason.NODES_FULL
        await cluster.services.remove("first")
        await cluster.wait(10)
        assert cluster.serving("second")
        assert not cluster.kills


@pytest.mark.parametrize(("swap", "running"), [(0, 0), (1000, 1)])
async def test_after_a_crash_a_task_returns_to_a_node_that_needs_its_swap(
    swap: int, running: int
) -> None:
    async with SmallNodes(a=640) as cluster:
        cluster.swap = swap
        await cluster.create("web", "app:400")
        await cluster.wait(130)
        await cluster.crash(cluster.serving("web")[0])
        cluster.memory["a"] = 200
        cluster.report("a")
        await cluster.wait(30)
        assert len(cluster.serving("web")) == running
        assert not cluster.kills


async def test_replicas_that_have_not_grown_yet_count_with_their_peak() -> None:
    async with SmallNodes(a=640, b=640) as cluster:
        await cluster.create("web", "app:260")
        await cluster.wait(10)
        await cluster.scale("web", 6)
        await cluster.wait(30)
        assert (len(cluster.serving("web")), len(cluster.waiting("web"))) == (4, 2)
        assert not cluster.kills


@pytest.mark.parametrize("rate", [1, 5, 20, 300])
async def test_a_leak_that_was_killed_does_not_keep_its_service_from_running(rate: int) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", f"leak:{rate}")
        while len(cluster.kills) < 2:
            await cluster.wait(1)
            assert not cluster.waiting("web")


async def test_the_peak_of_a_leak_on_a_dead_node_is_soon_forgotten() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "leak:1")
        await cluster.wait(600)
        await cluster.add_node("b", 300)
        await cluster.power("a", on=False)
        await cluster.wait(60)
        assert cluster.waiting("web")
        await cluster.wait(600)
        assert cluster.serving("web")


async def test_the_peak_of_an_older_release_makes_no_task_wait() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:500")
        await cluster.wait(130)
        await cluster.add_node("b", 300)
        await cluster.power("a", on=False)
        await cluster.wait(5)
        assert cluster.waiting("web")
        await cluster.release("web", "app:100")
        await cluster.wait(10)
        assert images(cluster, "web") == ["app:100"]


@pytest.mark.parametrize(("image", "in_the_end"), [("app:401", 1), ("app:100", 2)])
async def test_a_replica_beside_an_unmeasured_release_waits_until_it_is_measured(
    image: str, in_the_end: int
) -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:400")
        await cluster.wait(130)
        await release_unmeasured(cluster, "web", image)
        await cluster.scale("web", 2)
        await cluster.wait(140)
        assert len(cluster.serving("web")) == in_the_end
        assert not cluster.kills


async def test_the_successor_of_an_unmeasured_release_prefers_room_for_the_earlier_peak() -> None:
    async with SmallNodes(a=1000) as cluster:
        await cluster.create("web", "app:900")
        await cluster.wait(130)
        await release_unmeasured(cluster, "web", "app:901")
        for name, memory in (("b", 700), ("c", 1500), ("d", 700)):
            await cluster.add_node(name, memory)
        await cluster.power("a", on=False)
        await cluster.wait(140)
        assert cluster.serving("web")
        assert not cluster.kills


async def test_the_successor_of_an_unmeasured_release_waits_beside_another_replica() -> None:
    async with SmallNodes(a=640, b=640) as cluster:
        await cluster.create("web", "app:400")
        await cluster.wait(130)
        await cluster.scale("web", 2)
        await cluster.wait(130)
        await release_unmeasured(cluster, "web", "app:401")
        await cluster.power("a", on=False)
        await cluster.wait(140)
        assert len(cluster.waiting("web")) == 1
        assert not cluster.kills


async def test_a_database_waits_for_no_app_and_an_app_for_a_full_disk() -> None:
    async with SmallNodes(a=640) as cluster:
        cluster.disk["a"] = 0
        await cluster.wait(1)
        await cluster.create("db", "app:100", labels={"shoal.stateful": "on"})
        await cluster.create("web", "app:100")
        await cluster.wait(5)
        assert cluster.serving("db")
        assert "full disk on 1 node" in cluster.waiting("web")[0].status.err
        cluster.disk["a"] = 100
        await cluster.wait(8)
        assert cluster.serving("web")


async def test_a_reservation_needs_memory_that_the_node_can_give() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:10", memory=950 * MIB)
        await cluster.wait(5)
        assert cluster.waiting("web")[0].status.reason is Reason.NODES_FULL


async def test_a_steady_service_causes_no_writes_and_leaves_no_size_behind() -> None:
    async with SmallNodes(a=640) as cluster:
        await cluster.create("web", "app:300")
        await cluster.wait(130)
        [size] = cluster.store.view().find(ServiceSize)
        await cluster.wait(700)
        assert cluster.store.view().find(ServiceSize) == [size]
        await cluster.services.remove("web")
        await cluster.wait(5)
        assert not cluster.store.view().find(ServiceSize)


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


@pytest.mark.parametrize("seed", range(12))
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
