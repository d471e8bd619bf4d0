"""Takes the compose files of the shop and of Gitea through releases, and the loss of machines."""

import asyncio
import re

import pytest

from common.model.deployment import Deployment
from common.model.node import NodeState
from tests.sim.cluster.steps import (
    JOB,
    append_to,
    change_program,
    copy_volumes,
    crash,
    deploy_role,
    output_of,
    placing_on,
    until_node,
    visiting,
)
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, runs_on
from tests.support.cluster.registry import Program
from tests.support.cluster.visitors import measuring_gaps, serving
from tests.support.lab.projects import Gitea, Shop
from tests.support.lab.shop import BACKUP_JOB, COMPOSE_FILE

ORDERS = "/var/lib/postgresql/data/orders"


class Site:
    """A copy of a project, and the programs of its services."""

    def __init__(self, cluster, kind):
        self.cluster = cluster
        self.project = kind(cluster.project)
        self.app = f"{kind.name}_{kind.app}"
        self.failures = {}  # the last words of a service's processes, by service and version
        cluster.project = self.project.directory
        cluster.on_start = self._choose_program

    async def create_secrets(self):
        for name in ("shop_db_password", "shop_redis_password"):
            await self.cluster.shoal(f"secret create -l shoal.open_to=shop {name} -", stdin=name)

    async def deploy(self, flags="", **options):
        files = [f"--file={file}" for file in self.project.files]
        line = f"stack deploy {' '.join(files)} {flags} {self.project.name}"
        return await output_of(self.cluster, line, env=self.project.variables, **options)

    def versions(self):
        return {self.version_of(process) for process in self.cluster.running(self.app)}

    def serving_versions(self):
        replicas = [process for process in serving(self.cluster) if process.service == self.app]
        return set(map(self.version_of, replicas))

    def version_of(self, process):
        path = "/app/shop.py" if self.project.name == "shop" else "/run/secrets/app.ini"
        return int(re.search(r'(?:"release": "|version )(\d)', process.read(path))[1])

    def _choose_program(self, process):
        service = process.service.partition("_")[2]
        if service in ("db-backup", "db-restore"):
            process.program = JOB
            copy_volumes(process, self.cluster.shared)
        elif service == "migrate" or not process.task_id:
            process.program = JOB
        elif service:
            process.program = Program(boot_s=1, ports=(80, 3000))
        for (failing, version), error in self.failures.items():
            if service == failing and self.version_of(process) == version:
                process.log(error)
                change_program(process, exits_after_s=0.5, exit_code=1)


@pytest.mark.parametrize(("kind", "via"), [(Shop, "m2"), (Gitea, "m1")])
async def test_good_and_failed_releases_lose_no_request(kind, via):
    pipeline = {"caller": deploy_role(kind.name), "on": via}
    async with simulated_cluster(managers=3) as cluster:
        site = Site(cluster, kind)
        project = site.project
        site.failures = {("migrate", 3): kind.migration_error, (kind.app, 4): kind.crash_error}
        await site.create_secrets()
        await cluster.shoal("certificate disable")
        await cluster.shoal("swarm update --dispatcher-heartbeat=10s")
        project.set_version(1)
        await site.deploy(**pipeline)
        async with visiting(cluster, project.host, "m1", "m2", "m3") as statuses:
            project.set_version(2)
            await asyncio.gather(site.deploy(**pipeline), replace_leader_during_release(cluster))
            assert site.serving_versions() == {2}
            await cluster.until(lambda: site.versions() == {2})  # old tasks stop later

            before = cluster.running(site.app)
            project.set_version(3)
            assert kind.migration_error in await site.deploy(code=1, **pipeline)
            assert cluster.running(site.app) == before
            assert "o problems" not in await output_of(cluster, "why", **pipeline)
            for service in kind.killed:
                await crash(cluster, cluster.running(f"{kind.name}_{service}")[0])
            await cluster.shoal(f"service scale {site.app}={len(before) + 1}", **pipeline)
            assert (len(cluster.running(site.app)), site.versions()) == (len(before) + 1, {2})

            project.set_version(4)
            with measuring_gaps(cluster) as gaps:
                assert kind.crash_error in await site.deploy(code=1, **pipeline)
                await cluster.shoal(f"stack rollback {kind.name}", **pipeline)
            assert site.app not in gaps
            assert site.serving_versions() == {2}
        assert set(statuses) == {200}
        states = [deployment.state for deployment in cluster.view().find(Deployment)]
        assert states == ["succeeded", "succeeded", "failed", "failed", "succeeded"]
        assert "o problems" in await output_of(cluster, "why", **pipeline)
        await cluster.shoal(f"stack rm {kind.name}", **pipeline)


