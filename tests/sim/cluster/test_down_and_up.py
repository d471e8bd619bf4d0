"""What outlasts `stack down`, the order in which it stops, and the jobs of `stack env set`."""

import pytest
from msgspec.structs import replace

from common.model.deployment import Deployment
from common.model.secret import Secret
from common.model.stack import Stack
from tests.sim.cluster.steps import deploy, deploy_role, in_checkout, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program

DATA = "/var/lib/postgresql/data"
DB = {"image": "postgres:17", "environment": ["POSTGRES_PASSWORD=p"], "volumes": [f"data:{DATA}"]}
AFTER_MIGRATION = {"migrate": {"condition": "service_completed_successfully"}}


def push_job(cluster, image):
    runs = []
    cluster.registry.push(image, Program(ports=(), exits_after_s=0.5, on_start=runs.append))
    return runs


async def test_images_replicas_renames_files_and_history_outlast_a_removal():
    async with simulated_cluster() as cluster:
        cluster.write({"site/old.html": "old", "site/index.html": "1", "app.conf": "plain"})
        web = {"image": "web:1", "volumes": ["./site:/site", "./app.conf:/app.conf:ro"]}
        other = DB | {"volumes": [f"other:{DATA}"]}
        services = {"web": web, "db": DB, "other": other, "queue": {"image": "queue:1"}}
        await deploy(cluster, "shop", services, volumes=["data", "other"])
        first = only_process(cluster, "shop_db")
        first.write(f"{DATA}/orders", "3")
        services |= {"db": DB | {"volumes": [f"rows:{DATA}"]}, "web": web | {"image": "web:2"}}
        await deploy(cluster, "--rename-volume data=rows shop", services, volumes=["rows", "other"])
        await cluster.shoal("service scale shop_queue=2")
        cluster.registry.push("postgres:17", Program(boot_s=1))

        await cluster.shoal("stack down --remove-orphans shop")
        assert "without the files" not in await output_of(cluster, "stack up shop")
        db = only_process(cluster, "shop_db")
        assert (db.program, db.read(f"{DATA}/orders")) == (first.program, "3")
        assert len(cluster.running("shop_queue")) == 2
        await cluster.shoal("stack rollback shop")
        assert only_process(cluster, "shop_web").image == "web:1"

        await cluster.shoal("stack down shop")
        assert await cluster.settle()
        assert "deployment" not in (await cluster.attempt("why")).output
        assert "nothing was removed" in await output_of(cluster, "stack down -v shop db", code=1)
        await cluster.shoal("stack plan shop")
        (cluster.project / "site/index.html").write_text("2")
        (cluster.project / "site/old.html").unlink()  # git has no copy, so the volume keeps it
        await cluster.shoal("stack up shop")
        assert only_process(cluster, "shop_web").read("/site/old.html") == "old"
        assert only_process(cluster, "shop_web").read("/site/index.html") == "2"

        await cluster.shoal("stack down --volumes shop")
        await cluster.until(lambda: not any(map(cluster.view().find, (Stack, Deployment, Secret))))


async def test_services_that_return_one_by_one_keep_their_images_and_replicas():
    async with simulated_cluster() as cluster:
        services = {"db": DB} | {name: {"image": "web:1"} for name in ("web", "queue", "idle")}
        await deploy(cluster, "shop", services, volumes=["data"])
        first = only_process(cluster, "shop_db")
        await cluster.shoal("service scale shop_queue=2 shop_idle=0")
        cluster.registry.push("postgres:17", Program(boot_s=1))
        for _ in range(2):
            await cluster.shoal("stack down shop")
            await cluster.shoal("stack up shop web")
        assert await cluster.settle()
        assert [process.service for process in cluster.running()] == ["shop_web"]
        await cluster.shoal("stack down shop")
        await cluster.shoal("stack up shop")
        assert only_process(cluster, "shop_db").program == first.program
        assert [len(cluster.running(name)) for name in ("shop_queue", "shop_idle")] == [2, 1]


async def test_a_clone_gets_the_files_that_only_the_removed_stack_has():
    async with simulated_cluster() as cluster:
        services = {"db": DB, "web": {"image": "web:1", "volumes": ["./tls.key:/tls.key:ro"]}}
        with in_checkout(cluster, "first"):
            cluster.write({"tls.key": "only copy"})
            await deploy(cluster, "shop", services, volumes=["data"])
        with in_checkout(cluster, "clone"):
            await deploy(cluster, "--keep-files shop", services, volumes=["data"])
            await cluster.shoal("stack down shop")
            assert await cluster.settle(70)
            await cluster.shoal("stack up --keep-files shop")
        assert only_process(cluster, "shop_web").read("/tls.key") == "only copy"


async def deploy_worker(cluster, **more):
    push_job(cluster, "migrate:1")
    cluster.registry.push("worker:1", Program(stop_s=5))
    services = {
        "db": DB | {"deploy": {"placement": {"constraints": ["node.hostname==m1"]}}},
        "migrate": {"image": "migrate:1", "depends_on": ["db"]},
        "worker": {"image": "worker:1", "depends_on": AFTER_MIGRATION, **more},
    }
    await deploy(cluster, "shop", services, volumes=["data"])
    return only_process(cluster, "shop_db"), only_process(cluster, "shop_worker")


