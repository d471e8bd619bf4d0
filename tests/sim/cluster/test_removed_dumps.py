"""Tests which volumes of a Redis without a named volume outlast the removals of its stack."""

import asyncio
import contextlib

import pytest

from manager.deployments import history
from tests.sim.cluster.steps import deploy, json_rows, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program

PLAIN = {"image": "redis:7", "deploy": {"placement": {"constraints": ["node.role==worker"]}}}
CRASHING = Program(exits_after_s=0.1, exit_code=1)
NOT_PLAIN = {
    "saves": PLAIN | {"command": "redis-server --appendonly yes"},
    "mount": PLAIN | {"volumes": ["/data"]},
    "label": PLAIN | {"deploy": PLAIN["deploy"] | {"labels": {"shoal.volumes": "home"}}},
    "own image": PLAIN | {"image": "team/redis:7"},
    "program": PLAIN | {"image": "wiki:1"},
}


@contextlib.asynccontextmanager
async def cluster_with_images():
    async with simulated_cluster(workers=1) as cluster:
        for image in ("redis:7", "team/redis:7", "wiki:1"):
            cluster.registry.push(image, Program(), volumes=("/data",))
        cluster.registry.push("redis:8", Program())
        yield cluster


async def up(cluster, service):
    """Deploy `service`, let it save, and return its volume."""
    await deploy(cluster, "s", {"cache": service})
    process = only_process(cluster, "s_cache")
    process.write("/data/dump.rdb", "5 jobs")
    await asyncio.sleep(2)
    return next((mount.name for mount in process.record.mounts), "")


async def up_and_down(cluster, service):
    volume = await up(cluster, service)
    await cluster.shoal("stack down s")
    return volume


async def volumes(cluster):
    return {row["Name"] for row in await json_rows(cluster, "volume ls --all-nodes")}


async def lose_worker(cluster):
    cluster["w1"].power_off()
    await asyncio.sleep(30)


async def test_only_the_last_dump_stays_with_the_stored_variables():
    service = PLAIN | {"environment": {"MODE": "${MODE:-new}"}}
    async with cluster_with_images() as cluster:
        last = await up(cluster, service)
        await cluster.shoal("stack env set s MODE=stored")
        await cluster.shoal("stack down s")
        for _ in range(2):
            before, last = last, await up(cluster, service)
            assert only_process(cluster, "s_cache").env["MODE"] == "stored"
            assert await volumes(cluster) == {before, last}
            said = await output_of(cluster, "stack down s")
            assert f"- remove volume {before} " in said
            assert f"these volumes stay: {last} (w1)." in said
            assert await volumes(cluster) == {last}


@pytest.mark.parametrize("kind", NOT_PLAIN)
async def test_any_other_volume_stays_even_if_a_plain_redis_follows(kind):
    async with cluster_with_images() as cluster:
        services = (NOT_PLAIN[kind], NOT_PLAIN[kind], PLAIN, PLAIN)
        first, second, _, last = [await up_and_down(cluster, service) for service in services]
        assert await volumes(cluster) == {first, second, last}
        await lose_worker(cluster)
        said = await output_of(cluster, "stack rm --volumes --force s", code=1)
        assert said.count("which is down, so nothing was removed") == len({first, second})
        assert f"the Redis dump in volume {last} stays on w1" in said


async def test_a_plain_redis_without_a_volume_does_not_claim_that_of_its_predecessor():
    async with cluster_with_images() as cluster:
        saved = await up(cluster, NOT_PLAIN["saves"])
        await cluster.shoal("service rm s_cache")
        await up_and_down(cluster, PLAIN | {"image": "redis:8"})
        last = await up_and_down(cluster, PLAIN)
        assert await volumes(cluster) == {saved, last}


async def test_a_redis_that_was_told_to_save_after_its_deployment_keeps_its_volume():
    async with cluster_with_images() as cluster:
        saved = await up(cluster, PLAIN)
        await cluster.shoal("service update s_cache --args", "redis-server --save 60 1")
        await cluster.shoal("stack down s")
        last = await up_and_down(cluster, PLAIN)
        assert await volumes(cluster) == {saved, last}


