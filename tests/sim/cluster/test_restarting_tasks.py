"""A task that its node starts again after a reboot is not up, but it has worked."""

import asyncio

from tests.sim.cluster.steps import deploy
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, services
from tests.support.cluster.registry import Program


async def reboot(cluster):
    cluster["m1"].power_off()
    await cluster["m1"].start()
    await cluster.until(lambda: cluster.find_leader() and cluster.running())
    await asyncio.sleep(3)


async def test_a_booting_database_refuses_another_major_version():
    async with simulated_cluster() as cluster:
        cluster.registry.push("postgres:16.1", Program(boot_s=20))
        cluster.registry.push("app:1", Program(start_error="no such file"))
        db = {
            "image": "postgres:16.1",
            "environment": {"POSTGRES_PASSWORD": "x"},
            "volumes": ["data:/var/lib/postgresql/data"],
            "healthcheck": {"test": ["CMD", "true"], "interval": "2s", "start_period": "60s"},
        }
        app = {"image": "app:1", "depends_on": {"db": {"condition": "service_healthy"}}}
        # The deployment fails, so only the task tells which version has written the files.
        await deploy(cluster, "s", {"db": db, "app": app}, volumes=["data"], code=1)
        only_process(cluster, "s_db").write("/var/lib/postgresql/data/rows", "3")
        await asyncio.sleep(5)
        await reboot(cluster)
        newer = {"db": db | {"image": "postgres:17.1"}, "app": app}
        await deploy(cluster, "s --detach", newer, volumes=["data"], code=1)
        assert only_process(cluster, "s_db").image == "postgres:16.1"


async def test_a_sidecar_stays_with_the_owner_that_has_worked():
    def is_paused():
        status = services(cluster)["s_vpn"].update_status
        return status and status.state == "paused"

    async with simulated_cluster() as cluster:
        cluster.registry.push("vpn:1", Program(boot_s=10))
        cluster.registry.push("vpn:2", Program(ports=()))
        cluster.registry.push("app:1", Program(ports=()))
        settings = {
            "labels": {"shoal.route": "a.test:80"},
            "update_config": {"order": "start-first", "failure_action": "pause"},
        }
        vpn = {"image": "vpn:1", "deploy": settings}
        app = {"image": "app:1", "network_mode": "service:vpn"}
        await deploy(cluster, "s", {"vpn": vpn, "app": app})
        await cluster.shoal("service update --detach --image vpn:2 s_vpn")
        await cluster.until(is_paused)
        await asyncio.sleep(10)
        count = len(cluster.started)
        await reboot(cluster)
        await asyncio.sleep(20)
        sidecars = [process for process in cluster.started[count:] if process.service == "s_app"]
        assert [process.network_owner.image for process in sidecars] == ["vpn:1"]
