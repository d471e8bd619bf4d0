"""A restore brings back a database's old passwords, and ends with the command that mends that."""

import asyncio

import pytest

from tests.sim.cluster.steps import change_program, deploy, output_of, placing_on
from tests.support.cluster.backup_repository import BackupRepository
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process

DATA = "/var/lib/postgresql/data"
DB = {"image": "postgres:17", "environment": ["POSTGRES_PASSWORD=p"], "volumes": [f"rows:{DATA}"]}
ROUTE = {"labels": {"shoal.route": "shop.test:80"}}
WEB = {"image": "web:1", "volumes": ["uploads:/uploads"], "deploy": ROUTE}


@pytest.mark.parametrize(
    "line",
    ["backup restore shop", "backup restore shop_db", "node recover --yes --machine-is-off w1"],
)
async def test_a_restore_ends_with_the_command_for_the_passwords(monkeypatch, tmp_path, line):
    BackupRepository(monkeypatch)
    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await deploy(cluster, "shop", {"db": DB}, volumes=["rows"])
        async with placing_on(cluster, "m1"):
            await deploy(cluster, "shop", {"db": DB, "web": WEB}, volumes=["rows", "uploads"])
        only_process(cluster, "shop_db").write(f"{DATA}/orders", "3")
        only_process(cluster, "shop_web").write("/uploads/cat", "photo")
        await cluster.shoal(f"backup enable {tmp_path}/repository --kit {tmp_path}/kit")
        await cluster.shoal("backup run")
        if line.startswith("node"):
            cluster["w1"].power_off()
            await asyncio.sleep(60)

        def refuse_password(_):
            for web in cluster.running("shop_web"):
                change_program(web, http_status=500)

        cluster.on_start = lambda process: asyncio.get_running_loop().call_soon(
            refuse_password, process
        )
        said = await output_of(cluster, line, code=1)
        assert said.endswith(": shoal stack reset-password shop db\n")
