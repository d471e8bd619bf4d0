"""Stops and starts stacks, with deployments and faults in between."""

import asyncio

import pytest

from common.model.alert import Incident
from common.model.deployment import Deployment
from common.model.node import NodeState
from manager.orchestrator.slot_tracker import LARGE
from tests.sim.cluster.steps import JOB, deploy, deploy_role, json_rows, output_of, until_node
from tests.support.cluster.backup_repository import BackupRepository
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, services, task_states
from tests.support.cluster.registry import Program

SHOP = {
    "db": {"image": "db", "volumes": ["data:/data"], "healthcheck": {"test": "true"}},
    "migrate": {
        "image": "job",
        "environment": {"KEY": "${KEY}"},
        "depends_on": {"db": {"condition": "service_healthy"}},
    },
    "web": {
        "image": "web",
        "environment": {"KEY": "${KEY}"},
        "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
        "deploy": {"labels": {"shoal.route": "shop.test:80"}},
    },
}


async def deploy_shop(cluster, **more):
    """Return a list to which each later process of the shop's images is added."""
    started = []
    cluster.registry.push("db:latest", Program(boot_s=3, on_start=started.append))
    cluster.registry.push("web:latest", Program(stop_s=3, on_start=started.append))
    cluster.registry.push("job:latest", Program(exits_after_s=2, on_start=started.append))
    cluster.write({".env": "KEY=old\n"})
    await deploy(cluster, "shop", SHOP | more, volumes=["data"])
    started.clear()
    return started


def running(cluster):
    return [process for process in cluster.running() if process.service.startswith("shop_")]


def names(processes):
    return [process.service.removeprefix("shop_") for process in processes]


def write_own_files(cluster):
    for process in running(cluster):
        process.write("/own", process.name)
    return own_files(cluster)


def own_files(cluster):
    return {process.name: process.read("/own") for process in running(cluster)}


async def test_stop_and_start_keep_order_files_replicas_and_addresses():
    async with simulated_cluster(workers=1) as cluster:
        started = await deploy_shop(cluster, agent={"image": "agent", "deploy": {"mode": "global"}})
        await cluster.shoal("service scale shop_web=3")
        files = write_own_files(cluster)
        db, webs = only_process(cluster, "shop_db"), cluster.running("shop_web")
        db.write("/data/rows", "1")
        endpoint = services(cluster)["shop_web"].endpoint

        assert "stop_grace_period: 60s" in await output_of(cluster, "stack stop -t 60 shop", code=1)
        assert own_files(cluster) == files
        await cluster.shoal("stack stop -t 1 shop")
        assert not running(cluster)
        assert db.ended_s >= max(web.ended_s for web in webs)
        assert cluster.proxies.visit("shop.test").status == 503
        assert (await json_rows(cluster, "stack ls"))[0]["Stopped"] == 4
        assert (await output_of(cluster, "stack services shop")).count("0/0 (stopped)") == 4
        assert "stopped" in await output_of(cluster, "route ls")
        await asyncio.sleep(70)
        why = await output_of(cluster, "why --check")
        assert why.count("is stopped") == 1
        assert "shoal stack start shop\n" in why
        assert "shop: is stopped" in await output_of(cluster, "why shop_web")
        for command in ("exec shop web true", "kill shop web", "kill shop"):
            refusal = await output_of(cluster, f"stack {command}", code=1)
            assert "is stopped; to start it, run: shoal stack start shop" in refusal
        assert not cluster.view().find(Incident)

        started.clear()
        await cluster.shoal("stack start shop")
        assert names(started) == ["db", "web", "web", "web"]
        assert started[1].started_s >= started[0].started_s + 3
        assert own_files(cluster) == files
        assert only_process(cluster, "shop_db").read("/data/rows") == "1"
        assert services(cluster)["shop_web"].endpoint == endpoint
        assert cluster.proxies.visit("shop.test").status == 200
        assert len(await json_rows(cluster, "stack history shop")) == 1


