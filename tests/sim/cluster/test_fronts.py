"""A release behind the stack's own nginx is checked through the route of nginx."""

import asyncio
import contextlib
import dataclasses
import itertools
import json

import pytest

from manager.deployments import unchecked_releases
from manager.verdicts import front_connections
from tests.sim.cluster.steps import JOB, change_program, deploy, output_of
from tests.support.cluster import stand_ins
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, tasks_of
from tests.support.cluster.registry import HANGS, REFUSES, Program
from tests.support.cluster.shim import Process
from tests.support.cluster.visitors import serving
from worker.probes import kept_connections

HOST = "shop.example.com"
BROKEN = Program(http_status=500)
NGINX = Program(upstream="app")
CADDY = Program(upstream="app", keeps_connection=True)
STEP_S = 0.1


async def release(
    cluster, tag, flags="", *, code=0, nginx=1, replicas=1, job=None, front=(), **update
):
    settings = {"replicas": replicas, "update_config": {"order": "start-first", **update}}
    route = {"labels": {"shoal.route": f"{HOST}:80"}}
    services = {
        "app": {"image": f"app:{tag}", "deploy": settings},
        "nginx": {"image": f"nginx:{nginx}", "depends_on": ["app"], "deploy": route} | dict(front),
    }
    if job is not None:
        services["migrate"] = {"image": "migrate:1", "deploy": {"mode": "replicated-job"}, **job}
    return await deploy(cluster, f"{flags} shop", services, code=code)


@contextlib.asynccontextmanager
async def shop(second, *, replicas=1, front=NGINX, **machines):
    async with simulated_cluster(**machines) as cluster:
        cluster.registry.push("nginx:1", front)
        cluster.registry.push("app:2", second)
        await release(cluster, 1, replicas=replicas)
        yield cluster


def images(cluster):
    return sorted(process.image for process in cluster.running("shop_app"))


def set_status(cluster, status, image=None):
    for process in cluster.running("shop_app"):
        if image in (None, process.image):
            change_program(process, http_status=status)


async def until_trial(cluster):
    await cluster.until(lambda: any(task.is_standby for task in tasks_of(cluster, "shop_app")))
    await asyncio.sleep(3)


async def visit_during(cluster, work):
    """Return the result of `work`, and the seconds of each outage."""
    failures = []
    async with asyncio.TaskGroup() as group:
        task = group.create_task(work)
        while not task.done():
            failures.append(cluster.proxies.visit(HOST).status != 200)
            await asyncio.sleep(STEP_S)
    runs = itertools.groupby(failures)
    return task.result(), [len(list(run)) * STEP_S for has_failed, run in runs if has_failed]


@pytest.mark.parametrize(
    ("replicas", "flags", "update"),
    [
        (1, "", {}),
        (4, "", {"max_failure_ratio": 0.9}),
        (2, "--rollback-on-failure", {}),
        (1, "", {"failure_action": "rollback"}),
    ],
)
async def test_a_broken_release_fails_and_the_old_tasks_keep_the_visitors(replicas, flags, update):
    async with shop(BROKEN, replicas=replicas) as cluster:
        old = cluster.running("shop_app")
        work = release(cluster, 2, flags, code=1, replicas=replicas, **update)
        output, outages = await visit_during(cluster, work)
        assert "of shop_nginx fails with the new task: GET / got status 500" in output
        assert sum(outages) < 5
        await cluster.settle()
        assert cluster.running("shop_app") == old
        assert set(old) <= set(serving(cluster))
        await release(cluster, 3, replicas=replicas)
        assert images(cluster) == ["app:3"] * replicas


async def test_the_old_task_serves_while_the_new_one_warms_up():
    def warm_up(process):
        asyncio.get_running_loop().call_later(55, lambda: change_program(process, http_status=200))

    async with shop(Program(http_status=503, on_start=warm_up)) as cluster:
        output, outages = await visit_during(cluster, release(cluster, 2))
        assert "keeps the old task until the route of its front works" in output
        assert sum(outages) < 5
        assert images(cluster) == ["app:2"]


@pytest.mark.parametrize(("status", "kept"), [(200, "app:2"), (500, "app:1")])
async def test_a_release_is_judged_when_the_database_is_back(status, kept):
    async with shop(BROKEN) as cluster, asyncio.TaskGroup() as group:
        deployment = group.create_task(release(cluster, 2, code=int(status == 500)))
        await until_trial(cluster)
        set_status(cluster, 500)
        await asyncio.sleep(25)
        set_status(cluster, 200, "app:1")
        await asyncio.sleep(15)
        set_status(cluster, status, "app:2")
        await deployment
        await cluster.settle()
        assert images(cluster) == [kept]


