"""Several pipelines deploy single services of one stack."""

import asyncio
import json

import pytest
from msgspec.structs import replace

from cli.commands.stacks import stack_deploy
from common.model.cluster import Cluster
from manager.deployments import history
from tests.sim.cluster.steps import JOB, deploy, deploy_role, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program

AFTER_MIGRATION = {"migrate": {"condition": "service_completed_successfully"}}


def shop(*, web=1, worker=1, migrate=1, docs=1):
    return {
        "migrate": {"image": f"migrate:{migrate}"},
        "web": {"image": f"web:{web}", "depends_on": AFTER_MIGRATION},
        "worker": {"image": f"worker:{worker}", "depends_on": AFTER_MIGRATION},
        "docs": {"image": f"docs:{docs}"},
    }


@pytest.fixture
async def cluster():
    async with simulated_cluster() as cluster:
        cluster.registry.push("migrate:1", JOB)
        cluster.registry.push("migrate:slow", Program(ports=(), exits_after_s=30))
        cluster.registry.push("web:broken", Program(exits_after_s=3, exit_code=1))
        await deploy(cluster, "shop", shop())
        yield cluster


def images(cluster):
    return sorted(process.image for process in cluster.running())


def states(cluster):
    return [past.state for past in reversed(history.list_deployments(cluster.view(), "shop"))]


@pytest.mark.parametrize("first", ["shop web", "shop"])
async def test_another_service_cancels_no_rollback(cluster, first):
    await deploy(cluster, f"-d --rollback-on-failure {first}", shop(web="broken"))
    said = await deploy(cluster, "shop worker", shop(web="broken", worker=2))
    assert "waiting for deployment 2" in said
    assert images(cluster) == ["docs:1", "web:1", "worker:2"]
    assert states(cluster) == ["succeeded", "failed", "succeeded", "succeeded"]


@pytest.mark.parametrize("second", ["docs", "worker"])
async def test_another_service_cancels_no_release_that_awaits_its_migration(cluster, second):
    file = shop(web=2, migrate="slow", **{second: 2})
    await deploy(cluster, "-d shop web", file)
    text = json.dumps({"services": file})  # a pipe, which the wait must not use up
    await cluster.shoal(f"stack deploy -f - shop {second}", stdin=text)
    assert {"web:2", f"{second}:2"} < set(images(cluster))
    assert states(cluster) == ["succeeded"] * 3


async def test_a_correction_overtakes_at_once(cluster):
    await deploy(cluster, "-d shop web", shop(web=2, migrate="slow"))
    assert "Note: waiting" not in await deploy(cluster, "shop web", shop(web=3))
    assert images(cluster) == ["docs:1", "web:3", "worker:1"]
    assert states(cluster) == ["succeeded", "overtaken", "succeeded"]


async def test_a_correction_does_not_wait_for_services_that_its_fault_holds_up(cluster):
    cluster.registry.push("migrate:hangs", Program(ports=()))
    await deploy(cluster, "-d shop", shop(web=2, worker=2, migrate="hangs"))
    assert "Note: waiting" not in await deploy(cluster, "shop web", shop(web=3, worker=2))
    assert "web:3" in images(cluster)


async def test_a_correction_cancels_no_other_service(cluster):
    await deploy(cluster, "-d shop web worker", shop(web=2, worker=2, migrate="slow"))
    await deploy(cluster, "-d shop web", shop(web=3, migrate="slow"))
    await deploy(cluster, "shop web", shop(web=4, migrate="slow"))
    assert images(cluster) == ["docs:1", "web:4", "worker:2"]
    assert "update service" not in await deploy(
        cluster, "shop", shop(web=4, worker=2, migrate="slow")
    )


async def test_nothing_is_carried_on_while_a_leader_of_0_8_could_lend_it_other_rights(cluster):
    await cluster.shoal("stack rm shop")
    await cluster.shoal("swarm update --upgrade hold")
    [settings] = cluster.view().all(Cluster)
    await cluster.manager.store.update(lambda tx: tx.put(replace(settings, release="0.8.0")))
    await deploy(cluster, "shop", shop())
    await deploy(cluster, "-d shop web worker", shop(web=2, worker=2, migrate="slow"))
    await deploy(cluster, "shop web", shop(web=3, migrate="slow"))
    assert images(cluster) == ["docs:1", "web:3", "worker:1"]


