"""A restore ends with a working site, or with the command that makes it work."""

import asyncio
import json

import pytest

from tests.sim.cluster.steps import change_program, deploy, deploy_role, output_of, placing_on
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
        assert ("The backups are restored" in said) == line.startswith("node")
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


SITE = {"db": DB, "web": {"image": "web:1", "deploy": ROUTE}}
RECOVER = "node recover --yes --machine-is-off w1"


@pytest.fixture
async def shop(monkeypatch, tmp_path):
    """A cluster with a backup of `SITE`, whose app has no volume."""
    BackupRepository(monkeypatch)
    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await deploy(cluster, "shop", SITE, volumes=["rows"])
        only_process(cluster, "shop_db").write(f"{DATA}/orders", "3")
        await cluster.shoal(f"backup enable {tmp_path}/repository --kit {tmp_path}/kit")
        await cluster.shoal("backup run")
        await asyncio.sleep(120)
        yield cluster


async def fail_a_release(cluster, program):
    cluster.registry.push("web:2", program)
    file = {"services": SITE | {"web": SITE["web"] | {"image": "web:2"}}, "volumes": {"rows": {}}}
    cluster.write({"compose.yaml": json.dumps(file)})
    await output_of(cluster, "stack deploy shop", code=1)


@pytest.mark.parametrize(("crashes", "code"), [(0, 0), (2, 0), (1000, 1)])
async def test_a_restore_fails_only_if_the_app_keeps_crashing(shop, crashes, code):
    def crash(process):
        nonlocal crashes
        if process.service == "shop_web" and crashes:
            crashes -= 1
            change_program(process, exits_after_s=0.3, exit_code=1, boot_s=5)
        elif process.service == "shop_db":
            asyncio.get_running_loop().call_soon(only_process(shop, "shop_web").exit, 1)

    shop.on_start = crash
    said = await output_of(shop, "backup restore shop_db", code=code)
    assert said.endswith("shoal stack reset-password shop db\n") == bool(code)
    assert (shop.proxies.visit("shop.test", at="m1").status == 200) == (not code)


@pytest.mark.parametrize("is_mended", [False, True])
async def test_a_restore_names_the_rollback_unless_it_would_undo_a_fix(shop, is_mended):
    await fail_a_release(shop, Program(exits_after_s=1, exit_code=1))
    if is_mended:
        await shop.shoal("service update --image web:3 shop_web")
    said = (await shop.attempt("backup restore shop_db")).output
    assert ("shoal stack rollback shop" in said) == (not is_mended)


async def test_a_recovery_names_the_start_of_a_stopped_stack(shop):
    await shop.shoal("stack stop shop")
    shop["w1"].power_off()
    await asyncio.sleep(60)
    said = await output_of(shop, RECOVER)
    assert "run again" not in said
    assert said.endswith(": shoal stack start shop\n")


async def test_a_failing_site_hides_no_volume_without_a_backup(shop):
    async with placing_on(shop, "w1"):
        blog = {"web": {"image": "web:1", "volumes": ["uploads:/uploads"]}}
        await deploy(shop, "blog", blog, volumes=["uploads"])
    shop["w1"].power_off()
    await asyncio.sleep(60)
    change_program(only_process(shop, "shop_web"), http_status=500)
    said = await output_of(shop, RECOVER, code=1)
    assert "route shop.test fails" in said
    assert said.endswith("--allow-empty blog_uploads w1\n")


@pytest.mark.parametrize("pause", ["service scale shop_db=0", "stack stop shop db"])
async def test_a_database_that_does_not_run_is_restored_beside_a_crashing_app(shop, pause):
    await shop.shoal(pause)
    shop.on_start = lambda process: change_program(process, exits_after_s=0.3, exit_code=1)
    asyncio.get_running_loop().call_later(0.05, only_process(shop, "shop_web").exit, 1)
    await shop.shoal("backup restore shop_db")


async def test_a_restore_does_not_wait_for_a_tool_beside_the_site(shop):
    exporter = {"image": "exporter:1", "ports": ["9187:80"], "restart": "no"}
    await deploy(shop, "shop", SITE | {"exporter": exporter}, volumes=["rows"])
    tool = only_process(shop, "shop_exporter")
    shop.on_start = lambda _: asyncio.get_running_loop().call_soon(tool.exit, 1)
    await shop.shoal("backup restore shop_db")
    assert not tool.is_running


async def test_the_recovery_of_a_removed_node_ends_with_its_verdict(shop):
    shop["w1"].power_off()
    await asyncio.sleep(60)
    await shop.shoal("node rm --force w1")
    shop.on_start = lambda process: change_program(process, exits_after_s=1, exit_code=1)
    said = await output_of(shop, RECOVER, code=1)
    assert "The backups are restored" in said
    assert "is done, but shop_db" in said


async def test_a_restricted_role_can_neither_start_nor_follow_a_restore(shop):
    """The steps of a running restore name services and nodes, and are not filtered by role."""
    await fail_a_release(shop, Program(exits_after_s=1, exit_code=1))
    assert "shoal stack rollback shop" in (await shop.attempt("backup restore shop_db")).output
    database = only_process(shop, "shop_db")
    for stack in ("shop", "blog"):
        for line in ("backup restore shop_db", "volume wait shop_db", RECOVER):
            said = await output_of(shop, line, code=1, caller=deploy_role(stack))
            assert said == f"Error: ci may only deploy stack {stack}; this needs the role admin\n"
    assert database.is_running


async def test_a_restore_names_nothing_of_another_stack(shop):
    blog = {"image": "web:1", "deploy": {"labels": {"shoal.route": "blog.test:80"}}}
    shop.registry.push("web:2", Program(http_status=500))
    await deploy(shop, "blog", {"web": blog})
    await deploy(shop, "blog", {"web": blog | {"image": "web:2"}}, code=1)
    await fail_a_release(shop, Program(exits_after_s=1, exit_code=1))
    said = (await shop.attempt("backup restore shop_db")).output
    assert "shoal stack rollback shop" in said
    assert "blog" not in said


async def test_a_wait_after_a_move_repeats_its_result_and_changes_nothing(shop):
    moved = await output_of(shop, "volume move shop_rows m1")
    database = only_process(shop, "shop_db")
    await asyncio.sleep(60)
    for name in ("shop_rows", "shop_db", "shop"):
        first, *steps, last = (await output_of(shop, f"volume wait {name}")).splitlines()
        assert first.startswith("the move of volume shop_rows to m1 ended at ")
        assert steps == moved.splitlines()[-1 - len(steps) : -1]
        assert any(step.startswith("to undo this") for step in steps)
        assert last == f"The move or restore of {name} is complete."
    assert database.is_running