@pytest.mark.parametrize(("after_s", "nginx"), [(0, 1), (4, 1), (4, 2)])
async def test_a_page_that_failed_before_the_switch_leaves_a_release_unverified(after_s, nginx):
    async with shop(Program(http_status=500, boot_s=10)) as cluster:
        cluster.registry.push("nginx:2", NGINX)
        asyncio.get_running_loop().call_later(after_s, set_status, cluster, 500)
        assert not gaps(await release(cluster, 2, "--rollback-on-failure", code=3, nginx=nginx))
        assert images(cluster) == ["app:2"]


async def test_a_release_that_needs_the_next_settings_of_its_front_is_let_through():
    async with shop(Program(http_status=502)) as cluster:
        nginx = Program(upstream="app", on_start=lambda _: set_status(cluster, 200))
        cluster.registry.push("nginx:2", nginx)
        await release(cluster, 2, nginx=2)
        assert images(cluster) == ["app:2"]


@pytest.mark.parametrize(
    ("job", "status", "kept"),
    [({}, 200, "app:2"), ({}, 500, "app:1"), ({"depends_on": ["app"]}, 200, "app:2")],
)
async def test_a_release_is_judged_after_its_migration(job, status, kept):
    def migrate(_):
        asyncio.get_running_loop().call_later(50, set_status, cluster, status, "app:2")

    async with shop(BROKEN) as cluster:
        cluster.registry.push("migrate:1", Program(ports=(), exits_after_s=50, on_start=migrate))
        await release(cluster, 2, job=job, code=int(status == 500))
        await cluster.settle()
        assert images(cluster) == [kept]


async def test_replicas_that_a_migration_has_broken_are_replaced_soon():
    def migrate(_):
        asyncio.get_running_loop().call_later(0.5, set_status, cluster, 500, "app:1")

    async with shop(Program(boot_s=1, on_start=migrate), replicas=4) as cluster:
        _, outages = await visit_during(cluster, release(cluster, 2, replicas=4))
        assert sum(outages) < 10


@pytest.mark.parametrize(("boot_s", "update"), [(140, {}), (0, {"monitor": "60s"})])
async def test_a_slow_start_has_as_much_time_as_without_a_trial(boot_s, update):
    def warm_up(process):
        asyncio.get_running_loop().call_later(90, lambda: change_program(process, http_status=200))

    async with shop(Program(boot_s=boot_s, http_status=503, on_start=warm_up)) as cluster:
        await release(cluster, 2, **update)
        assert images(cluster) == ["app:2"]


async def test_a_refused_page_passes_with_no_compare():
    async with shop(Program(http_status=404)) as cluster:
        assert "--no-compare" in await release(cluster, 2, code=1)
        assert "status 404" in (await cluster.attempt("why shop")).output
        await release(cluster, 2, "--no-compare")
        assert images(cluster) == ["app:2"]


async def test_a_new_leader_ends_the_trial():
    async with shop(BROKEN, managers=3) as cluster:
        old = only_process(cluster, "shop_app")
        await release(cluster, 2, "--detach")
        await until_trial(cluster)
        await cluster.leader.restart_daemon()
        await cluster.until(lambda: len(images(cluster)) == 1)
        assert old in serving(cluster)


@pytest.mark.parametrize("ending", ["app:1", "app:2"])
async def test_the_other_task_serves_if_one_ends_during_the_trial(ending):
    async with shop(Program(http_status=404)) as cluster:
        await release(cluster, 2, "--detach")
        await until_trial(cluster)
        next(each for each in cluster.running("shop_app") if each.image == ending).exit(1)
        await asyncio.sleep(2)
        assert only_process(cluster, "shop_app") in serving(cluster)


async def test_the_next_release_is_compared_with_the_task_that_works():
    async with shop(BROKEN) as cluster:
        cluster.registry.push("app:3", BROKEN)
        await release(cluster, 2, "--detach")
        await until_trial(cluster)
        await output_of(cluster, "service update --image app:3 shop_app", code=1)
        await cluster.settle()
        assert images(cluster) == ["app:1"]


@pytest.mark.parametrize("replicas", [1, 4])
async def test_a_good_release_goes_live_as_soon_as_without_a_trial(replicas):
    async def virtual_seconds(**update):
        async with shop(Program(boot_s=1), replicas=replicas) as cluster:
            await release(cluster, 2, "--detach", replicas=replicas, **update)
            steps = 0
            while any(process.image == "app:1" for process in serving(cluster)):
                await asyncio.sleep(0.01)
                steps += 1
            return steps / 100

    without_trial = await virtual_seconds(failure_action="continue")
    assert await virtual_seconds() == pytest.approx(without_trial, abs=0.02)  # two samples