async def test_only_a_deployment_from_a_checkout_starts_a_stack():
    async with simulated_cluster() as cluster:
        started = await deploy_shop(cluster)
        files = write_own_files(cluster)
        await cluster.shoal("stack stop shop")
        assert "2 to create" in await output_of(cluster, "stack plan shop")
        assert (await output_of(cluster, "stack deploy shop")).endswith("of shop runs.\n")
        assert names(started) == ["db", "web"]
        assert own_files(cluster) == files

        await cluster.shoal("stack stop shop")
        started.clear()
        output = await output_of(cluster, "stack env set shop KEY=new")
        assert output.endswith("runs after: shoal stack start shop\n")
        assert not started
        assert " stored " in await output_of(cluster, "stack history shop")
        await cluster.shoal("stack start shop web")
        assert " stored " not in await output_of(cluster, "stack history shop")
        assert names(started) == ["db", "migrate", "web"]
        assert started[2].env["KEY"] == "new"
        assert {row["State"] for row in await json_rows(cluster, "stack history shop")} == {
            "succeeded"
        }
        assert started[2].started_s >= started[1].ended_s

        await cluster.shoal("service scale shop_web=0")
        output = await output_of(cluster, "stack deploy --keep-env shop")
        assert output.endswith("runs. Scaled to 0: shop_web.\n")


async def test_a_role_stops_single_services_of_its_own_stack():
    async with simulated_cluster() as cluster:
        app = {"image": "app", "depends_on": ["db"]}
        await deploy(cluster, "shop", {"db": {"image": "db"}, "app": app})
        refusal = await output_of(cluster, "stack stop shop", caller=deploy_role("blog"), code=1)
        assert "stack shop not found" in refusal
        refusal = await output_of(cluster, "stack stop shop db cache", code=1)
        assert "no service cache; it has app, db" in refusal
        assert len(running(cluster)) == 2

        await cluster.shoal("stack stop shop db", caller=deploy_role("shop"))
        only_process(cluster, "shop_app").exit(1)
        await cluster.until(lambda: names(running(cluster)) == ["app"])
        assert "shop: is partly stopped (shop_db)" in await output_of(cluster, "why shop")
        output = await output_of(cluster, "stack up --no-deps shop app")
        assert output.endswith("runs. Stopped: shop_db.\n")
        await cluster.shoal("stack start shop", caller=deploy_role("shop"))
        assert len(running(cluster)) == 2
        assert "stopped" in await output_of(cluster, "audit")


async def test_schedules_and_autoscaling_rest_also_after_a_reboot():
    async with simulated_cluster() as cluster:
        cluster.registry.push("job:latest", JOB)
        timed = {"mode": "replicated-job", "labels": {"shoal.schedule": "*/2 * * * *"}}
        scaled = {"labels": {"shoal.autoscale": "2-4", "shoal.autoscale.cpu": "0.5"}}
        file = {"job": {"image": "job", "deploy": timed}, "api": {"image": "a", "deploy": scaled}}
        await deploy(cluster, "shop", file)
        files = write_own_files(cluster)
        await cluster.shoal("stack stop shop")
        cluster["m1"].power_off()
        await cluster["m1"].start()
        await asyncio.sleep(130)
        assert not running(cluster)
        await cluster.shoal("stack start shop")
        assert own_files(cluster) == files
        assert not task_states(cluster, "shop_job")
        await cluster.until(lambda: task_states(cluster, "shop_job") == ["complete"])


async def test_a_stopped_migration_does_not_count_as_done():
    async with simulated_cluster() as cluster:
        await deploy_shop(cluster)
        cluster.write({".env": "KEY=new\n"})
        await cluster.shoal("stack deploy --detach shop")
        await cluster.until(lambda: cluster.running("shop_migrate"))
        output = await output_of(cluster, "stack stop shop migrate", caller=deploy_role("shop"))
        assert "this has ended deployment 2" in output
        await asyncio.sleep(20)
        assert only_process(cluster, "shop_web").env["KEY"] == "old"
        await cluster.shoal("stack deploy shop")
        await cluster.until(lambda: len(cluster.running("shop_web")) == 1, 30)
        assert only_process(cluster, "shop_web").env["KEY"] == "new"


