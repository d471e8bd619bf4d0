"""Tests `stack ps`, `kill` and `outdated`, and `restart: true` in `depends_on`."""

import re
import signal

import pytest

from common.compose.stack_labels import RESTART_WITH
from common.model.cluster import Cluster
from common.model.service import Service
from common.release_versions import FLOOR
from manager.store.release_gates import GATES, Gate
from tests.sim.cluster.steps import (
    JOB,
    change_program,
    crash,
    deploy,
    deploy_role,
    json_rows,
    output_of,
)
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program, Registry

CHECK = {"test": ["CMD", "check"], "interval": "1s", "retries": 1, "start_period": "9s"}
WITH_DB = {"db": {"condition": "service_healthy", "restart": True}}
MIGRATED = {"migrate": {"condition": "service_completed_successfully"}}


async def started_by(cluster, step):
    """Return the services that get a new process during `step`, in that order."""
    before = len(cluster.started)
    await step
    assert await cluster.settle(1)
    return [process.service.removeprefix("shop_") for process in cluster.started[before:]]


async def test_readers_take_the_only_stack_unless_the_project_names_one():
    readers = ("ps", "services", "logs", "history", "inspect", "env ls", "env export", "env get A")
    web = {"web": {"image": "web:1"}}
    async with simulated_cluster() as cluster:
        await deploy(cluster, "shop", web)
        await cluster.shoal("stack env set shop A=1")
        for command in readers:
            assert "Using the only stack, shop." in await output_of(cluster, f"stack {command}")
        for command in ("deploy", "plan", "stop", "kill", "restart", "rm", "env get shop A B"):
            await output_of(cluster, f"stack {command}", code=2)
        await output_of(cluster, "stack ps web", code=1)

        cluster.write({".env": "COMPOSE_PROJECT_NAME=blog\n"})
        assert "blog" in await output_of(cluster, "stack ps", code=1)

        cluster.write({".env": ""})
        await deploy(cluster, "blog", web)
        for command in readers:
            assert "stacks: blog, shop" in await output_of(cluster, f"stack {command}", code=2)


@pytest.mark.parametrize(
    ("files", "code", "said"),
    [
        pytest.param({".env": "COMPOSE_PROJECT_NAME=blog\n"}, 1, "blog", id="no compose file"),
        pytest.param({"compose.yaml": "name: blog\nservices: [\n"}, 2, "STACK", id="a typo"),
        pytest.param({}, 0, "A=secret", id="nothing names a stack"),
    ],
)
async def test_a_reader_takes_no_other_stack_than_the_one_that_is_named_here(files, code, said):
    async with simulated_cluster() as cluster:
        await deploy(cluster, "shop", {"web": {"image": "web:1"}})
        await cluster.shoal("stack env set shop A=secret")
        (cluster.project / "compose.yaml").unlink()
        cluster.write(files)
        assert said in await output_of(cluster, "stack env export", code=code)


async def test_ps_shows_health_and_ports_and_readers_take_the_name_from_the_project():
    db = {"image": "db:1", "healthcheck": CHECK, "deploy": {"labels": {"shoal.stateful": "on"}}}
    async with simulated_cluster() as cluster:
        assert "name the STACK" in await output_of(cluster, "stack ps", code=2)
        await deploy(cluster, "shop", {"db": db, "web": {"image": "web:1", "ports": ["8080:80"]}})

        heading, *rows = (await output_of(cluster, "stack ps shop")).splitlines()
        assert heading.endswith("PORTS")
        assert [row.split()[-1] for row in rows] == ["ago", "ago"]
        template = "stack ps shop --format '{{.Health}}|{{.Ports}}|{{.Published}}'"
        assert await output_of(cluster, template) == "healthy||\n||*:8080->80/tcp\n"
        _, row = (await output_of(cluster, "stack ps shop web")).splitlines()
        assert row.endswith("*:8080->80/tcp")
        assert "it has db, web" in await output_of(cluster, "stack ps shop wbe", code=1)

        cluster.write({".env": "COMPOSE_PROJECT_NAME=shop\n"})
        for command in ("services", "logs", "history", "inspect", "env ls", "env export"):
            await cluster.shoal(f"stack {command}")
        for command in ("kill", "restart", "rm", "rollback"):
            await output_of(cluster, f"stack {command}", code=2)
        await output_of(cluster, "stack ps ''", code=1)

        change_program(only_process(cluster, "shop_db"), is_healthy=False)
        await cluster.settle()
        assert " unhealthy\n" in await output_of(cluster, "stack ps")

        await cluster.shoal("stack stop shop web")
        assert "shoal stack start shop web" in await output_of(cluster, "stack ps")