async def test_a_task_that_never_listens_beside_the_old_one_is_told_to_stop_first():
    async with shop(Program(boot_s=9999)) as cluster:
        assert "order to stop-first" in await release(cluster, 2, code=1)


async def test_the_old_task_makes_way_for_one_that_waits_for_its_file_lock(monkeypatch):
    monkeypatch.setattr("worker.agent.file_locks.is_locked_out", lambda _: True)
    async with shop(Program(boot_s=9999)) as cluster, asyncio.TaskGroup() as group:
        group.create_task(release(cluster, 2))
        await cluster.until(lambda: images(cluster) == ["app:2"], 65)
        change_program(only_process(cluster, "shop_app"), boot_s=0)


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize(("status", "kept"), [(200, "app:2"), (500, "app:1")])
async def test_a_front_that_keeps_its_connection_hides_no_release(replicas, status, kept):
    async with shop(Program(http_status=status), replicas=replicas, front=CADDY) as cluster:
        work = release(cluster, 2, code=int(status == 500), replicas=replicas)
        output, outages = await visit_during(cluster, work)
        assert "not checked" not in output
        assert sum(outages) < (5 if status == 500 else STEP_S)
        await cluster.settle()
        assert images(cluster) == [kept] * replicas


async def test_an_error_over_a_kept_connection_does_not_hold_up_the_new_task():
    def migrate(_):
        asyncio.get_running_loop().call_later(0.9, set_status, cluster, 500, "app:1")

    async with shop(Program(boot_s=1, on_start=migrate), front=CADDY) as cluster:
        output, outages = await visit_during(cluster, release(cluster, 2))
        assert "keeps the old task" not in output
        assert sum(outages) < 1


def gaps(output):
    return [line for line in output.splitlines() if "shop_app was not checked" in line]


@pytest.mark.parametrize("front", [Program(), CADDY], ids=["own page", "stubborn"])
async def test_a_check_that_misses_the_new_task_says_so(monkeypatch, front):
    async with shop(Program(), front=front) as cluster:
        monkeypatch.setattr(kept_connections, "close_kept", lambda *_: asyncio.sleep(0, False))
        [line] = gaps(await release(cluster, 2))
        assert "no request through shop_nginx was seen to reach a new task" in line
        assert images(cluster) == ["app:2"]
        assert not gaps(await release(cluster, 2, nginx=2))


async def test_a_node_of_the_last_release_still_checks_but_cannot_tell_what(monkeypatch):
    async with shop(BROKEN) as cluster:
        monkeypatch.setattr(front_connections, "node_supports", lambda *_: False)
        assert not gaps(await release(cluster, 2, code=1))
        [line] = gaps(await release(cluster, 3))
        assert "a node of shop_nginx could not tell" in line


SEED = {"image": "seed:1", "depends_on": ["app"], "deploy": {"mode": "replicated-job"}}


@pytest.mark.parametrize(
    ("more", "reason"), [({}, ""), ({"seed": SEED}, "shop_seed runs only after it")]
)
async def test_a_release_that_cannot_be_checked_says_so(more, reason):
    async with simulated_cluster() as cluster:
        cluster.registry.push("seed:1", JOB)
        route = {"labels": {"shoal.route": f"{HOST}:80"}}
        nginx = {"image": "nginx:1", "depends_on": ["app"], "deploy": route}
        app = {"image": "app:$TAG", "deploy": {"update_config": {"order": "start-first"}}}
        services = {"app": app, "nginx": nginx} | more
        assert "not checked" not in await deploy(cluster, "shop", services, env={"TAG": "1"})
        for verb in ("plan", "deploy -d"):
            said = await output_of(cluster, f"stack {verb} shop", env={"TAG": "2"})
            lines = [line for line in said.splitlines() if "shop_app is not checked" in line]
            assert [reason in line for line in lines] == [True] * bool(reason)
        assert "not checked" not in await output_of(cluster, "stack rollback -d shop")


@pytest.mark.parametrize("is_old", [False, True])
async def test_a_plan_names_the_older_node_of_a_front(monkeypatch, is_old):
    async with shop(Program()) as cluster:
        monkeypatch.setattr(unchecked_releases, "node_supports", lambda *_: not is_old)
        assert "has an older release" not in await release(cluster, 2)
        await cluster.shoal("stack rollback shop")
        assert ("has an older release" in await output_of(cluster, "stack plan shop")) is is_old