async def test_a_stopped_stack_is_backed_up_and_restored_without_a_start(monkeypatch, tmp_path):
    BackupRepository(monkeypatch)
    async with simulated_cluster() as cluster:
        db = SHOP["db"] | {"deploy": {"labels": {"shoal.backup.before": "dump"}}}
        await deploy(cluster, "shop", {"db": db}, volumes=["data"])
        rows = only_process(cluster, "shop_db").path("/data/rows")
        await cluster.shoal("stack stop shop")
        rows.write_text("saved")
        await cluster.shoal(f"backup enable {tmp_path}/repository --kit {tmp_path}/kit")
        await cluster.shoal("backup run")
        rows.write_text("damaged")
        await cluster.shoal("backup restore shop")
        assert not running(cluster)
        await cluster.shoal("stack start shop")
        assert only_process(cluster, "shop_db").read("/data/rows") == "saved"


async def test_a_large_service_stops_in_the_middle_of_an_update():
    async with simulated_cluster() as cluster:
        await deploy(cluster, "shop", {"web": {"image": "web:1", "scale": LARGE}})
        await cluster.shoal("service update --detach --image web:2 shop_web")
        await cluster.until(lambda: services(cluster)["shop_web"].update_status)
        await cluster.shoal("stack stop shop")
        assert not running(cluster)
        assert services(cluster)["shop_web"].update_status.state == "updating"
        await cluster.shoal("service scale shop_web=2")
        await cluster.shoal("stack start shop")
        images = {process.name: process.image for process in running(cluster)}
        assert images == {"shop_web.1": "web:2", "shop_web.2": "web:2"}


async def test_a_lost_leader_neither_blocks_nor_undoes_a_stop():
    async with simulated_cluster(managers=3) as cluster:
        app = {"image": "app", "depends_on": ["db"], "deploy": {"mode": "global"}}
        cluster.registry.push("app:latest", Program(stop_s=5))
        await deploy(cluster, "shop", {"db": {"image": "db"}, "app": app})
        await cluster.shoal("stack stop --detach shop")
        leader = cluster.find_leader()
        leader.power_off()
        await until_node(cluster, leader.name, NodeState.DOWN)
        assert f"node {leader.name} is down" in await output_of(cluster, "stack stop shop")
        await leader.start()
        await asyncio.sleep(20)
        assert not running(cluster)
        await cluster.shoal("stack start shop")
        assert len(running(cluster)) == 4


async def test_a_stopped_stack_can_be_rolled_back_moved_and_removed():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal("swarm update --task-history-limit 0")
        started = await deploy_shop(cluster, old={"image": "web"})
        await deploy(cluster, "shop", SHOP, volumes=["data"])
        db = only_process(cluster, "shop_db")
        db.write("/data/rows", "1")
        only_process(cluster, "shop_web").write("/own", "kept")
        await cluster.shoal("stack stop shop")
        started.clear()
        await cluster.shoal("stack rollback shop")
        await cluster.shoal("volume move shop_data", "m1" if db.machine.name == "w1" else "w1")
        for machine in cluster.machines:
            await cluster.shoal("volume prune --all --force", on=machine.name)
        assert not started
        await cluster.shoal("stack start --detach shop")
        await cluster.shoal("stack stop shop")
        await cluster.shoal("stack start shop")
        assert only_process(cluster, "shop_db").read("/data/rows") == "1"
        assert only_process(cluster, "shop_web").read("/own") == "kept"
        await cluster.shoal("stack stop shop")
        await cluster.shoal("stack rm --volumes --yes shop")
        await cluster.until(lambda: "shop_db" not in services(cluster))


async def test_the_start_decides_the_outcome_of_a_stored_deployment():
    async def states():
        return {
            row["Number"]: row["State"] for row in await json_rows(cluster, "stack history shop")
        }

    async with simulated_cluster() as cluster:
        cluster.registry.push("job:bad", Program(exits_after_s=1, exit_code=1))
        await deploy_shop(cluster, migrate=SHOP["migrate"] | {"image": "job:${TAG:-latest}"})
        await cluster.shoal("stack stop shop")
        await cluster.shoal("stack env set shop TAG=bad")
        await cluster.shoal("stack env set shop KEY=new")
        await output_of(cluster, "stack start shop", code=1, caller=deploy_role("shop"))
        assert await states() == {1: "succeeded", 2: "overtaken", 3: "failed"}
        assert "has not succeeded" in await output_of(cluster, "stack rollback --to 2 shop", code=1)
        await cluster.shoal("stack rollback --accept-losses shop")
        assert only_process(cluster, "shop_web").env["KEY"] == "old"


