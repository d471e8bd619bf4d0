"""Deploys, plans and runs single services of a compose file."""

import asyncio
import contextlib
import json
from unittest.mock import AsyncMock

import pytest

from cli.commands.stacks import stack_run
from common.model.secret import Secret
from common.readiness_verdict import EXIT_CODES, VerdictState
from manager.deployments import history
from manager.deployments.compose_rules import is_from_compose_file
from node.api.server import hijack
from tests.sim.cluster.steps import JOB, deploy, deploy_role, in_checkout, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, services
from tests.support.cluster.registry import Program

DOCKERFILE = 'FROM scratch\nCOPY Dockerfile /\nCMD ["serve"]\n'


@pytest.fixture
async def cluster():
    async with simulated_cluster() as cluster:
        yield cluster


def write_release(cluster, number):
    shared = {"secrets": ["key"], "environment": {"LEVEL": "${LEVEL}", "PRICE": "$$5"}}
    worker = {"image": "worker:${TAG}", "env_file": "worker.env", "command": f"{number} $LEVEL"}
    file = {
        "services": {"web": {"image": f"web:{number}", **shared}, "worker": worker | shared},
        "secrets": {"key": {"file": "key"}},
    }
    cluster.write({"compose.yaml": json.dumps(file), "key": f"key{number}"})
    cluster.write({".env": "LEVEL=info\n", "worker.env": f"QUEUE={number}\n"})


async def test_only_a_checkout_ships_what_was_left_out(cluster):
    def worker():
        process = only_process(cluster, "shop_worker")
        words = services(cluster)["shop_worker"].spec.task_template.container_spec.args
        return process.image, process.read("/run/secrets/key"), process.env["QUEUE"], *words

    with in_checkout(cluster, "first"):
        write_release(cluster, 1)
        await cluster.shoal("stack deploy shop", env={"TAG": "1"})
    untouched = only_process(cluster, "shop_worker")
    write_release(cluster, 2)
    assert "shop_worker" not in await output_of(cluster, "stack plan shop web")
    await cluster.shoal("stack deploy shop web")  # without the worker's TAG
    assert only_process(cluster, "shop_web").read("/run/secrets/key") == "key2"
    assert untouched.is_running
    assert "Changed since" not in await output_of(cluster, "stack history shop")

    await cluster.shoal("stack env set shop LEVEL=debug")
    assert worker() == ("worker:1", "key1", "1", "1", "debug")
    await cluster.shoal("stack deploy --accept-losses shop", env={"TAG": "2"})
    assert worker() == ("worker:2", "key2", "2", "2", "debug")
    await cluster.shoal("stack rollback shop")
    assert worker() == ("worker:1", "key1", "1", "1", "debug")
    assert only_process(cluster, "shop_web").read("/run/secrets/key") == "key2"


async def test_names_dependencies_and_profiles_choose_the_services(cluster, monkeypatch):
    monkeypatch.setattr(history, "KEPT", 1)
    cluster.registry.push("migrate:1", JOB)
    completed = {"migrate": {"condition": "service_completed_successfully"}}
    file = {
        "db": {"image": "db:1"},
        "migrate": {"image": "migrate:1", "depends_on": ["db"]},
        "web": {"image": "web:1", "depends_on": completed},
        "unbuildable": {"build": "missing"},
        "debug": {"image": "debug:1", "profiles": ["tools"]},
    }
    assert "no service 'wbe'" in await deploy(cluster, "shop wbe", file, code=1)
    await deploy(cluster, "--no-deps shop web", file)
    assert [process.service for process in cluster.running()] == ["shop_web"]
    await deploy(cluster, "shop migrate", file)
    assert services(cluster)["shop_migrate"].spec.mode.is_job
    del file["web"]
    assert "--profile" in await deploy(cluster, "shop debug", file)
    assert services(cluster).keys() == {"shop_db", "shop_migrate", "shop_web", "shop_debug"}
    # Otherwise a service would stop keeping its files once its deployment has left the history.
    assert [past.number for past in history.list_deployments(cluster.view(), "shop")] == [3, 2]
    assert is_from_compose_file(cluster.view(), services(cluster)["shop_web"])
    mistaken = await deploy(cluster, "--detach db", {"db": file["db"]})
    assert "run: shoal stack deploy shop db" in mistaken