@pytest.mark.parametrize(
    ("app", "is_named"),
    [
        ({}, True),
        ({"deploy": {"replicas": 2}}, True),
        ({"deploy": {"update_config": {"order": "stop-first"}}}, False),
        ({"volumes": ["data:/data"]}, False),  # it has a warning with the same remedy
        ({"image": "redis:7"}, False),
    ],
)
async def test_the_default_order_behind_a_front_is_named_once(app, is_named):
    async def is_warned(verb, tag):
        output = await output_of(cluster, f"stack {verb} shop", env={"TAG": tag})
        return "a broken release gets the visitors of shop_nginx" in output

    route = {"labels": {"shoal.route": f"{HOST}:80"}}
    services = {
        "app": {"image": "app:1", "environment": ["TAG=$TAG"]} | app,
        "nginx": {"image": "nginx:1", "depends_on": ["app"], "deploy": route},
    }
    async with simulated_cluster() as cluster:
        first = await deploy(cluster, "shop", services, volumes=["data"], env={"TAG": "1"})
        assert "a broken release" not in first
        assert await is_warned("plan", "2") is is_named
        assert await is_warned("deploy", "2") is is_named
        assert not await is_warned("deploy", "3")


RESTARTS = {"depends_on": {"app": {"condition": "service_started", "restart": True}}}
CHECKED = {"healthcheck": {"test": ["CMD", "check"], "interval": "5s"}}


@pytest.mark.parametrize(
    ("status", "replicas", "change"),
    [
        (500, 1, {"nginx": 2}),
        (502, 1, {"nginx": 2}),
        (500, 4, {"nginx": 2}),
        (500, 1, {"front": RESTARTS}),
        (500, 1, {"nginx": 2, "front": CHECKED}),
    ],
)
async def test_a_broken_release_fails_also_if_its_front_changes(status, replicas, change):
    async with shop(Program(http_status=status), replicas=replicas) as cluster:
        cluster.registry.push("nginx:2", Program(upstream="app", boot_s=1))
        old, front = cluster.running("shop_app"), only_process(cluster, "shop_nginx")
        work = release(cluster, 2, code=1, replicas=replicas, **change)
        output, outages = await visit_during(cluster, work)
        assert "of shop_nginx fails with the new task" in output
        assert "not checked" not in output
        assert sum(outages) < 8
        await cluster.settle()
        assert cluster.running("shop_app") == old
        assert not front.is_running
        assert cluster.proxies.visit(HOST).status == 200


async def test_a_good_release_changes_its_front_afterwards():
    async with shop(Program()) as cluster:
        cluster.registry.push("nginx:2", Program(upstream="app"))
        old = only_process(cluster, "shop_app")
        _, outages = await visit_during(cluster, release(cluster, 2, nginx=2))
        assert not outages
        assert old.ended_s <= only_process(cluster, "shop_nginx").started_s


@pytest.mark.parametrize(
    ("before", "replicas", "front"),
    [(1, 1, {}), (2, 2, {}), (4, 4, {}), (1, 1, CHECKED), (1, 2, {}), (2, 6, {})],
)
async def test_app_and_front_move_to_a_new_port_together(monkeypatch, before, replicas, front):
    def status(process):
        """Each front reaches only the tasks of its own release."""
        if not process.program.upstream:
            return 200
        apps = [app for app in serving_apps(process) if app.is_up]
        return 200 if {app.image[-1] for app in apps} == {process.image[-1]} else 502

    def serving_apps(process):
        table = process.machine.networks.table.items()
        active = {item.task_id for item in table if getattr(item, "active", False)}
        return [app for app in cluster.running("shop_app") if app.task_id in active]

    async def check_health():
        while True:
            for process in cluster.running("shop_nginx"):
                change_program(process, is_healthy=status(process) == 200)
            await asyncio.sleep(STEP_S)

    async with shop(Program(), replicas=before) as cluster, asyncio.TaskGroup() as group:
        cluster.registry.push("nginx:2", Program(upstream="app", boot_s=1))
        monkeypatch.setattr(Process, "http_status", property(status))
        checks = group.create_task(check_health())
        work = release(cluster, 2, nginx=2, replicas=replicas, front=front)
        _, outages = await visit_during(cluster, work)
        checks.cancel()
        assert images(cluster) == ["app:2"] * replicas
        assert only_process(cluster, "shop_nginx").image == "nginx:2"
        assert sum(outages) < 6  # it took that long when the front waited for the whole update