@pytest.mark.parametrize("scale", [{"replicas": 2}, {"mode": "global"}])
async def test_start_revives_what_the_restart_policy_gave_up_on(scale):
    async with simulated_cluster() as cluster:
        cluster.registry.push("job:latest", JOB)
        app = {"image": "app", "restart": "no", "deploy": scale}
        await deploy(cluster, "shop", {"app": app, "setup": {"image": "job", "restart": "no"}})
        files = write_own_files(cluster)
        for commands in (["stop", "start"], ["start"]):
            crashed, *others = running(cluster)
            crashed.exit(1)
            await cluster.settle()
            for command in commands:
                await cluster.shoal(f"stack {command} shop", caller=deploy_role("shop"))
            assert own_files(cluster) == files
        assert all(other in running(cluster) for other in others)
        assert task_states(cluster, "shop_setup") == ["complete"]


@pytest.mark.parametrize(
    ("broken", "restart"), [("migrate", "always"), ("web", "always"), ("web", "no")]
)
async def test_start_after_a_failed_release_brings_back_what_ran(broken, restart):
    shop = SHOP | {"web": SHOP["web"] | {"restart": restart}}
    async with simulated_cluster() as cluster:
        await deploy_shop(cluster, **shop)
        files = write_own_files(cluster)
        cluster.registry.push("bad:latest", Program(exits_after_s=0.5, exit_code=1, ports=()))
        release = shop | {broken: shop[broken] | {"image": "bad"}}
        await deploy(cluster, "shop", release, volumes=["data"], code=1)
        await cluster.shoal("stack stop shop")
        assert f"shoal why shop_{broken}" in await output_of(cluster, "stack start shop")
        await asyncio.sleep(20)
        assert own_files(cluster) == files


@pytest.mark.parametrize("broken", ["migrate", "db"])
async def test_an_automatic_rollback_starts_what_the_deployment_was_to_start(broken):
    async with simulated_cluster() as cluster:
        await deploy_shop(cluster)
        cluster.registry.push("broken:1", Program(exits_after_s=1, exit_code=1))
        await cluster.shoal("stack stop shop")
        release = SHOP | {broken: SHOP[broken] | {"image": "broken:1"}}
        release["web"] = SHOP["web"] | {"image": "web:2"}
        flags = "--accept-losses --rollback-on-failure shop"
        said = await deploy(cluster, flags, release, volumes=["data"], code=1)
        assert "The stack runs deployment 1 again" in said
        assert [process.image for process in running(cluster)] == ["db:latest", "web:latest"]


async def test_the_rollback_of_one_service_starts_no_other():
    async with simulated_cluster() as cluster:
        await deploy_shop(cluster, queue={"image": "queue"})
        cluster.registry.push("broken:1", Program(exits_after_s=1, exit_code=1))
        await cluster.shoal("stack stop shop")
        release = SHOP | {"migrate": SHOP["migrate"] | {"image": "broken:1"}}
        said = await deploy(
            cluster, "--rollback-on-failure shop web", release, volumes=["data"], code=1
        )
        assert "Stopped: shop_queue." in said
        assert names(running(cluster)) == ["db", "web"]


async def test_a_change_by_dockers_api_says_how_to_start_the_service():
    async with simulated_cluster() as cluster:
        await deploy_shop(cluster)
        await cluster.shoal("stack stop shop web")
        api = cluster.manager.api.services
        web = services(cluster)["shop_web"]
        [warning] = await api.compute_warnings(web, cluster.view())
        assert warning.endswith(": shoal stack start shop web")
        assert warning in await output_of(cluster, "service scale -d shop_web=2")
        assert "stack start" not in await output_of(cluster, "stack plan shop")
        assert "stack start" not in await output_of(cluster, "stack deploy shop")