async def test_a_worker_finds_its_database_until_it_has_stopped():
    async with simulated_cluster() as cluster:
        db, worker = await deploy_worker(cluster)
        said = await output_of(cluster, "stack down --volumes shop worker", code=1)
        assert "shoal service rm shop_worker" in said
        assert "stack typo not found" in await output_of(cluster, "stack rm shop typo", code=1)
        await cluster.until(lambda: worker.is_stopping)
        table = cluster["m1"].networks.table
        [entry] = [entry for entry in table.services() if entry.name == "shop_db"]

        await cluster.shoal("stack up --detach shop")
        await cluster.until(
            lambda: not worker.is_running or table.service(entry.service_id) != entry
        )
        assert not worker.is_running
        await cluster.until(lambda: cluster.running("shop_worker"))
        assert worker.ended_s <= db.ended_s <= only_process(cluster, "shop_db").started_s


async def test_a_dependent_on_a_dead_node_holds_up_no_removal():
    async with simulated_cluster(workers=1) as cluster:
        placed = {"placement": {"constraints": ["node.hostname==w1"]}}
        db, _ = await deploy_worker(cluster, deploy=placed, stop_grace_period="1h")
        cluster["w1"].power_off()
        await cluster.shoal("stack down shop")
        assert not db.is_running


async def test_a_new_value_runs_only_its_own_jobs_and_no_skipped_migration():
    async with simulated_cluster() as cluster:
        old, new, setup = (push_job(cluster, name) for name in ("app:1", "app:2", "setup:1"))
        services = {
            "migrate": {"image": "app:$TAG", "environment": ["KEY=$KEY"]},
            "setup": {
                "image": "setup:1",
                "environment": ["BUCKET=$BUCKET"],
                "deploy": {"mode": "replicated-job"},
            },
            "web": {
                "image": "web:$TAG",
                "environment": ["KEY=$KEY"],
                "depends_on": AFTER_MIGRATION,
            },
        }
        for tag in (1, 2):
            cluster.write({".env": f"TAG={tag}\nKEY=a\nBUCKET=a"})
            await deploy(cluster, "shop", services)
        await cluster.shoal("stack rollback shop")
        for change, runs in {"KEY=b": [1, 1, 2], "BUCKET=b": [1, 1, 3], "TAG=2": [1, 2, 3]}.items():
            await cluster.shoal(f"stack env set shop {change}")
            assert [len(old), len(new), len(setup)] == runs, change
            assert only_process(cluster, "shop_web").env["KEY"] == "b"
        assert "values of BUCKET, KEY, TAG are deleted" in await output_of(cluster, "stack rm shop")


@pytest.mark.parametrize(
    "removals",
    [["stack down shop"], ["service rm shop_db", "network rm shop_default"]],
    ids=["shoal", "docker"],
)
async def test_whoever_has_removed_a_stack_gets_its_keys_back(removals):
    async with simulated_cluster() as cluster:
        cluster.write({".env": "KEY=first"})
        db = DB | {"environment": ["POSTGRES_PASSWORD=$KEY"]}
        await deploy(cluster, "shop", {"db": db}, volumes=["data"])
        await cluster.shoal("stack env set --accept-losses shop KEY=rotated")
        ci = deploy_role("shop")
        for line in removals:
            await cluster.shoal(line, caller=ci)
        assert await cluster.settle()
        later = replace(ci, name="later")
        assert "rotated" not in await output_of(
            cluster, "stack env export shop", caller=later, code=1
        )
        await cluster.shoal("stack up shop", caller=ci)
        assert only_process(cluster, "shop_db").env["POSTGRES_PASSWORD"] == "rotated"
        assert len(cluster.view().find(Deployment)) == 3


@pytest.mark.parametrize(
    ("checkout", "name", "image", "returns"),
    [
        ("blog", "blog", "blog:2", False),
        ("blog", "web", "blog:2", False),
        ("shop", "blog", "blog:2", False),
        ("clone", "web", "web:2", True),
        ("shop", "web", "moved/web:2", True),
    ],
)
async def test_only_its_own_failure_starts_a_removed_project(checkout, name, image, returns):
    async with simulated_cluster() as cluster:
        cluster.registry.push(image, Program(exits_after_s=0.5, exit_code=1))
        with in_checkout(cluster, "shop"):
            await deploy(cluster, "shop", {"db": DB, "web": {"image": "web:1"}}, volumes=["data"])
        await cluster.shoal("stack down shop")
        services = {name: {"image": image}} | ({"db": DB} if name == "web" else {})
        with in_checkout(cluster, checkout):
            said = await deploy(
                cluster, "--rollback-on-failure shop", services, volumes=["data"], code=1
            )
        assert ("web:1" in {process.image for process in cluster.running()}) == returns
        assert ("shoal stack rollback shop" in said) != returns


@pytest.mark.parametrize("sender", [{}, {"caller": deploy_role("shop")}], ids=["admin", "role"])
async def test_a_removal_returns_when_the_tasks_have_ended(sender):
    async with simulated_cluster() as cluster:
        await deploy_worker(cluster)
        await cluster.shoal("stack rm shop", **sender)
        assert not cluster.running()
        await cluster.shoal("volume rm shop_data")


async def test_a_detached_removal_returns_at_once():
    async with simulated_cluster() as cluster:
        db, _ = await deploy_worker(cluster)
        assert "leave out --detach" in await output_of(cluster, "stack rm -d -v shop", code=2)
        await cluster.shoal("stack rm --detach shop")
        assert db.is_running