async def test_a_failed_correction_of_the_migration_releases_nothing(cluster):
    cluster.registry.push("migrate:fails", Program(ports=(), exits_after_s=1, exit_code=1))
    await deploy(cluster, "-d shop", shop(web=2, worker=2, migrate="slow"))
    await deploy(cluster, "shop migrate", shop(migrate="fails"), code=1)
    assert await cluster.settle()
    assert images(cluster) == ["docs:1", "web:1", "worker:1"]


async def test_a_correction_carries_on_a_renaming_with_its_variables(cluster):
    file = shop(web=2, migrate="slow")
    file["queue"] = file.pop("worker") | {"image": "queue:1", "environment": ["KEY=$KEY"]}
    cluster.write({".env": "KEY=first"})
    await deploy(cluster, "-d shop", file)
    await deploy(cluster, "shop web", shop(web=3, migrate="slow"))
    assert await cluster.settle()
    assert images(cluster) == ["docs:1", "queue:1", "web:3"]
    await cluster.shoal("stack env set shop KEY=second")
    assert only_process(cluster, "shop_queue").env["KEY"] == "second"


async def test_a_carried_service_gets_the_files_of_its_own_deployment(cluster):
    for number, line in ((1, "shop"), (2, "-d shop"), (3, "shop web")):
        file = shop(web=number, worker=number, migrate="slow")
        for name in ("web", "worker"):
            file[name]["volumes"] = ["./app.ini:/app.ini:ro"]
        cluster.write({"app.ini": str(number)})
        await deploy(cluster, line, file)
    assert only_process(cluster, "shop_web").read("/app.ini") == "3"
    assert only_process(cluster, "shop_worker").read("/app.ini") == "2"


@pytest.mark.parametrize(
    ("first", "second", "web", "worker", "result"),
    [
        ("--rollback-on-failure", "", 3, "broken", ["web:3", "worker:1"]),
        ("", "--rollback-on-failure", "broken", 2, ["web:1", "worker:2"]),
    ],
)
async def test_a_service_goes_back_if_its_own_sender_has_asked(
    cluster, first, second, web, worker, result
):
    cluster.registry.push("worker:broken", Program(exits_after_s=3, exit_code=1))
    await deploy(cluster, f"-d {first} shop", shop(web=2, worker=worker, migrate="slow"))
    said = await deploy(cluster, f"{second} shop web", shop(web=web, migrate="slow"), code=1)
    assert "Not rolled back: shop_w" in said
    assert await cluster.settle()
    assert images(cluster) == ["docs:1", *result]


async def test_a_rollback_names_what_an_earlier_deployment_has_left(cluster):
    cluster.registry.push("docs:broken", Program(exits_after_s=3, exit_code=1))
    await deploy(cluster, "shop docs", shop(docs="broken"), code=1)
    said = await deploy(cluster, "--rollback-on-failure shop web", shop(web="broken"), code=1)
    assert "runs deployment 1 again. Not rolled back: shop_docs." in said


@pytest.mark.parametrize("then", ["stack deploy shop", "stack env set shop KEY=second"])
async def test_a_rollback_keeps_a_variable_that_another_service_has_got(cluster, then):
    def file(web):
        keyed = {"environment": ["KEY=$KEY"]}
        return {"web": {"image": f"web:{web}", **keyed}, "docs": {"image": "docs:1", **keyed}}

    def keys():
        return [only_process(cluster, name).env["KEY"] for name in ("shop_web", "shop_docs")]

    cluster.write({".env": "KEY=first"})
    await deploy(cluster, "shop", file(1))
    await cluster.shoal("stack env set --detach shop KEY=second")
    said = await deploy(cluster, "--rollback-on-failure shop web", file("broken"), code=1)
    assert "Not rolled back: shop_docs." in said
    assert await cluster.settle()
    assert keys() == ["first", "second"]
    assert "second" in await output_of(cluster, "stack env get shop KEY")
    assert "web keeps its earlier KEY" in await output_of(cluster, "stack inspect shop")

    cluster.write({"compose.yaml": json.dumps({"services": file(1)})})
    await cluster.shoal(then)
    assert keys() == ["second", "second"]