async def replace_leader_during_release(cluster):
    await cluster.until(lambda: cluster.view().count(Deployment) == 2)
    await asyncio.sleep(0.2)
    assert cluster.view().find(Deployment)[-1].state == "running"
    leader = cluster.leader
    leader.kill_daemon()
    await cluster.until(cluster.find_leader)
    await leader.start()


async def test_no_acknowledged_order_is_lost():
    def order(number):
        """Add an order, and return the database's machine and all its orders."""
        database = only_process(cluster, "shop_db")
        append_to(database, ORDERS, str(number))
        return database.machine, database.read(ORDERS)

    async def check_waits_for(home):
        await asyncio.sleep(30)
        assert f"waits for {home.name}" in await output_of(cluster, "why shop_db")
        assert set(runs_on(cluster, "shop_db")) <= {home.name}

    async def deploy(**variables):
        site.project.variables |= variables
        await site.deploy()

    async def until_back(machine):
        await until_node(cluster, machine.name, NodeState.READY)
        assert await cluster.settle()

    async with simulated_cluster(workers=1) as cluster:
        site = Site(cluster, Shop)
        site.project.files = (COMPOSE_FILE, BACKUP_JOB)
        first, second = cluster.machines
        await site.create_secrets()
        async with placing_on(cluster, first.name):
            await deploy(BACKUP_DIR=str(cluster.shared))
        assert order(1) == (first, "1")
        with measuring_gaps(cluster) as gaps:
            await deploy(SHOP_RELEASE="2")
            await cluster.shoal("service rollback shop_app")
        assert not gaps.keys() & {"shop_web", "shop_app", "shop_db", "shop_redis"}
        assert {app.env["SHOP_RELEASE"] for app in cluster.running("shop_app")} == {"1"}

        old = only_process(cluster, "shop_db")
        await deploy(SHOP_RELEASE="1", DB_CONNECTIONS="120")
        assert not old.is_running
        assert order(2) == (first, "12")

        await cluster.shoal(f"node update --availability drain {first.name}")
        await check_waits_for(first)
        await cluster.shoal(f"volume move shop_db {second.name}")
        await cluster.shoal(f"node update --availability active {first.name}")
        await until_back(first)
        await deploy(DB_CONNECTIONS="100")  # the compose file knows nothing of the move
        assert order(3) == (second, "123")

        database = only_process(cluster, "shop_db")
        second.cut_off()
        await check_waits_for(second)
        second.reconnect()
        await until_back(second)
        assert cluster.running("shop_db") == [database]

        second.power_off()
        await check_waits_for(second)
        await second.start()
        await until_back(second)
        assert order(4) == (second, "1234")

        await cluster.shoal("service update --force shop_db-backup")
        order(5)
        second.power_off()
        await until_node(cluster, second.name, NodeState.DOWN)
        await cluster.shoal(f"volume restore shop_db --to {first.name} --machine-is-off")
        await second.start()  # with the newer files, which must not be used again
        await until_back(second)
        assert order(6) == (first, "12346")


async def test_uploads_under_the_host_name_reach_each_replica_and_the_worker():
    async with simulated_cluster(workers=1) as cluster:
        site = Site(cluster, Shop)
        await site.create_secrets()
        for release, notes in (("1", "1"), ("2", "12")):
            site.project.variables["SHOP_RELEASE"] = release
            await site.deploy()
            for machine in cluster.machines:
                assert cluster.proxies.visit("shop.test", at=machine.name).status == 200
            users = cluster.running("shop_app") + cluster.running("shop_worker")
            assert len({process.machine for process in users}) == 1
            append_to(users[0], "/uploads/notes", release)
            assert [process.read("/uploads/notes") for process in users] == [notes] * 4
        assert "shop_uploads" not in await output_of(cluster, "why --format json")