async def test_a_signal_reaches_each_task_or_the_command_fails(monkeypatch):
    async def kill(arguments, code=0, **options):
        return await output_of(cluster, f"stack kill {arguments}", code=code, **options)

    services = {
        "web": {"image": "web:1", "deploy": {"mode": "global"}},
        "db": {"image": "db:1"},
        "idle": {"image": "db:1", "deploy": {"replicas": 0}},
    }
    async with simulated_cluster(workers=1) as cluster:
        await deploy(cluster, "shop", services)
        web = {process.machine.name: process for process in cluster.running("shop_web")}
        assert "Invalid signal: HOP" in await kill("-s HOP shop", 1)
        assert "has no service wbe" in await kill("shop web wbe", 1)
        assert "shop_idle has no running task" in await kill("shop idle", 1)
        await kill("-s '' shop", 2)
        await kill("shop", 1, caller=deploy_role("blog"))
        with monkeypatch.context() as patch:
            patch.setitem(GATES, "task_signals", Gate("99.0.0", "signals"))
            assert "shoal node upgrade" in await kill("shop", 1)

        said = await kill("-s HUP shop web shop_web", caller=deploy_role("shop"))
        assert said.count("shop_web.") == 2
        assert [process.signals for process in web.values()] == [[signal.SIGHUP]] * 2
        assert await cluster.settle()
        assert re.search("ci +kill +service shop_web .*HUP", await output_of(cluster, "audit"))

        db = only_process(cluster, "shop_db")
        assert "shoal stack stop shop db" in await kill("shop db")
        assert db.signals == [signal.SIGKILL]
        await cluster.until(lambda: cluster.running("shop_db"))

        cluster["w1"].cut_off()
        assert "node w1" in await kill("-s HUP shop web", 1)
        assert (len(web["m1"].signals), len(web["w1"].signals)) == (2, 1)


async def test_outdated_names_moved_tags_without_a_pull_and_its_commands_take_them(monkeypatch):
    methods = set()
    answer = Registry._answer

    async def record(registry, request):
        if "/manifests/" in request.path:
            methods.add(request.method)
        return await answer(registry, request)

    monkeypatch.setattr(Registry, "_answer", record)
    async with simulated_cluster() as cluster:
        registry = cluster.registry
        registry.push("migrate:1", JOB)
        services = {
            "db": {"image": "db:1", "deploy": {"labels": {"shoal.stateful": "on"}}},
            "migrate": {"image": "migrate:1"},
            "pinned": {"image": f"db:1@{registry.digest_of('db:1')}"},
            "web": {"image": "web:1", "depends_on": MIGRATED},
        }
        await deploy(cluster, "shop", services)
        registry.push("db:1")
        registry.push("migrate:1", JOB)
        methods.clear()
        rows = await json_rows(cluster, "stack outdated", caller=deploy_role("shop"))
        assert methods == {"HEAD"}
        assert [row["Services"] for row in rows] == [["shop_db"], ["shop_migrate"]]
        assert await json_rows(cluster, "stack outdated", caller=deploy_role("blog")) == []

        for row in rows:
            await cluster.shoal(row["Command"].removeprefix("shoal "))
        rows = await json_rows(cluster, "stack outdated --all shop")
        assert sorted(row["State"] for row in rows) == [*["current"] * 3, "pinned"]

        statuses = "stack outdated shop --format '{{.Image}} {{.State}}'"
        await cluster.shoal("service update -d --no-resolve-image --image db:1 shop_pinned")
        registry.remove("web:1")
        result = await cluster.attempt(statuses)
        assert (result.exit_code, result.stdout) == (1, "db:1 unknown\nweb:1 unknown\n")
        registry.is_down = True
        assert (await output_of(cluster, statuses, code=1)).count("unknown") == 4


async def test_a_dependent_restarts_after_its_dependency_but_not_after_a_crash():
    async def typed(line):
        return await started_by(cluster, cluster.shoal(f"stack {line}"))

    with_app = {"app": {"condition": "service_started", "restart": True}}
    services = {
        "front": {"image": "web:1", "depends_on": with_app},
        "app": {"image": "web:1", "depends_on": WITH_DB},
        "other": {"image": "web:1", "depends_on": ["db"]},
        "db": {"image": "db:1", "healthcheck": CHECK, "environment": ["A=${A:-1}"]},
    }
    async with simulated_cluster() as cluster:
        cluster.registry.push("db:1", Program(boot_s=3))
        await deploy(cluster, "shop", services)
        assert await typed("restart shop db") == ["db", "app", "front"]
        assert await typed("restart --no-deps shop db") == ["db"]
        assert await started_by(cluster, crash(cluster, only_process(cluster, "shop_db"))) == ["db"]

        cluster.write({".env": "A=2\n"})
        plan = await output_of(cluster, "stack plan shop")
        assert "shop_app (restarts with shop_db)" in plan
        assert "shop_app.1" in plan
        assert await typed("deploy shop") == ["db", "app"]
        db, app = cluster.started[-2:]
        assert app.started_s >= db.started_s + db.program.boot_s
        assert "Nothing differs" in await output_of(cluster, "stack deploy shop")
        assert await typed("rollback shop") == ["db", "app"]