async def test_an_overtaken_variable_that_no_other_service_has_got_is_rolled_back(cluster):
    def file(web):
        return {"web": {"image": f"web:{web}", "environment": ["KEY=$KEY"]}, "docs": shop()["docs"]}

    cluster.write({".env": "KEY=first"})
    await deploy(cluster, "shop", file(1))
    await cluster.shoal("stack env set --detach shop KEY=second")
    await deploy(cluster, "--rollback-on-failure shop web", file("broken"), code=1)
    assert await cluster.settle()
    assert only_process(cluster, "shop_web").env["KEY"] == "first"
    assert "first" in await output_of(cluster, "stack env get shop KEY")


async def test_a_carried_service_keeps_the_rights_of_its_sender(cluster):
    file = shop(web=2, worker=2, migrate="slow")
    file["worker"]["cap_add"] = ["SYS_ADMIN"]
    await deploy(cluster, "-d shop", file)
    cluster.write({"compose.yaml": json.dumps({"services": shop(web=3, migrate="slow")})})
    await cluster.shoal("stack deploy shop web", caller=deploy_role("shop"))
    assert images(cluster) == ["docs:1", "web:3", "worker:2"]


def with_agent(file, **settings):
    """Add a service that shares a script with `web`, and waits for the migration."""
    mount = {"volumes": ["./run.sh:/run.sh:ro"]}
    agent = {"image": "agent:1", "depends_on": AFTER_MIGRATION, **mount, **settings}
    return file | {"web": file["web"] | mount, "agent": agent}


@pytest.mark.parametrize(
    ("exists", "rights", "code", "scripts"),
    [
        (False, ["SYS_ADMIN"], 1, []),
        (False, [], 0, ["of ci"]),
        (True, ["SYS_ADMIN"], 1, ["first"]),
        (True, [], 0, ["of the admin"]),
    ],
)
async def test_a_correction_gets_no_file_into_a_carried_service_of_an_admin(
    cluster, exists, rights, code, scripts
):
    if exists:
        cluster.write({"run.sh": "first"})
        await deploy(cluster, "shop", with_agent(shop(), cap_add=rights))
    cluster.write({"run.sh": "of the admin"})
    await deploy(cluster, "-d shop", with_agent(shop(web=2, migrate="slow"), cap_add=rights))
    cluster.write({"run.sh": "of ci"})
    file = with_agent(shop(web=3, migrate="slow"))
    result = await _as_ci(cluster, "shop web", file)
    agents = [process for process in cluster.running() if process.image == "agent:1"]
    assert [process.read("/run.sh") for process in agents] == scripts, result.output
    assert result.exit_code == code, result.output


async def _as_ci(cluster, arguments, file):
    cluster.write({"compose.yaml": json.dumps({"services": file})})
    return await cluster.attempt(f"stack deploy {arguments}", caller=deploy_role("shop"))


async def test_the_files_of_a_carried_service_stay_protected(cluster):
    agent = {"image": "agent:1", "depends_on": AFTER_MIGRATION, "configs": ["script"]}
    services = shop(web=2, migrate="slow") | {"agent": agent | {"cap_add": ["SYS_ADMIN"]}}
    file = {"services": services, "configs": {"script": {"content": "of the admin"}}}
    cluster.write({"compose.yaml": json.dumps(file)})
    await cluster.shoal("stack deploy -d shop")
    assert not (await _as_ci(cluster, "-d shop web", shop(web=3, migrate="slow"))).exit_code
    line, ci = "config update shop_script -", deploy_role("shop")
    said = await output_of(cluster, line, stdin="of ci", caller=ci, code=1)
    assert "somebody else's deployment needs it" in said


async def test_a_carried_service_keeps_the_limits_of_its_author_in_the_stored_file(cluster):
    def own(web):
        return {name: shop(web=web, migrate="slow")[name] for name in ("migrate", "web")}

    await deploy(cluster, "blog", own(1))
    agent = {"image": "agent:1", "depends_on": AFTER_MIGRATION, "cap_add": ["${CAP:-CHOWN}"]}
    await deploy(cluster, "-d blog", own(2) | {"agent": agent}, caller=deploy_role("blog"))
    await deploy(cluster, "blog web", own(3))
    assert "so its limits apply" in await output_of(cluster, "stack env set blog CAP=ALL", code=1)