async def test_services_with_changed_files_in_one_volume_are_deployed_together(cluster):
    file = {name: {"image": f"{name}:1", "volumes": ["./site:/site"]} for name in ("web", "cron")}
    cluster.write({"site/index.html": "first"})
    await deploy(cluster, "shop", file)
    await deploy(cluster, "shop web", file)
    cluster.write({"site/index.html": "second"})
    assert "add cron to the services" in await deploy(cluster, "shop web", file, code=1)
    await deploy(cluster, "shop web cron", file)


async def test_what_a_role_has_written_for_another_service_keeps_its_limits(cluster):
    file = {"web": {"image": "web:1"}, "worker": {"image": "a:1", "cap_add": ["${CAP:-CHOWN}"]}}
    await deploy(cluster, "shop worker", file, caller=deploy_role("shop"))
    await deploy(cluster, "shop web", {"web": {"image": "web:1", "cap_add": ["SYS_ADMIN"]}})
    assert "its limits apply" in await output_of(
        cluster, "stack env set shop CAP=SYS_ADMIN", code=1
    )


def wait_for_command(client, id, *, tty):
    """Stand in for the terminal, which needs a real socket."""
    raw, _ = client.hijack(f"/shoal/exec/{id}/start", {})
    with contextlib.closing(raw):
        while raw.recv(4096):
            pass
    return {"ExitCode": 0}


@pytest.mark.parametrize("sender", [{}, {"caller": deploy_role("shop")}], ids=["admin", "role"])
async def test_a_service_of_an_inactive_profile_runs_without_a_deployment(
    cluster, sender, monkeypatch
):
    monkeypatch.setattr(stack_run, "_relay", wait_for_command)
    monkeypatch.setattr(hijack._Connection, "head_taken", AsyncMock())
    monkeypatch.setattr(hijack._Connection, "watch", lambda *_: asyncio.Event().wait())
    seed = {
        "build": "seed",
        "profiles": ["tools"],
        "environment": {"PASSWORD": "${PASSWORD}"},
        "volumes": ["./rows.sql:/rows.sql:ro", "data:/data"],
    }
    file = {"web": {"image": "web:1", "volumes": ["data:/data"]}, "seed": seed}
    file["root"] = {"image": "web:1", "profiles": ["tools"], "cap_add": ["SYS_ADMIN"]}
    cluster.write({"seed/Dockerfile": DOCKERFILE, "rows.sql": "rows", ".env": "PASSWORD=real"})
    await deploy(cluster, "shop", file, volumes=["data"], **sender)
    cluster.write({".env": "PASSWORD=local"})

    def run(process):
        process.program = JOB
        process.write("/data/seeded", f"{process.read('/rows.sql')} {process.env['PASSWORD']}")

    cluster.on_start = run
    assert (await cluster.shoal("stack run shop seed", **sender)).stdout == ""
    assert only_process(cluster, "shop_web").read("/data/seeded") == "rows real"
    await cluster.until(lambda: len(services(cluster)) == 1 and not cluster.view().find(Secret))
    assert len(history.list_deployments(cluster.view(), "shop")) == 1
    assert "not found" in await output_of(cluster, "stack run shop sede", code=1, **sender)
    if sender:
        assert "CapabilityAdd" in await output_of(cluster, "stack run shop root", code=1, **sender)


@pytest.mark.parametrize(("deployed", "other"), [("never", "always"), ("always", "never")])
async def test_an_inactive_service_is_looked_up_like_its_stack(
    cluster, monkeypatch, deployed, other
):
    monkeypatch.setattr(stack_run, "_relay", lambda *_, **__: {"ExitCode": 0})
    file = {"web": {"image": "web:1"}, "seed": {"image": "seed:1", "profiles": ["tools"]}}
    await deploy(cluster, f"--resolve-image {deployed} shop", file)
    cluster.registry.is_down = True  # so a lookup prints a warning with the image
    for flag, when in (("", deployed), (f"--resolve-image {other}", other)):
        output = await output_of(cluster, f"stack run {flag} shop seed")
        assert ("seed:1" in output) == (when == "always")


def images(cluster):
    return sorted(process.image for process in cluster.running())


