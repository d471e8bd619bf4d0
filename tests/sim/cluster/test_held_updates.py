"""What an update keeps, and what it gives up, while one of its nodes is down."""

import asyncio

import pytest

from tests.sim.cluster.steps import change_program, deploy, placing_on
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, tasks_of
from tests.support.cluster.registry import Program

CREATE = "service create --name web --update-order stop-first --loss-grace 1h"
CHECK = {"Test": ["CMD", "check"], "Interval": 10**9, "StartPeriod": 20 * 10**9}


def images(cluster, service="web"):
    return sorted(process.image for process in cluster.running(service))


async def update_message(cluster):
    result = await cluster.shoal("service inspect web --format", "{{.UpdateStatus.Message}}")
    return result.stdout.strip()


@pytest.mark.parametrize(("is_healthy", "image"), [(True, "web:1"), (False, "web:2")])
async def test_the_last_replica_waits_for_a_lost_one_only_if_it_passes_its_check(is_healthy, image):
    # In a stack, a failing check does not end a stateful task for some minutes.
    labels = {"shoal.stateful": "on", "shoal.loss_grace": "1h"}
    settings = {"replicas": 2, "labels": labels, "update_config": {"order": "stop-first"}}
    async with simulated_cluster(workers=2) as cluster:
        cluster.registry.push("web:1", Healthcheck=CHECK)
        await deploy(cluster, "s", {"web": {"image": "web:1", "deploy": settings}})
        lost = next(one for one in cluster.running("s_web") if one.machine.name != "m1")
        lost.machine.power_off()
        last = only_process(cluster, "s_web")
        change_program(last, is_healthy=is_healthy)
        await asyncio.sleep(20)
        assert last.is_running
        await cluster.shoal("service update --detach --image web:2 s_web")
        await asyncio.sleep(20)
        assert images(cluster, "s_web") == [image]


async def test_a_rollback_that_waits_for_a_node_still_says_why_it_has_begun():
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("web:1", Program(boot_s=8), Healthcheck=CHECK)
        broken = Program(boot_s=4, exits_after_s=3, exit_code=1)
        cluster.registry.push("web:2", broken, Healthcheck=CHECK)
        options = "--constraint node.hostname==w1 --update-failure-action rollback"
        await cluster.shoal(f"{CREATE} {options} --rollback-order stop-first web:1")
        await cluster.shoal("service update --detach --image web:2 web")
        await cluster.until(lambda: images(cluster) == ["web:2"])
        await cluster.until(lambda: images(cluster) == ["web:1"])
        reason = await update_message(cluster)
        assert "failure" in reason
        cluster["w1"].power_off()
        await asyncio.sleep(30)
        assert reason in await update_message(cluster)


async def test_an_old_task_behind_a_front_stays_if_only_the_other_new_task_works():
    async def release(arguments, image):
        update = {"order": "start-first", "parallelism": 2}
        app = {"replicas": 2, "update_config": update, "labels": {"shoal.loss_grace": "1h"}}
        front = {"labels": {"shoal.route": "shop.test:80"}}
        services = {
            "app": {"image": image, "deploy": app},
            "nginx": {"image": "nginx:1", "depends_on": ["app"], "deploy": front},
        }
        await deploy(cluster, arguments, services)

    async with simulated_cluster(workers=2) as cluster:
        cluster.registry.push("nginx:1", Program(upstream="app"))
        cluster.registry.push("app:2", Program(http_status=503))
        async with placing_on(cluster, "m1"):
            await release("s", "app:1")
        await release("--detach s", "app:2")
        await cluster.until(lambda: sum(task.is_standby for task in tasks_of(cluster, "s_app")) > 1)
        lost, other = (one for one in cluster.running("s_app") if one.image == "app:2")
        assert len({lost.machine.name, other.machine.name, "m1"}) == 3
        lost.machine.power_off()
        await asyncio.sleep(10)
        change_program(other, http_status=200)
        await asyncio.sleep(30)
        assert "app:1" in images(cluster, "s_app")
        assert cluster.proxies.visit("shop.test").status == 200
