"""A restore brings back a database's old passwords, and ends with the command that mends that."""

import asyncio
import json

import pytest

from tests.sim.cluster.steps import change_program, deploy, output_of, placing_on
from tests.support.cluster.backup_repository import BackupRepository
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program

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


async def fail_by_the_page(cluster):
    cluster.registry.push("web:2", Program(http_status=500))
    volumes = ["rows", "uploads"]
    async with placing_on(cluster, "w1"):
        await deploy(cluster, "shop", {"db": DB, "web": WEB}, volumes=volumes)
    only_process(cluster, "shop_db").write(f"{DATA}/orders", "3")
    file = {"services": {"db": DB, "web": WEB | {"image": "web:2"}}}
    cluster.write({"compose.yaml": json.dumps(file | {"volumes": dict.fromkeys(volumes)})})
    await output_of(cluster, "stack deploy shop", code=1)


@pytest.mark.parametrize(
    "line", ["backup restore shop_db", "node recover --yes --machine-is-off w1"]
)
async def test_a_restore_ends_with_the_rollback_of_a_failed_release(monkeypatch, tmp_path, line):
    BackupRepository(monkeypatch)
    async with simulated_cluster(workers=1) as cluster:
        await fail_by_the_page(cluster)
        await cluster.shoal(f"backup enable {tmp_path}/repository --kit {tmp_path}/kit")
        await cluster.shoal("backup run")
        if line.startswith("node"):
            cluster["w1"].power_off()
            await asyncio.sleep(60)

        said = await output_of(cluster, line, code=1)
        assert ("The files of w1 are restored" in said) == line.startswith("node")
        *_, way_back, passwords = said.splitlines()
        assert passwords.endswith(": shoal stack reset-password shop db")
        assert way_back.endswith("since its deployment 2: shoal stack rollback shop")
        await cluster.shoal("stack rollback shop")
        assert only_process(cluster, "shop_web").image == "web:1"


@pytest.mark.parametrize(("status", "is_blamed"), [(500, True), (200, False)])
async def test_a_failed_release_is_blamed_across_an_outage_until_it_has_worked(status, is_blamed):
    async with simulated_cluster(workers=1) as cluster:
        await fail_by_the_page(cluster)
        cluster["w1"].power_off()
        await asyncio.sleep(90)
        cluster.on_start = lambda process: change_program(process, http_status=status)
        await cluster["w1"].start()
        await asyncio.sleep(120)
        change_program(only_process(cluster, "shop_web"), http_status=500)
        assert ("shoal stack rollback shop" in (await cluster.attempt("why")).output) == is_blamed


async def test_the_error_of_a_large_recovery_stays_short(monkeypatch, tmp_path):
    BackupRepository(monkeypatch)
    async with simulated_cluster(workers=1) as cluster:
        file = {name: {"image": "app:1", "volumes": [f"{name}:/data"]} for name in "abcde"}
        async with placing_on(cluster, "w1"):
            await deploy(cluster, "shop", file, volumes=list(file))
        await cluster.shoal(f"backup enable {tmp_path}/repository --kit {tmp_path}/kit")
        await cluster.shoal("backup run")
        cluster["w1"].power_off()
        await asyncio.sleep(60)
        cluster.on_start = lambda process: change_program(process, exits_after_s=1, exit_code=1)
        said = await output_of(cluster, "node recover --yes --machine-is-off w1", code=1)
        assert "with 2 more, is done, but" in said