async def test_the_rollback_of_one_service_undoes_nothing_else(cluster):
    cluster.registry.push("web:2", Program(exits_after_s=0.5, exit_code=1))
    write_release(cluster, 1)
    await cluster.shoal("stack deploy shop", env={"TAG": "1"})
    await cluster.shoal("service update --image worker:hotfix shop_worker")
    await cluster.shoal("service scale shop_worker=2")
    workers = cluster.running("shop_worker")
    write_release(cluster, 2)
    file = json.loads((cluster.project / "compose.yaml").read_text())
    file["services"]["cache"] = {"image": "cache:1"}
    cluster.write({"compose.yaml": json.dumps(file)})
    said = await output_of(cluster, "stack deploy --rollback-on-failure shop web cache", code=1)
    assert "runs deployment 1 again" in said
    assert await cluster.settle()
    assert cluster.running("shop_worker") == workers
    assert only_process(cluster, "shop_web").read("/run/secrets/key") == "key1"

    await cluster.shoal("stack env set shop LEVEL=debug")
    assert images(cluster) == ["web:1", "worker:hotfix", "worker:hotfix"]
    assert {process.read("/run/secrets/key") for process in cluster.running()} == {"key1"}


CRASHES = Program(exits_after_s=0.5, exit_code=1)
STATEFUL = {"deploy": {"labels": {"shoal.stateful": "on"}}}


@pytest.mark.parametrize("attempts_without_rollback", [0, 1])
async def test_a_service_goes_back_although_another_has_failed_the_first_deployment(
    cluster, attempts_without_rollback
):
    for image in ("api:1", "web:2", "web:3"):
        cluster.registry.push(image, CRASHES)
    file = {"web": {"image": "web:1"}, "api": {"image": "api:1"}}
    await deploy(cluster, "shop", file, code=1)
    api = services(cluster)["shop_api"].spec
    for _ in range(attempts_without_rollback):
        await deploy(cluster, "shop", file | {"web": {"image": "web:2"}}, code=1)
    file["web"] = {"image": "web:3"}
    said = await deploy(cluster, "--rollback-on-failure shop web", file, code=1)
    assert "runs deployment 1 again" in said
    assert only_process(cluster, "shop_web").image == "web:1"
    assert services(cluster)["shop_api"].spec == api


@pytest.mark.parametrize(("broken", "named"), [(["api:1"], ""), (["api:1", "web:1"], "web")])
async def test_no_automatic_rollback_ships_a_first_release_that_has_failed(cluster, broken, named):
    for image in (*broken, "web:2"):
        cluster.registry.push(image, CRASHES)
    file = {"web": {"image": "web:1"}, "api": {"image": "api:1"}}
    await deploy(cluster, "shop", file, code=1)
    file["web"] = {"image": "web:2"}
    said = await deploy(cluster, f"--rollback-on-failure shop {named}", file, code=1)
    assert "it was not rolled back" in said


@pytest.mark.parametrize("is_automatic", [True, False])
async def test_a_first_release_that_has_failed_does_not_return_with_the_success_of_another(
    cluster, is_automatic
):
    for image in ("web:1", "api:2"):
        cluster.registry.push(image, CRASHES)
    file = {"web": {"image": "web:1"}, "api": {"image": "api:1"}}
    await deploy(cluster, "shop", file, code=1)
    await deploy(cluster, "shop api", file | {"api": {"image": "api:1", "environment": ["A=1"]}})
    file = {"web": {"image": "web:2"}, "api": {"image": "api:2"}}
    await deploy(cluster, "--rollback-on-failure " * is_automatic + "shop", file, code=1)
    if not is_automatic:
        await cluster.shoal("stack rollback shop")
    assert await cluster.settle()
    assert images(cluster) == ["api:1", "web:2"]


@pytest.mark.parametrize("part", ["secrets", "networks", "depends_on"])
async def test_a_fix_that_needs_more_than_the_target_has_goes_back_with_the_others(cluster, part):
    for image in ("web:1", "api:2"):
        cluster.registry.push(image, CRASHES)
    file = {"web": {"image": "web:1"}, "api": {"image": "api:1"}}
    await deploy(cluster, "shop", file, code=1)
    await deploy(cluster, "shop api", file | {"api": {"image": "api:1", "environment": ["A=1"]}})
    file = {"web": {"image": "web:2", part: ["new"]}, "api": {"image": "api:2"}}
    project = {
        "secrets": {"services": file, "secrets": {"new": {"file": "key"}}},
        "networks": {"services": file, "networks": {"new": {}}},
        "depends_on": {"services": file | {"new": {"image": "db:1"}}},
    }
    cluster.write({"compose.yaml": json.dumps(project[part]), "key": "key"})
    await output_of(cluster, "stack deploy --rollback-on-failure shop", code=1)
    await asyncio.sleep(30)
    assert only_process(cluster, "shop_api").image == "api:1"
    assert "web:2" not in images(cluster)


