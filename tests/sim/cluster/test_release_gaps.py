"""Follows the command's advice against gaps in a release, with a visitor and a long job."""

import asyncio
import re

import pytest

from tests.sim.cluster.steps import deploy, visiting
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import task_states
from tests.support.cluster.registry import Program
from tests.support.cluster.visitors import serving


def warnings_in(output):
    return re.findall(r"^Warning: .*", output, re.MULTILINE)


async def test_an_app_with_uploads_gets_one_advice_that_closes_the_gap():
    async def release(number, **update):
        web = {
            "image": "app:1",
            "environment": {"RELEASE": number},
            "volumes": ["uploads:/uploads"],
            "deploy": {"labels": {"shoal.route": "shop.test:80"}, "update_config": update},
        }
        return warnings_in(await deploy(cluster, "shop", {"web": web}, volumes=["uploads"]))

    async with simulated_cluster() as cluster:
        cluster.registry.push("app:1", Program(boot_s=1))
        assert not await release(1)
        assert ["order: start-first" in warning for warning in await release(2)] == [True]
        async with visiting(cluster, "shop.test", "m1") as statuses:
            assert not await release(3, order="start-first")
        assert set(statuses) == {200}


async def test_a_long_job_is_named_while_the_command_waits_for_it():
    async def release(number, flags="", code=0, **update):
        app = {
            "image": "app:1",
            "environment": {"RELEASE": number},
            "healthcheck": {"test": "true", "interval": "1s"},
            "stop_grace_period": "1h",
            "deploy": {"update_config": update},
        }
        return await deploy(cluster, f"{flags} jobs", {"app": app}, code=code)

    async with simulated_cluster() as cluster:
        cluster.registry.push("app:1", Program(ports=(), stop_s=600))
        await release(1)
        assert not warnings_in(await release(2, order="start-first"))
        assert len(cluster.running()) == 2
        warnings = warnings_in(await release(3, "--detach"))
        assert ["no new work for up to 3600 s" in warning for warning in warnings] == [True]
        await asyncio.sleep(20)
        output = await release(3, "--timeout=1s", code=1)
        reason = "waits for the earlier task to stop, for at most 3600 s"
        assert f"jobs_app: 0 of 1 tasks running: {reason}\n" in output


async def test_an_ordinary_release_prints_at_most_six_lines():
    def end_migration(process):
        if process.service == "app_migrate":
            process.exit_after(0.1, 0)

    after = {"migrate": {"condition": "service_completed_successfully"}}
    app = {"build": "app", "depends_on": after}
    services = {
        "web": app | {"deploy": {"labels": {"shoal.route": "app.test:80"}}},
        "worker": app | {"command": "sleep 1d"},
        "migrate": {"build": "app", "command": "true", "depends_on": ["db"]},
        "db": {"image": "postgres:17", "volumes": ["data:/var/lib/postgresql/data"]},
    }
    async with simulated_cluster() as cluster:
        cluster.on_start = end_migration
        await cluster.shoal("certificate disable")
        for release in ("1", "2"):
            cluster.write({"app/Dockerfile": "FROM app:1\nCOPY code /code", "app/code": release})
            output = await deploy(cluster, "app", services, volumes=["data"])
        assert len(output.splitlines()) <= 6, output
        useful = ["built in", "converged", "job done", "answers", "Deployment 2 of app runs."]
        useful += [f"~ update service app_{name}" for name in ("web", "worker", "migrate")]
        assert [text for text in useful if text not in output] == []


@pytest.mark.parametrize(("order", "image"), [("stop-first", "app:2"), ("start-first", "app:1")])
async def test_a_dropped_port_delays_the_verdict_but_no_visitor(order, image):
    async with simulated_cluster() as cluster:
        cluster.registry.push("app:1", Program(ports=(8080, 9090)))
        cluster.registry.push("app:2", Program(ports=(8080,)))
        await cluster.shoal("service create --name app -p 8080:8080 -p 9090:9090 app:1")
        await asyncio.sleep(2)
        await cluster.shoal(f"service update --detach --update-order {order} --image app:2 app")
        await asyncio.sleep(3)
        assert "starting" in task_states(cluster, "app")
        assert [process.image for process in serving(cluster)] == [image]
