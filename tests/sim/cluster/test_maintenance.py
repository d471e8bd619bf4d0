"""Drains a node, moves a volume, and deploys without a node, while visitors use the routes."""

import asyncio

from tests.sim.cluster.steps import deploy, output_of, placing_on, visiting
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, runs_on, task_states
from tests.support.cluster.registry import Program, Registry

HELD = Program(ports=(), stop_s=3600)


def routed(host, version=1, **settings):
    return {
        "image": f"web:{version}",
        "deploy": {"labels": {"shoal.route": f"{host}:80"}, **settings},
    }


def image_at(cluster, host):
    process = cluster.proxies.visit(host).process
    return process and process.image


async def test_a_drain_loses_no_request_and_no_job():
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("web:1", Program(boot_s=2))
        job = {"image": "job", "deploy": {"mode": "replicated-job"}}
        async with placing_on(cluster, "w1"):
            await deploy(cluster, "--detach a", {"web": routed("a.test"), "job": job})
            await asyncio.sleep(10)
        await asyncio.sleep(5)
        plan = await output_of(cluster, "node drain --dry-run w1")
        assert "a_job stays on w1 until its run has ended" in plan
        assert "nothing is changed: 1 to move\n" in plan

        async with visiting(cluster, "a.test", "m1", "w1") as statuses:
            only_process(cluster, "a_job").exit_after(30, 0)
            assert (await output_of(cluster, "node drain --wait w1")).endswith("drained\n")
        assert set(statuses) == {200}
        assert runs_on(cluster, "a_web") == ["m1"]
        assert task_states(cluster, "a_job") == ["complete"]


async def test_a_site_does_not_wait_for_the_worker_on_its_volume():
    async def publish(version):
        shared = {"volumes": ["uploads:/uploads"], "environment": {"VERSION": version}}
        placement = {"constraints": ["node.hostname==w1"]}
        web = routed("b.test", version, placement=placement) | shared
        worker = {"image": "worker", "deploy": {"placement": placement}} | shared
        await deploy(cluster, "--detach b", {"web": web, "worker": worker}, volumes=["uploads"])

    async with simulated_cluster(workers=1, stop_grace_s=3600) as cluster:
        cluster.registry.push("worker:latest", HELD)
        await publish(1)
        assert await cluster.settle()
        old = only_process(cluster, "b_worker")
        await publish(2)
        await cluster.until(lambda: image_at(cluster, "b.test") == "web:2", 90)
        assert old.is_running
        old.exit(0)
        assert await cluster.settle()

        worker = only_process(cluster, "b_worker")
        image_id = only_process(cluster, "b_web").record.image_id
        async with visiting(cluster, "b.test", "m1") as statuses:
            await cluster.shoal("volume move --detach b_uploads m1")
            await cluster.until(lambda: worker.is_stopping)
            assert image_id in cluster["m1"].daemon.images.records()
            await asyncio.sleep(5)
        assert set(statuses) == {200}
        worker.exit(0)
        await cluster.shoal("volume wait b_uploads")
        assert runs_on(cluster, "b_web") == ["m1"]
        await cluster.until(lambda: image_at(cluster, "b.test") == "web:2", 30)


async def test_a_stack_is_deployed_just_after_a_power_cut():
    async def publish(version):
        api = routed("api.test", version, replicas=3, placement={"max_replicas_per_node": 1})
        del api["image"]
        front = routed("c.test", version, mode="global") | {"depends_on": ["api"]}
        cluster.write({"Dockerfile": f"FROM web:1\nENV VERSION={version}"})
        return await deploy(cluster, "c", {"api": api | {"build": "."}, "front": front})

    def versions():
        return cluster.proxies.visit("api.test").process.env["VERSION"], image_at(cluster, "c.test")

    async with simulated_cluster(managers=3) as cluster:
        await publish(1)
        cluster["m3"].power_off()
        assert "node m3 is down, so c_api, c_front" in await publish(2)
        assert versions() == ("2", "web:2")
        assert "node m3 is down" in await output_of(cluster, "stack rollback c")
        assert versions() == ("1", "web:1")


async def test_the_plan_of_a_drain_moves_a_migration_that_is_still_pulled(monkeypatch):
    async def answer_blobs_late(registry, request, answer=Registry._answer):
        await asyncio.sleep(20 if "/blobs/" in request.path else 0)
        return await answer(registry, request)

    monkeypatch.setattr(Registry, "_answer", answer_blobs_late)
    async with simulated_cluster(workers=1) as cluster:
        create = "service create --detach --no-resolve-image"
        async with placing_on(cluster, "w1"):
            await cluster.shoal(f"{create} --name migrate --restart-condition none migrate")
            await cluster.shoal(f"{create} --label shoal.depends_on=migrate:completed web:1")
            await asyncio.sleep(5)
        plan = await output_of(cluster, "node drain --dry-run w1")
        assert "1 to move\n" in plan
        assert "until its run has ended" not in plan