@pytest.mark.parametrize("image", ["mongo:7", "redis:7"])
async def test_what_a_service_has_saved_before_it_became_a_plain_redis_stays(image):
    async with cluster_with_images() as cluster:
        cluster.registry.push("mongo:7", Program(), volumes=("/data/db",))
        earlier = NOT_PLAIN["saves"] if image == "redis:7" else PLAIN | {"image": image}
        await deploy(cluster, "s", {"cache": earlier})
        process = only_process(cluster, "s_cache")
        [saved] = process.record.mounts
        process.write(f"{saved.destination}/orders", "500")
        await asyncio.sleep(10)
        await deploy(cluster, "s --accept-losses", {"cache": PLAIN})
        await cluster.shoal("stack down s")
        assert saved.name in await volumes(cluster)
        await up_and_down(cluster, PLAIN)
        assert saved.name in await volumes(cluster)


async def test_of_two_volumes_of_a_redis_neither_is_the_older_dump():
    async with cluster_with_images() as cluster:
        cluster.registry.push("redis:6", Program(), volumes=("/data", "/exports"))
        await up(cluster, PLAIN | {"image": "redis:6"})
        only_process(cluster, "s_cache").write("/exports/jobs", "5 jobs")
        await asyncio.sleep(10)
        await cluster.shoal("stack stop s")
        before = await volumes(cluster)
        await cluster.shoal("stack down s")
        assert (len(before), await volumes(cluster)) == (2, before)


@pytest.mark.parametrize(("image", "code"), [("redis:8", 0), ("redis:crashing", 1)])
async def test_a_redis_that_has_saved_to_no_volume_leaves_the_last_dump(image, code):
    async with cluster_with_images() as cluster:
        cluster.registry.push("redis:crashing", CRASHING, volumes=("/data",))
        last = await up_and_down(cluster, PLAIN)
        await deploy(cluster, "s", {"cache": PLAIN | {"image": image}}, code=code)
        await cluster.shoal("stack down s")
        assert last in await volumes(cluster)
        last = await up_and_down(cluster, PLAIN)
        assert await volumes(cluster) == {last}


async def test_a_volume_that_is_older_than_the_history_stays(monkeypatch):
    monkeypatch.setattr(history, "KEPT", 2)
    async with cluster_with_images() as cluster:
        saved = await up_and_down(cluster, NOT_PLAIN["saves"])
        *_, last = [await up_and_down(cluster, PLAIN) for _ in range(4)]
        assert await volumes(cluster) == {saved, last}


async def test_a_dump_that_could_not_be_deleted_goes_with_the_next_removal():
    async with cluster_with_images() as cluster:
        first = await up_and_down(cluster, PLAIN)
        second = await up(cluster, PLAIN)
        await lose_worker(cluster)
        assert f"{first} (w1), {second} (w1)" in await output_of(cluster, "stack down s")
        await cluster["w1"].start()
        last = await up_and_down(cluster, PLAIN)
        assert await volumes(cluster) == {last}


@pytest.mark.parametrize("releases", [0, 4], ids=["new", "older than the history"])
async def test_only_force_passes_over_the_dump_on_a_node_that_is_down(releases, monkeypatch):
    monkeypatch.setattr(history, "KEPT", 2)
    async with cluster_with_images() as cluster:
        dump = await up(cluster, PLAIN)
        for release in range(releases):
            await up(cluster, PLAIN | {"environment": {"RELEASE": release}})
        await lose_worker(cluster)
        await output_of(cluster, "stack rm --volumes s", code=1)
        said = await output_of(cluster, "stack rm --volumes --force s")
        assert f"the Redis dump in volume {dump} stays on w1" in said
        await cluster["w1"].start()
        await asyncio.sleep(10)
        await cluster.shoal("stack rm --volumes --force s")
        assert not await volumes(cluster)