@pytest.mark.parametrize("fault", ["freeze_daemon", "kill_daemon"])
async def test_a_stop_names_the_task_that_it_could_not_stop(fault):
    async with simulated_cluster(workers=1) as cluster:
        placed = {"placement": {"constraints": ["node.hostname==w1"]}}
        await deploy(
            cluster, "shop", {"web": {"image": "web", "deploy": placed}, "db": {"image": "db"}}
        )
        getattr(cluster["w1"], fault)()
        said = await output_of(cluster, "stack stop shop")
        assert names(running(cluster)) == ["web"]
        assert "Warning: task shop_web.1 may still run" in said
        assert "shop_db.1" not in said


async def test_a_stopped_sidecar_behind_the_route_of_its_owner_is_no_error():
    async with simulated_cluster() as cluster:
        cluster.registry.push("vpn:1", Program(ports=()))
        route = {"labels": {"shoal.route": "shop.test:80"}}
        vpn = {"image": "vpn:1", "ports": ["8080:80"], "deploy": route}
        await deploy(
            cluster, "shop", {"vpn": vpn, "app": {"image": "app", "network_mode": "service:vpn"}}
        )
        await cluster.shoal("stack stop shop app")
        for _ in range(120):
            cluster.proxies.visit("shop.test", times=5)
            await asyncio.sleep(1)
        said = await output_of(cluster, "why --check")
        assert "shoal stack start shop" in said
        assert "0.0.0.0" not in said


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_a_failed_rename_of_a_volume_needs_consent_again(is_stopped):
    def files(image, volume):
        web = {"image": image, "volumes": [f"{volume}:/files"]}
        return {"web": web | {"deploy": {"update_config": {"order": "start-first"}}}}

    async with simulated_cluster() as cluster:
        cluster.registry.push("web:broken", Program(exits_after_s=0.5, exit_code=1, ports=()))
        await deploy(cluster, "shop", files("web:1", "old"), volumes=["old"])
        only_process(cluster, "shop_web").write("/files/invoice", "1")
        broken = files("web:broken", "new")
        await deploy(cluster, "--accept-losses shop", broken, volumes=["new"], code=1)
        if is_stopped:
            await cluster.shoal("stack stop shop")
        said = await deploy(cluster, "shop", files("web:2", "new"), volumes=["new"], code=1)
        assert "shop_old" in said
        assert "--accept-losses" in said


async def test_a_stop_does_not_clear_a_release_that_crashed_later():
    def is_blamed():
        return any(one.number == 2 and one.failed_at for one in cluster.view().find(Deployment))

    async with simulated_cluster() as cluster:
        cluster.registry.push("app:2", Program(exits_after_s=20, exit_code=1))
        for tag in (1, 2):
            await deploy(cluster, "shop", {"app": {"image": f"app:{tag}"}})
        await cluster.until(is_blamed, 200)
        await cluster.shoal("stack stop shop")
        await deploy(cluster, "shop", {"app": {"image": "app:3"}})
        assert is_blamed()


async def test_a_stopped_service_lacks_no_node():
    agent = {"image": "agent", "deploy": {"mode": "global"}, "environment": ["A=${A:-1}"]}
    async with simulated_cluster(workers=1) as cluster:
        await deploy(cluster, "shop", {"agent": agent})
        await cluster.shoal("node update --availability drain w1")
        assert "fewer tasks" in await output_of(cluster, "stack env set shop A=2")
        await cluster.shoal("stack stop shop")
        assert "fewer tasks" not in await output_of(cluster, "stack env set shop A=3")


async def test_a_task_that_waits_for_a_stopped_migration_says_how_to_start_that():
    waits = {"migrate": {"condition": "service_completed_successfully"}}
    shop = {"migrate": {"image": "job"}, "web": {"image": "web", "depends_on": waits}}
    async with simulated_cluster() as cluster:
        cluster.registry.push("job:latest", Program(exits_after_s=20))
        await deploy(cluster, "-d shop", shop)
        await cluster.until(lambda: running(cluster))
        await cluster.shoal("stack stop shop migrate")
        await asyncio.sleep(5)
        why = (await cluster.attempt("why shop_web")).output
        assert "shoal stack start shop shop_migrate" in why
        await cluster.shoal("stack start shop shop_migrate")
        await cluster.until(lambda: names(running(cluster)) == ["web"], 60)