async def test_a_new_front_that_keeps_its_connection_gets_to_the_task_that_it_needs(monkeypatch):
    def status(process, plain_status=Process.http_status.fget):
        """Each front asks for paths that only the tasks of its own release have."""
        found = plain_status(process)
        return 404 if process.kept and process.kept.image[-1] != process.image[-1] else found

    def ask_often(front):
        if front.is_running:
            status(front)
            asyncio.get_running_loop().call_later(STEP_S, ask_often, front)

    async with shop(Program(), front=CADDY) as cluster:
        cluster.registry.push("nginx:2", dataclasses.replace(CADDY, on_start=ask_often))
        monkeypatch.setattr(Process, "http_status", property(status))
        await release(cluster, 2, nginx=2)
        assert images(cluster) == ["app:2"]
        assert only_process(cluster, "shop_nginx").image == "nginx:2"


async def test_a_worker_gets_no_release_that_its_front_rejects():
    async with shop(BROKEN) as cluster:
        cluster.registry.push("nginx:2", Program(upstream="app"))
        services = json.loads((cluster.project / "compose.yaml").read_text())["services"]
        services["worker"] = {"image": "worker:1", "depends_on": ["app"]}
        await deploy(cluster, "shop", services)
        for name, service in services.items():
            service["image"] = f"{name}:2"
        await deploy(cluster, "shop", services, code=1)
        assert images(cluster) == ["app:1"]
        assert only_process(cluster, "shop_worker").image == "worker:1"


@pytest.mark.parametrize("front", [NGINX, CADDY], ids=["nginx", "caddy"])
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 3), (2, 6)])
async def test_errors_of_added_replicas_do_not_count_against_the_old_tasks(front, before, after):
    async with shop(BROKEN, replicas=before, front=front) as cluster:
        old = cluster.running("shop_app")
        output = await release(cluster, 2, code=1, replicas=after)
        assert "of shop_nginx fails with the new task: GET / got status 500" in output
        await cluster.settle()
        assert set(old) <= set(serving(cluster))


def routes(count):
    hosts = ",".join(f"h{number}.example.com:80" for number in range(count))
    return {"deploy": {"labels": {"shoal.route": hosts}}}


@pytest.mark.parametrize(
    ("status", "pages", "before", "after", "front"),
    [
        (REFUSES, 1, 1, 2, NGINX),
        (REFUSES, 1, 2, 3, CADDY),
        (REFUSES, 3, 2, 6, NGINX),
        (500, 3, 2, 6, NGINX),
        (HANGS, 1, 1, 2, NGINX),
        (HANGS, 1, 2, 6, NGINX),
        (HANGS, 3, 2, 6, NGINX),
    ],
)
async def test_the_old_tasks_stay_however_added_replicas_fail(status, pages, before, after, front):
    async with simulated_cluster() as cluster:
        cluster.registry.push("nginx:1", front)
        cluster.registry.push("app:2", Program(http_status=status))
        await release(cluster, 1, replicas=before, front=routes(pages))
        old = cluster.running("shop_app")
        output = await release(cluster, 2, code=1, replicas=after, front=routes(pages))
        assert "of shop_nginx fails with the new task" in output
        await cluster.settle()
        assert set(old) <= set(cluster.running("shop_app"))


@pytest.mark.parametrize("front", [NGINX, CADDY], ids=["nginx", "caddy"])
@pytest.mark.parametrize("status", [500, REFUSES, HANGS])
async def test_answers_of_added_replicas_do_not_count_for_broken_old_tasks(status, front):
    def migrate(_):
        asyncio.get_running_loop().call_later(0.5, set_status, cluster, status, "app:1")

    async with simulated_cluster() as cluster:
        cluster.registry.push("nginx:1", front)
        cluster.registry.push("app:2", Program(boot_s=1, on_start=migrate))
        await release(cluster, 1, replicas=3, front=routes(2))
        await release(cluster, 2, replicas=5, front=routes(2))
        assert images(cluster) == ["app:2"] * 5


@pytest.mark.xfail(strict=True, reason="without a trace, nothing tells whose error it is")
async def test_the_old_tasks_stay_behind_a_front_that_drops_the_trace(monkeypatch):
    monkeypatch.setattr(stand_ins._MarkedPackets, "take_receivers", lambda _: set())
    async with shop(BROKEN) as cluster:
        old = only_process(cluster, "shop_app")
        await release(cluster, 2, code=1, replicas=2)
        await cluster.settle()
        assert old.is_running