@pytest.mark.parametrize(("added", "returns"), [("web:1", True), ("web:broken", False)])
async def test_a_service_that_a_failed_deployment_has_added_goes_back_if_it_has_worked(
    cluster, added, returns
):
    for image in ("api:2", "web:broken", "web:2"):
        cluster.registry.push(image, CRASHES)
    await deploy(cluster, "shop", {"api": {"image": "api:1"}})
    file = {"web": {"image": added}, "api": {"image": "api:2"}}
    await deploy(cluster, "shop", file, code=1)
    api = services(cluster)["shop_api"].spec
    file["web"] = {"image": "web:2"}
    await deploy(cluster, "--rollback-on-failure shop web", file, code=1)
    assert [process.image for process in cluster.running("shop_web")] == [added] * returns
    assert ("shop_web" in services(cluster)) == returns
    assert services(cluster)["shop_api"].spec == api


async def test_an_automatic_rollback_revives_no_release_from_before_a_removal(cluster):
    for image in ("api:1", "web:2"):
        cluster.registry.push(image, CRASHES)
    await deploy(cluster, "shop", {"web": {"image": "web:1"}, "api": {"image": "api:1"}}, code=1)
    file = {"api": {"image": "api:2"}}
    await deploy(cluster, "--prune shop", file)
    await deploy(
        cluster, "--rollback-on-failure shop web", file | {"web": {"image": "web:2"}}, code=1
    )
    assert list(services(cluster)) == ["shop_api"]


def with_database(*, db, web, api):
    level = {"environment": ["LEVEL=${LEVEL:-info}"]}
    return {
        "db": {"image": f"db:{db}", "volumes": ["data:/data"], **level},
        "web": {"image": f"web:{web}", "depends_on": ["db"], **level},
        "api": {"image": f"api:{api}"},
    }


async def release(cluster, arguments, file, code=1):
    said = await deploy(cluster, arguments, file, code=code, volumes=["data"])
    await asyncio.sleep(30)
    return said


async def fail_after_a_new_database(cluster, first_api=1):
    for image in ("api:broken", "web:2", "web:3"):
        cluster.registry.push(image, CRASHES)
    first = with_database(db=1, web=1, api=first_api)
    await release(cluster, "shop", first, code=int(first_api == "broken"))
    await release(cluster, "shop", with_database(db=2, web=2, api=2))


async def roll_web_back(cluster):
    file = with_database(db=2, web=3, api=2)
    return await release(cluster, "--rollback-on-failure shop web", file)


@pytest.mark.parametrize("first_api", [1, "broken"])
async def test_a_working_dependency_that_was_not_changed_keeps_its_release(cluster, first_api):
    await fail_after_a_new_database(cluster, first_api)
    database = only_process(cluster, "shop_db")
    assert "Not rolled back: shop_api, shop_db." in await roll_web_back(cluster)
    assert images(cluster) == ["api:2", "db:2", "web:1"]
    assert database.is_running


async def test_a_variable_does_not_take_back_the_dependency_that_a_rollback_has_kept(cluster):
    await fail_after_a_new_database(cluster)
    await roll_web_back(cluster)
    await cluster.shoal("stack env set shop LEVEL=debug")
    assert images(cluster) == ["api:2", "db:2", "web:1"]
    assert only_process(cluster, "shop_db").env["LEVEL"] == "debug"


async def test_a_stopped_dependency_starts_with_the_release_that_it_has(cluster):
    await fail_after_a_new_database(cluster)
    await cluster.shoal("stack stop shop")
    await roll_web_back(cluster)
    assert images(cluster) == ["db:2", "web:1"]


async def fail_without_others(cluster, arguments):
    for image in ("web:2", "web:3"):
        cluster.registry.push(image, CRASHES)
    for web, words in enumerate(("shop", "shop", f"--rollback-on-failure {arguments}"), start=1):
        file = with_database(db=min(web, 2), web=web, api=1)
        del file["api"]
        said = await release(cluster, words, file, code=int(web > 1))
    return said


async def test_a_working_dependency_keeps_its_release_in_a_stack_without_others(cluster):
    assert "Not rolled back: shop_db." in await fail_without_others(cluster, "shop web")
    assert images(cluster) == ["db:2", "web:1"]
    await cluster.shoal("stack env set shop LEVEL=debug")
    assert images(cluster) == ["db:2", "web:1"]


async def test_a_deployment_that_names_no_service_goes_back_as_a_whole(cluster):
    await fail_without_others(cluster, "shop")
    assert images(cluster) == ["db:1", "web:1"]