@pytest.mark.parametrize("fault", ["image", "settings"])
async def test_a_variable_brings_back_no_release_that_has_rolled_itself_back(fault):
    def read_settings(process):
        if process.read("/app.ini") == "broken":
            process.exit_after(1, 1)

    web = {"image": "web:1", "volumes": ["./app.ini:/app.ini:ro"], "environment": ["KEY=$KEY"]}
    web["deploy"] = {"update_config": {"failure_action": "rollback"}}
    file = {"web": web, "worker": {"image": "worker:1", "depends_on": ["web"]}}
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:1", Program(on_start=read_settings))
        cluster.registry.push("web:2", Program(exits_after_s=1, exit_code=1))
        cluster.write({".env": "KEY=first", "app.ini": "good"})
        await deploy(cluster, "shop", file)
        cluster.write({"app.ini": "broken"})
        web["image"] = "web:2" if fault == "image" else "web:1"
        file["worker"]["image"] = "worker:2"
        await deploy(cluster, "shop", file, code=1)
        said = await output_of(cluster, "stack env set shop KEY=second")
        assert "rolled back in shop_web" in said
        await cluster.shoal("stack env set shop KEY=third")
        assert images(cluster) == ["web:1", "worker:1"]
        process = only_process(cluster, "shop_web")
        assert (process.read("/app.ini"), process.env["KEY"]) == ("good", "third")


async def test_a_second_variable_completes_one_that_has_rolled_itself_back():
    def compare(process):
        if process.env["USER"] != process.env["PASSWORD"]:
            process.exit_after(1, 1)

    web = {"image": "web:1", "environment": ["USER=$DB_USER", "PASSWORD=$DB_PASSWORD"]}
    web["deploy"] = {"update_config": {"failure_action": "rollback"}}
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:1", Program(on_start=compare))
        cluster.write({".env": "DB_USER=ann\nDB_PASSWORD=ann"})
        await deploy(cluster, "shop", {"web": web})
        await output_of(cluster, "stack env set shop DB_USER=bob", code=1)
        await cluster.shoal("stack env set shop DB_PASSWORD=bob")
        assert only_process(cluster, "shop_web").env["USER"] == "bob"


async def test_the_wait_has_a_limit_and_a_whole_deployment_has_none(cluster):
    await deploy(cluster, "-d shop web", shop(web=2, migrate="slow"))
    said = await deploy(cluster, "--timeout 5s shop docs", shop(docs=2), code=1)
    assert "nothing was changed" in said
    assert states(cluster) == ["succeeded", "running"]
    await deploy(cluster, "-d shop", shop(docs=2))
    assert states(cluster) == ["succeeded", "overtaken", "running"]


@pytest.mark.parametrize(
    ("other", "release", "is_newer", "code", "result"),
    [
        ("web", 3, True, 0, ["docs:2", "web:3", "worker:1"]),
        ("docs", 3, True, 1, ["docs:3", "web:1", "worker:1"]),
        ("docs", 2, True, 0, ["docs:2", "web:1", "worker:1"]),
        ("docs", 3, False, 0, ["docs:2", "web:1", "worker:1"]),
    ],
)
async def test_a_deployment_that_begins_meanwhile_is_replaced_only_by_a_newer_command(
    cluster, monkeypatch, other, release, is_newer, code, result
):
    start, rivals = stack_deploy.start_deployment, []
    with monkeypatch.context() as patch:
        patch.setattr(stack_deploy, "start_deployment", lambda *call: exit_with(rivals, call[1:]))
        await deploy(cluster, f"shop {other}", shop(**{other: release}))
    await asyncio.sleep(1)

    def start_second(client, path, request):
        if rivals:
            rival = rivals.pop()[1]
            start(client, path, rival | ({"BeganAt": None} if is_newer else {}))
        return start(client, path, request)

    monkeypatch.setattr(stack_deploy, "start_deployment", start_second)
    await deploy(cluster, "shop docs", shop(docs=2), code=code)
    assert await cluster.settle()
    assert images(cluster) == result


@pytest.mark.parametrize("named", ["", "migrate"])
@pytest.mark.parametrize("gap_s", [0, 5])
async def test_two_pipelines_share_a_changed_migration(cluster, named, gap_s):
    file = shop(web=2, worker=2, migrate="slow")
    async with asyncio.TaskGroup() as group:
        group.create_task(deploy(cluster, f"shop {named} web", file))
        await asyncio.sleep(gap_s)
        group.create_task(deploy(cluster, f"shop {named} worker", file))
    assert images(cluster) == ["docs:1", "web:2", "worker:2"]
    assert states(cluster) == ["succeeded"] * 3