async def test_a_deployment_that_replaces_and_starts_a_stopped_dependency_restarts_its_user():
    async def after_stop(line, **options):
        await cluster.shoal("stack stop shop db")
        return await started_by(cluster, cluster.shoal(f"stack {line}", **options))

    services = {
        "app": {"image": "web:1", "depends_on": WITH_DB},
        "db": {"image": "db:1", "healthcheck": CHECK, "environment": ["A=${A:-1}"]},
    }
    async with simulated_cluster() as cluster:
        await deploy(cluster, "shop", services)
        assert await after_stop("deploy shop") == ["db"]
        assert await after_stop("deploy shop", env={"A": "2"}) == ["db", "app"]
        assert await after_stop("rollback shop") == []


async def test_a_restart_outlasts_a_failed_deployment_and_needs_new_tasks_of_the_dependency():
    async def deployed(arguments="shop", **options):
        step = deploy(cluster, arguments, services, caller=deploy_role("shop"), **options)
        return await started_by(cluster, step)

    services = {
        "db": {"image": "db:1", "healthcheck": CHECK, "deploy": {"labels": {"team": "b"}}},
        "migrate": {"image": "migrate:1", "depends_on": ["db"]},
        "app": {"image": "web:1", "depends_on": WITH_DB | MIGRATED},
    }
    async with simulated_cluster() as cluster:
        cluster.registry.push("migrate:1", JOB)
        await deployed()
        services["db"]["deploy"] = {"labels": {"team": "a"}}
        assert await deployed() == ["migrate"]

        services["db"]["image"] = "db:2"
        cluster.registry.push("migrate:1", Program(exits_after_s=0.5, exit_code=1))
        assert await deployed(code=1) == ["db", "migrate"]
        assert await deployed(code=1) == ["migrate"]
        cluster.registry.push("migrate:1", JOB)
        assert await deployed() == ["migrate", "app"]

        services["db"]["image"] = "db:3"
        assert await deployed("shop db") == ["db"]

        await cluster.shoal("stack stop shop app")
        assert await started_by(cluster, cluster.shoal("stack restart shop db")) == ["db"]
        assert await started_by(cluster, cluster.shoal("stack restart shop app")) == ["app"]


async def test_a_restart_starts_a_stopped_dependency_only_for_a_due_migration():
    async def typed(line):
        return await started_by(cluster, cluster.shoal(f"stack {line}", caller=role))

    role = deploy_role("shop")
    services = {
        "db": {"image": "db:1"},
        "migrate": {"image": "migrate:1", "depends_on": ["db"], "environment": ["A=${A:-1}"]},
        "app": {"image": "web:1", "depends_on": MIGRATED},
    }
    async with simulated_cluster() as cluster:
        cluster.registry.push("migrate:1", JOB)
        await deploy(cluster, "shop", services, caller=role)
        await typed("stop shop")
        assert await typed("restart shop app") == ["app"]
        await typed("stop shop")
        await typed("env set shop A=2")
        assert await typed("restart shop app") == ["db", "migrate", "app"]


async def test_a_new_label_for_restarts_runs_no_migration_and_is_no_step_for_a_rollback():
    def project(image):
        db = {"my.db": {"condition": "service_started", "restart": True}}
        return {
            "my.db": {"image": "db:1"},
            "migrate": {"image": "migrate:1", "depends_on": db},
            "app": {"image": image, "depends_on": db | MIGRATED, "links": ["my.db"]},
        }

    async with simulated_cluster() as cluster:
        cluster.registry.push("migrate:1", JOB)
        await cluster.shoal("swarm update --upgrade hold")
        await cluster.manager.store.update(lambda tx: tx.change(tx.find(Cluster)[0], release=FLOOR))
        for image in ("web:1", "web:2"):
            await deploy(cluster, "shop", project(image))
        assert all(RESTART_WITH not in app.spec.labels for app in cluster.view().find(Service))
        await cluster.shoal("swarm update --upgrade finish")
        await cluster.until(lambda: cluster.view().find(Cluster)[0].release != FLOOR, 30)
        assert not await started_by(cluster, deploy(cluster, "shop", project("web:2")))
        restart = cluster.shoal("stack restart shop my.db")
        assert await started_by(cluster, restart) == ["my-db", "app"]
        await cluster.shoal("stack rollback shop")
        assert only_process(cluster, "shop_app").image == "web:1"