async def test_the_rollback_of_one_service_starts_no_other_of_a_removed_stack(cluster):
    cluster.registry.push("web:2", CRASHES)
    await release(cluster, "shop", with_database(db=1, web=1, api=1), code=0)
    await cluster.shoal("stack rm shop")
    await release(cluster, "--rollback-on-failure shop web", with_database(db=1, web=2, api=1))
    assert images(cluster) == ["db:1", "web:1"]


@pytest.mark.parametrize("web", [2, 3], ids=["repeated", "changed"])
async def test_a_named_service_that_was_not_changed_keeps_its_release_if_it_has_data(cluster, web):
    def file(**releases):
        stack = with_database(**releases)
        del stack["web"]["depends_on"]
        return stack | {"other": {"image": "other:1"}}

    for image in ("web:2", "web:3"):
        cluster.registry.push(image, CRASHES)
    await release(cluster, "shop", file(db=1, web=1, api=1), code=0)
    await release(cluster, "shop", file(db=2, web=2, api=2))
    said = await release(
        cluster, "--rollback-on-failure shop web db api", file(db=2, web=web, api=2)
    )
    assert images(cluster) == ["api:1", "db:2", "other:1", "web:1"]
    assert "Not rolled back: shop_db." in said


@pytest.mark.parametrize("has_job", [False, True])
async def test_an_app_with_uploads_goes_back_if_only_it_can_be_to_blame(cluster, has_job):
    def file(number):
        db = {"image": f"db:{number}", **STATEFUL}
        web = {"image": f"web:{number}", "volumes": ["data:/uploads"]}
        stack = {"db": db, "web": web, "api": {"image": f"api:{number}"}}
        if has_job:
            stack["migrate"] = {"image": "migrate:1"}
            web["depends_on"] = {"migrate": {"condition": "service_completed_successfully"}}
        return stack

    cluster.registry.push("migrate:1", JOB)
    cluster.registry.push("api:2", CRASHES)
    await release(cluster, "shop", file(1), code=0)
    await release(cluster, "shop", file(2))

    def crash(process):
        if process.image == "web:2":
            process.program = CRASHES

    cluster.on_start = crash
    only_process(cluster, "shop_web").exit(1)
    await asyncio.sleep(30)
    await release(cluster, "--rollback-on-failure shop web db", file(2))
    assert {"db:2", "web:1"} <= set(images(cluster))


async def test_a_dependency_that_has_never_worked_goes_back(cluster):
    for image in ("db:2", "web:2"):
        cluster.registry.push(image, CRASHES)
    await release(cluster, "shop", with_database(db=1, web=1, api=1), code=0)
    await release(cluster, "shop", with_database(db=2, web=1, api=1))
    await release(cluster, "--rollback-on-failure shop web", with_database(db=2, web=2, api=1))
    assert images(cluster) == ["api:1", "db:1", "web:1"]


async def test_a_rollback_names_the_service_that_gets_another_spec(cluster):
    cluster.registry.push("web:2", CRASHES)
    await release(cluster, "shop", with_database(db=1, web=1, api=1), code=0)
    await cluster.shoal("service scale shop_web=0")
    await release(cluster, "shop", with_database(db=1, web=2, api=2), code=0)
    await cluster.shoal("service scale -d shop_web=1")
    await release(cluster, "shop", with_database(db=1, web=3, api=3), code=0)
    said = await output_of(cluster, "stack rollback --accept-losses shop")
    assert "shop_web gets a spec that has worked, instead of that of deployment 2" in said
    assert "shop_api gets a spec" not in said
    assert "gets a spec" not in await output_of(cluster, "stack rollback --to 1 shop")


@pytest.mark.parametrize("target", ["finds it crashing", "leaves it out"])
async def test_a_rollback_brings_back_no_setting_that_has_only_crashed(cluster, target):
    def file(mode, api):
        web = {"image": "web:1", "environment": {"MODE": mode}}
        return {"web": web, "api": {"image": f"api:{api}"}}

    def crash(process):
        if process.env.get("MODE") == "broken":
            process.program = CRASHES

    cluster.on_start = crash
    await release(cluster, "shop", file("first", api=1), code=0)
    await release(cluster, "shop", file("broken", api=1))
    if target == "leaves it out":
        await release(cluster, "shop api", file("broken", api=2), code=0)
    else:
        unverified = EXIT_CODES[VerdictState.UNVERIFIED]
        await release(cluster, "shop", file("broken", api=2), code=unverified)
    await release(cluster, "shop", file("mended", api=3), code=0)
    said = await output_of(cluster, "stack rollback --to 3 shop")
    assert "shop_web gets a spec that has worked, instead of that of deployment 3" in said
    assert images(cluster) == ["api:2", "web:1"]
    assert only_process(cluster, "shop_web").env["MODE"] == "first"