def exit_with(requests, request):
    requests.append(request)
    raise SystemExit(0)


def write_options(cluster):
    file = {name: {"image": f"{name}:1", "environment": ["DB=$DB"]} for name in ("web", "worker")}
    file["cron"] = {"image": "cron:1", "profiles": ["prod"]}
    file["adminer"] = {"image": "adminer:1", "profiles": ["tools"]}
    cluster.write({"compose.yaml": json.dumps({"services": file})})
    cluster.write({".env": "DB=prod", "prod.env": "DB=prod", "test.env": "DB=test"})
    for name, services in {"all": ("web", "worker"), "one": ("worker",)}.items():
        debug = {service: {"environment": ["DB=test"]} for service in services}
        cluster.write({f"{name}.yaml": json.dumps({"services": debug})})


def databases(cluster):
    return [only_process(cluster, f"shop_{name}").env["DB"] for name in ("web", "worker")]


@pytest.mark.parametrize(
    ("first", "second", "choice", "result"),
    [
        ("--env-file prod.env", "--env-file test.env", 0, "prod"),
        ("", "--env-file test.env", 0, "prod"),
        ("", "-f compose.yaml -f all.yaml", 0, "prod"),
        ("", "-f compose.yaml -f all.yaml", 1, "test"),
    ],
)
async def test_the_files_of_one_service_change_no_other_unasked(first, second, choice, result):
    async with simulated_cluster() as cluster:
        write_options(cluster)
        await cluster.shoal(f"stack deploy {first} shop")
        await cluster.shoal(f"stack deploy {second} shop worker")
        await cluster.shoal("stack deploy shop worker")
        assert "for web" in await output_of(cluster, "stack inspect shop")
        for line in ("deploy shop web", "plan shop", "deploy shop"):
            said = await output_of(cluster, f"stack {line}", code=1)
        assert databases(cluster) == ["prod", "test"]
        advised = said.splitlines()[choice - 2].partition(": shoal ")[2]
        # The guard of the stored variables asks before .env replaces the value of another file.
        await cluster.shoal(advised, *(["--accept-losses"] if " .env" in advised else []))
        await cluster.shoal("stack deploy shop")
        assert databases(cluster) == [result, result]


@pytest.mark.parametrize(
    ("options", "result"),
    [("-f compose.yaml -f one.yaml", "test"), ("--env-file prod.env", "prod")],
)
async def test_files_that_change_no_other_service_stop_nothing(options, result):
    async with simulated_cluster() as cluster:
        write_options(cluster)
        await cluster.shoal("stack deploy shop")
        await cluster.shoal(f"stack deploy {options} shop worker")
        await cluster.shoal("stack deploy shop")
        assert databases(cluster) == ["prod", result]


@pytest.mark.parametrize("kind", ["secrets", "configs"])
@pytest.mark.parametrize(("changed", "code"), [("web", 1), ("worker", 0)])
async def test_other_data_in_a_file_counts_for_the_services_that_use_it(kind, changed, code):
    names = ("web", "worker")
    file = {
        "services": {
            name: {"image": f"{name}:1", kind: [{"source": name, "target": "/db"}]}
            for name in names
        },
        kind: {name: {"file": "prod.txt"} for name in names},
    }
    override = {kind: {changed: {"file": "test.txt"}}}
    async with simulated_cluster() as cluster:
        cluster.write({"compose.yaml": json.dumps(file), "test.yaml": json.dumps(override)})
        cluster.write({"prod.txt": "prod", "test.txt": "test"})
        await cluster.shoal("stack deploy shop")
        await cluster.shoal("stack deploy -f compose.yaml -f test.yaml shop worker")
        said = await output_of(cluster, "stack deploy shop", code=code)
        assert ("would change web, too" in said) == bool(code)
        assert only_process(cluster, "shop_web").read("/db") == "prod"