async def test_a_correction_takes_back_the_dependency_that_it_has_taken_over(cluster):
    cluster.registry.push("web:2", Program(is_healthy=False))
    cluster.registry.push("web:3", CRASHES)
    await release(cluster, "shop", with_database(db=1, web=1, api=1), code=0)
    slow = with_database(db=2, web=2, api=1)
    slow["web"]["healthcheck"] = {"test": ["CMD", "true"], "start_period": "5m"}
    await release(cluster, "-d --rollback-on-failure shop web", slow, code=0)
    assert only_process(cluster, "shop_db").image == "db:2"
    await release(cluster, "--rollback-on-failure shop web", with_database(db=2, web=3, api=1))
    assert images(cluster) == ["api:1", "db:1", "web:1"]


async def test_a_migration_goes_back_with_its_code_and_a_kept_database_keeps_its_job(cluster):
    def file(number, web):
        done = {"condition": "service_completed_successfully"}
        stack = with_database(db=number, web=web, api=1)
        stack["migrate"] = {"image": f"migrate:{number}", "depends_on": ["db"]}
        stack["web"]["depends_on"] = {"migrate": done}
        if number == 2:
            stack["init"] = {"image": "init:1"}
            stack["db"]["depends_on"] = {"init": done}
        return stack

    for image in ("migrate:1", "migrate:2", "init:1"):
        cluster.registry.push(image, JOB)
    for image in ("web:2", "web:3"):
        cluster.registry.push(image, CRASHES)
    await release(cluster, "shop", file(1, web=1), code=0)
    migration = services(cluster)["shop_migrate"].spec
    await release(cluster, "shop", file(2, web=2))
    await release(cluster, "--rollback-on-failure shop web", file(2, web=3))
    assert images(cluster) == ["api:1", "db:2", "web:1"]
    assert services(cluster)["shop_migrate"].spec == migration
    assert "shop_init" in services(cluster)


@pytest.mark.parametrize(("named", "returns"), [("web", True), ("web seed", False)])
async def test_only_a_failed_job_that_would_go_back_prevents_the_rollback(cluster, named, returns):
    cluster.registry.push("seed:1", Program(ports=(), exits_after_s=0.5, exit_code=1))
    for image in ("web:2", "api:1"):
        cluster.registry.push(image, CRASHES)
    once = {"mode": "replicated-job", "restart_policy": {"condition": "none"}}
    file = {"web": {"image": "web:1"}, "seed": {"image": "seed:1", "deploy": once}}
    if not returns:
        file["api"] = {"image": "api:1"}
    await release(cluster, "shop", file)
    file["web"] = {"image": "web:2"}
    said = await release(cluster, f"--rollback-on-failure shop {named}", file)
    assert ("shop_seed has not succeeded" not in said) == returns
    assert ("web:1" in images(cluster)) == returns


@pytest.mark.parametrize("is_job", [True, False])
async def test_a_refused_automatic_rollback_advises_no_command_that_is_refused(cluster, is_job):
    cluster.registry.push("seed:1", Program(ports=(), exits_after_s=0.5, exit_code=1))
    cluster.registry.push("db:2", Program(is_healthy=False))
    once = {"mode": "replicated-job", "restart_policy": {"condition": "none"}}
    file = with_database(db=1, web=1, api=1)
    file["db"] |= STATEFUL
    file["seed"] = {"image": "seed:1", "deploy": once if is_job else {}}
    await release(cluster, "shop", file)
    file["db"] |= {"image": "db:2", "healthcheck": {"test": ["CMD", "true"]}}
    said = await release(cluster, "--rollback-on-failure shop db", file)
    assert "may be setting up its data" in said
    if is_job:
        assert "shop_seed has not succeeded" in await output_of(
            cluster, "stack rollback --to 1 shop", code=1
        )
        assert "to go back anyway: deploy the files of deployment 1 again" in said
        file["db"] = with_database(db=1, web=1, api=1)["db"] | STATEFUL
        await release(cluster, "--accept-losses shop db", file, code=0)
    else:
        assert "to go back anyway: shoal stack rollback --to 1 shop" in said
        await cluster.shoal("stack rollback --accept-losses --detach --to 1 shop")
        await asyncio.sleep(30)
    assert only_process(cluster, "shop_db").image == "db:1"