@pytest.mark.parametrize("first", ["--profile prod", ""])
async def test_a_partial_deployment_only_adds_profiles(first):
    async with simulated_cluster() as cluster:
        write_options(cluster)
        if not first:
            cluster.write({".env": "DB=prod\nCOMPOSE_PROFILES=prod"})
        await cluster.shoal(f"stack deploy {first} shop")
        await cluster.shoal("stack deploy --profile tools shop adminer")
        await cluster.shoal("stack deploy shop")
        assert images(cluster) == ["adminer:1", "cron:1", "web:1", "worker:1"]


async def test_adding_a_profile_approves_none_of_a_role():
    async with simulated_cluster() as cluster:
        write_options(cluster)
        await cluster.shoal("stack deploy --profile prod shop", caller=deploy_role("shop"))
        await cluster.shoal("stack deploy --profile tools shop adminer")
        assert "needs your approval" in await output_of(cluster, "stack deploy shop", code=1)


@pytest.mark.parametrize(
    ("fault", "way_back"),
    [
        ("crash", "rollback shop"),
        ("crash", "rollback --keep-env shop"),
        ("crash", "deploy --rollback-on-failure shop web"),
        ("crash", "deploy --rollback-on-failure shop"),
        ("settings", "rollback shop"),
    ],
)
async def test_a_rollback_ships_no_release_that_has_failed(fault, way_back):
    def read_settings(process):
        if process.read("/app.ini") == "broken":
            process.exit_after(1, 1)

    async def release(line, web, worker, code=0):
        is_bad = web == "bad"
        image = "web:1" if is_bad and fault == "settings" else f"web:{web}"
        cluster.write({"app.ini": "broken" if is_bad and fault == "settings" else str(web)})
        file = {
            "web": {"image": image, "volumes": ["./app.ini:/app.ini:ro"]},
            "worker": {"image": f"worker:{worker}"},
        }
        cluster.write({"compose.yaml": json.dumps({"services": file})})
        await output_of(cluster, f"stack {line}", code=code)

    async with simulated_cluster() as cluster:
        crashing = Program(exits_after_s=1, exit_code=1)
        cluster.registry.push("web:1", Program(on_start=read_settings))
        cluster.registry.push("web:bad", crashing)
        cluster.registry.push("web:4", crashing)
        await release("deploy shop", 1, 1)
        await release("deploy shop web", "bad", 1, code=1)
        await release("deploy shop worker", "bad", 2)
        if way_back.startswith("rollback"):
            await release("deploy shop web", 3, 2)
        await release(way_back, 4, 2, code=int(way_back.startswith("deploy")))
        assert await cluster.settle(10)
        assert only_process(cluster, "shop_web").read("/app.ini") == "1"
        assert only_process(cluster, "shop_web").image == "web:1"
        assert only_process(cluster, "shop_worker").image == "worker:2"


async def test_a_rollback_keeps_a_release_that_has_worked_since_it_was_left_out(cluster):
    await deploy(cluster, "shop web", shop(web=2))
    await cluster.shoal("service update --image web:hotfix shop_web")
    await deploy(cluster, "shop docs", shop(docs=2))
    await deploy(cluster, "shop web", shop(web=3))
    await cluster.shoal("stack rollback shop")
    assert images(cluster) == ["docs:2", "web:hotfix", "worker:1"]


async def test_the_rollback_of_one_service_keeps_what_others_need_and_no_failed_value(cluster):
    file = shop(web="broken", docs=2) | {"cache": {"image": "cache:1"}}
    file["docs"]["depends_on"] = ["cache"]
    file["web"] |= {"depends_on": ["cache"], "environment": ["KEY=$KEY"]}
    for key, arguments in (("bad", "shop"), ("worse", "--rollback-on-failure shop web")):
        cluster.write({".env": f"KEY={key}"})
        await deploy(cluster, arguments, file, code=1)
    assert await cluster.settle()
    assert images(cluster) == ["cache:1", "docs:2", "web:1", "worker:1"]
    assert "KEY" not in await output_of(cluster, "stack env export shop")


async def test_a_stop_does_not_release_a_waiting_deployment(cluster):
    await deploy(cluster, "-d shop web", shop(web=2, migrate="slow"))
    async with asyncio.TaskGroup() as group:
        waiting = group.create_task(deploy(cluster, "shop worker", shop(worker=2), code=1))
        await asyncio.sleep(5)
        await cluster.manager.api.stops.stop("shop", ())
    assert "was stopped since" in waiting.result()
    await cluster.until(lambda: not cluster.running())
