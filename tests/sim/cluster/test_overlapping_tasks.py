"""Tests what becomes of the files that two tasks write while one replaces the other."""

import asyncio
import contextlib
import itertools
import re

import pytest

from tests.sim.cluster.steps import change_program, crash, deploy, placing_on
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program
from tests.support.cluster.shim import Process

ROUTE = {"shoal.route": "a.example.com:80"}


def app(cluster):
    return only_process(cluster, "s_app")


async def release(cluster, image, flags="", *, code=0, labels=ROUTE, **settings):
    service = {"image": image, "deploy": {"labels": labels, **settings}}
    return await deploy(cluster, f"{flags} s", {"app": service}, code=code)


def copies(cluster, name):
    """Return the text of the file `name` in each volume that was set aside."""
    files = cluster["m1"].config.state_dir.glob(f"volumes/s_app-data.*/_data/{name}")
    return {path.parent.parent.suffix: path.read_text() for path in files}


@contextlib.asynccontextmanager
async def shop(monkeypatch, *, stop_s=1, saves_to="/data/orders", **service):
    """Its tasks load their orders at the start, and save them just before they end."""
    starts = []

    def load(process):
        starts.append(process.image)
        process.orders = process.read(saves_to) if process.path(saves_to).exists() else ""

    def save_and_exit(process, code, *, real=Process.exit, **how):
        if process.is_running and process.is_stopping and process.service == "s_app":
            process.write(saves_to, process.orders)
        real(process, code, **how)

    monkeypatch.setattr(Process, "exit", save_and_exit)
    async with simulated_cluster() as cluster:
        program = Program(boot_s=2, stop_s=stop_s, on_start=load)
        for number in "123":
            files = {"/data/page": number}
            cluster.registry.push(f"shop:{number}", program, volumes=("/data",), files=files)
        service |= {"image": "shop:1", "deploy": {"labels": ROUTE}}
        await deploy(cluster, "s", {"app": service})
        app(cluster).orders = "first"
        yield cluster, starts


@pytest.mark.parametrize("stop_s", [0, 9])
async def test_the_new_task_restarts_once_on_what_the_old_one_saves(monkeypatch, stop_s):
    async with shop(monkeypatch, stop_s=stop_s) as (cluster, starts):
        await release(cluster, "shop:2")
        await asyncio.sleep(30)
        assert app(cluster).is_up
        assert (app(cluster).orders, app(cluster).read("/data/page")) == ("first", "2")
        why = (await cluster.attempt("why s_app")).output
        assert "has kept its old task's files in /data" in why
        assert "s_app-data.set-aside" in why
        assert "s_app-data.set-aside on m1" in await release(cluster, "shop:3")
        assert app(cluster).orders == "first"
        assert starts == ["shop:1", "shop:2", "shop:2", "shop:3"]
        assert copies(cluster, "orders") == {".set-aside": ""}


@pytest.mark.parametrize("pause_s", [0, 4, 8, 12])
async def test_a_release_right_after_the_first_loses_nothing(monkeypatch, pause_s):
    async with shop(monkeypatch, stop_s=7) as (cluster, _):
        old = app(cluster)
        await release(cluster, "shop:2", "--detach")
        await cluster.until(lambda: old.is_stopping)
        await asyncio.sleep(pause_s)
        await release(cluster, "shop:3")
        await asyncio.sleep(40)
        assert (app(cluster).orders, app(cluster).read("/data/page")) == ("first", "3")
        assert app(cluster).read("/data/orders") == "first"


@pytest.mark.parametrize("fault", ["kill_daemon", "power_off"])
@pytest.mark.parametrize("stopping", ["shop:1", "shop:2"])
async def test_a_fault_during_the_restart_loses_nothing(monkeypatch, fault, stopping):
    async with shop(monkeypatch, stop_s=5) as (cluster, _):
        await cluster.shoal("service update -d --image shop:2 s_app")
        await cluster.until(
            lambda: any(one.is_stopping and one.image == stopping for one in cluster.running())
        )
        if fault == "power_off" and stopping == "shop:1":  # it has saved, but not ended
            [old] = [one for one in cluster.running("s_app") if one.is_stopping]
            old.write("/data/orders", old.orders)
        getattr(cluster["m1"], fault)()
        await asyncio.sleep(10)
        await cluster["m1"].start()
        await asyncio.sleep(40)
        assert (app(cluster).orders, app(cluster).read("/data/page")) == ("first", "2")


async def test_a_pid_file_restarts_nothing(monkeypatch):
    async with shop(monkeypatch, saves_to="/data/server.pid") as (cluster, starts):
        old = app(cluster)
        await release(cluster, "shop:2")
        await asyncio.sleep(10)
        assert starts == ["shop:1", "shop:2"]
        assert old.ended_s >= app(cluster).started_s + 2
        assert not app(cluster).path("/data/server.pid").exists()


async def test_the_attempts_of_a_failed_release_share_one_volume():
    attempts = itertools.count(1)

    def write_log(process):
        process.write("/data/app.log", str(next(attempts)))
        process.write(f"/data/{process.task_id}/lock", "")

    async with simulated_cluster() as cluster:
        cluster.registry.push("app:1", volumes=("/data",))
        broken = Program(boot_s=9, exits_after_s=1, exit_code=1, on_start=write_log)
        cluster.registry.push("app:2", broken, volumes=("/data",))
        await release(cluster, "app:1")
        old = app(cluster)
        await cluster.shoal("volume create s_app-data.set-aside")
        volumes = cluster["m1"].config.state_dir / "volumes"
        (volumes / "s_app-data.set-aside/_data/app.log").write_text("real")

        assert "s_app-data.failed-release on m1" in await release(cluster, "app:2", code=1)
        await asyncio.sleep(60)
        assert "s_app-data.failed-release" in (await cluster.attempt("why s_app")).output
        await cluster.shoal("stack rollback s")
        last = next(attempts) - 1
        assert last > 5
        assert copies(cluster, "app.log") == {".set-aside": "real", ".failed-release": str(last)}
        assert len(list(volumes.glob("*/_data/*/lock"))) == 1
        assert app(cluster) is old
        assert not old.path("/data/app.log").exists()

        await cluster.shoal("volume rm --node m1 s_app-data.failed-release")
        assert "failed-release" not in (await cluster.attempt("why s_app")).output
        await release(cluster, "app:2", code=1)
        await cluster.shoal("stack rm --volumes s")
        assert not list(volumes.glob("*.failed-release"))


async def test_a_stopped_container_keeps_the_attempt_that_it_has_mounted():
    attempts = itertools.count(1)

    def write_log(process):
        process.write("/data/app.log", str(next(attempts)))

    async with simulated_cluster() as cluster:
        cluster.registry.push("app:1", volumes=("/data",))
        broken = Program(boot_s=9, exits_after_s=1, exit_code=1, on_start=write_log)
        cluster.registry.push("app:2", broken, volumes=("/data",))
        await release(cluster, "app:1")
        await release(cluster, "app:2", code=1)
        await cluster.shoal("create -v s_app-data.failed-release:/files app:1")
        before = copies(cluster, "app.log")
        await asyncio.sleep(60)
        assert copies(cluster, "app.log") == before
        assert next(attempts) > int(before[".failed-release"]) + 2


@pytest.mark.parametrize("is_stateful", [False, True])
async def test_a_stale_pid_file_is_deleted_except_for_a_stateful_service(is_stateful):
    found = []

    def note_pid(process):
        found.append(process.path("/data/tmp/server.pid").exists())
        process.write("/data/tmp/server.pid", "1")

    labels = {"shoal.stateful": "on" if is_stateful else "off"}
    async with simulated_cluster() as cluster:
        for image in ("app:1", "app:2"):
            cluster.registry.push(image, Program(on_start=note_pid), volumes=("/data",))
        await release(cluster, "app:1", labels=labels)
        await crash(cluster, app(cluster))
        await release(cluster, "app:2", labels=labels)
        cluster["m1"].power_off()
        await cluster["m1"].start()
        await cluster.until(lambda: len(found) == 4)
        assert found == [False, *[is_stateful] * 3]

        if not is_stateful:  # the file of a task that still runs stays
            await release(cluster, "app:1", labels=labels, update_config={"order": "start-first"})
            assert found[-1]


async def test_a_log_stays_data_and_the_warning_names_the_other_order():
    async with simulated_cluster() as cluster:
        for image in ("app:1", "app:2"):
            cluster.registry.push(image, volumes=("/data",))
        await release(cluster, "app:1")
        app(cluster).write("/data/app.log", "started")
        await asyncio.sleep(2)
        assert "start-first" in await release(cluster, "app:2")
        assert app(cluster).read("/data/app.log") == "started"


@pytest.mark.parametrize("shipped", ["", "0"])
@pytest.mark.parametrize("removes_it", [False, True])
async def test_each_task_finds_the_pid_file_of_its_image(shipped, removes_it):
    """Without root, a server may be unable to create it."""
    found = []

    def note_pid(process):
        path = process.path("/data/nginx.pid")
        found.append(path.read_text() if path.exists() else None)
        process.write("/data/nginx.pid", "17")
        if removes_it:
            path.unlink()

    async with simulated_cluster() as cluster:
        files = {"/data/nginx.pid": shipped, "/data/page": ""}
        cluster.registry.push("app:1", Program(on_start=note_pid), volumes=("/data",), files=files)
        await release(cluster, "app:1")
        await crash(cluster, app(cluster))
        assert found == [shipped, shipped]


@pytest.mark.parametrize("stop_s", [0, 9])
@pytest.mark.parametrize("check", [None, {"test": ["CMD", "true"], "interval": "1s"}])
async def test_a_deployment_outlasts_the_restart_and_names_its_files(monkeypatch, stop_s, check):
    async with shop(monkeypatch, stop_s=stop_s) as (cluster, _):
        service = {"image": "shop:2", "deploy": {"labels": ROUTE}}
        service |= {"healthcheck": check} if check else {}
        output = await deploy(cluster, "s", {"app": service})
        assert (app(cluster).is_up, app(cluster).orders) == (True, "first")
        assert "s_app-data.set-aside on m1" in output


async def test_a_release_fails_if_it_cannot_read_what_the_old_task_saves(monkeypatch):
    def load(process):
        process.orders = ""
        if process.path("/data/orders").exists():
            process.exit_after(0.5, 1)

    async with shop(monkeypatch, stop_s=9) as (cluster, _):
        cluster.registry.push("shop:4", Program(boot_s=2, on_start=load), volumes=("/data",))
        await release(cluster, "shop:4", code=1)


@pytest.mark.parametrize("written", ["never", "before", "meanwhile"])
async def test_a_long_stop_is_awaited_only_if_files_are_at_stake(written):
    def write_once_stopping():
        if old.is_stopping:
            old.write("/data/orders", "first")
        return old.is_stopping

    def version(number):
        order = {"update_config": {"order": "start-first"}}
        return {"app": {"image": f"app:{number}", "stop_grace_period": "5m", "deploy": order}}

    async with simulated_cluster() as cluster:
        for image in ("app:1", "app:2"):
            cluster.registry.push(image, Program(stop_s=50), volumes=("/data",))
        await deploy(cluster, "s", version(1))
        old = app(cluster)
        if written == "before":
            old.write("/data/orders", "first")
        async with asyncio.TaskGroup() as group:
            if written == "meanwhile":
                group.create_task(cluster.until(write_once_stopping))
            output = await deploy(cluster, "s", version(2))
        assert old.is_running == (written != "meanwhile")
        assert ("will restart" in output) == (written == "never")
        assert "they are in volume" not in output
        if written == "meanwhile":
            assert app(cluster).read("/data/orders") == "first"


async def test_an_upload_during_the_old_tasks_stop_is_named_beside_earlier_volumes(monkeypatch):
    async with shop(monkeypatch, stop_s=9) as (cluster, _):
        await cluster.shoal("volume create s_app-data.set-aside")
        old = app(cluster)

        async def upload():
            await cluster.until(lambda: old.is_stopping)
            [new] = (one for one in cluster.running("s_app") if one is not old)
            new.write("/data/photo", "new")

        async with asyncio.TaskGroup() as group:
            group.create_task(upload())
            output = await release(cluster, "shop:2")
        assert copies(cluster, "photo") == {".set-aside-2": "new"}
        places = "s_app-data.set-aside-2 on m1, and earlier ones in s_app-data.set-aside"
        assert places in output
        assert places in " ".join((await cluster.attempt("why s_app")).output.split())


async def test_a_restart_after_the_deployment_is_named_by_why(monkeypatch):
    async with shop(monkeypatch, stop_s=40, stop_grace_period="1m") as (cluster, _):
        assert "will restart" in await release(cluster, "shop:2")
        await asyncio.sleep(60)
        assert (app(cluster).is_up, app(cluster).orders) == (True, "first")
        assert "s_app-data.set-aside" in (await cluster.attempt("why s_app")).output


async def test_why_shows_how_to_read_what_was_set_aside(monkeypatch):
    async with shop(monkeypatch) as (cluster, _):
        assert "shoal why s_app" in await release(cluster, "shop:2")
        await asyncio.sleep(30)
        said = " ".join((await cluster.attempt("why s_app")).output.split())
        [advice] = re.findall(r"shoal (run --rm .*? ls -lR /files)", said)
        seen = []
        lister = Program(
            ports=(),
            exits_after_s=1,
            on_start=lambda one: seen.extend(one.path("/files").iterdir()),
        )
        cluster.registry.push("busybox:latest", lister)
        # Simulated containers cannot be attached to.
        await cluster.shoal(advice.replace("run", "run --detach", 1))
        assert sorted(path.name for path in seen) == ["orders", "page"]


@contextlib.asynccontextmanager
async def beside_an_older_attempt(event):
    """Yield the task that serves, and an attempt of its update that was on its node before it."""

    def load(process):
        is_saved = process.path("/data/orders").exists()
        process.orders = process.read("/data/orders") if is_saved else ""

    def has_come(process):
        is_beside = process.machine is attempt.machine and process.is_up
        return is_beside and process.started_s > attempt.started_s

    async with simulated_cluster(workers=1) as cluster:
        for number in "123":
            program = Program(boot_s=2, stop_s=3, is_healthy=number != "2", on_start=load)
            files = {"/data/page": number}
            cluster.registry.push(f"shop:{number}", program, volumes=("/data",), files=files)
        check = {"test": "true", "interval": "1s", "start_period": "9m"}
        service = {"image": "shop:1", "healthcheck": check, "deploy": {"labels": ROUTE}}
        async with placing_on(cluster, "m1" if event == "crash" else "w1"):
            await deploy(cluster, "s", {"app": service})
        first = app(cluster)
        async with placing_on(cluster, "m1"):
            await cluster.shoal("service update -d --image shop:2 s_app")
            await cluster.until(lambda: len(cluster.running("s_app")) == 2)
            [attempt] = (one for one in cluster.running("s_app") if one is not first)
            if event == "crash":
                first.exit(1)
            elif event == "drain":
                await cluster.shoal("node drain w1")
            else:
                cluster["w1"].power_off()
            await cluster.until(lambda: any(map(has_come, cluster.running("s_app"))), 120)
            await asyncio.sleep(15)
            [serving] = (one for one in cluster.running("s_app") if one is not attempt)
            yield cluster, serving, attempt


@pytest.mark.parametrize("event", ["crash", "drain", "node loss"])
async def test_an_attempt_that_was_there_first_neither_stops_nor_feeds_the_task_that_serves(event):
    async with beside_an_older_attempt(event) as (cluster, serving, attempt):
        attempt.write("/data/orders", "broken")
        await asyncio.sleep(15)
        assert serving.is_up
        await cluster.shoal("service rollback s_app")
        await asyncio.sleep(15)
        assert app(cluster) is serving
        assert serving.read("/data/page") == "1"
        assert not serving.path("/data/orders").exists()
        assert copies(cluster, "orders") == {".failed-release": "broken"}


@pytest.mark.parametrize("is_daemon_restarted", [False, True])
async def test_a_slow_attempt_that_was_there_first_restarts_on_the_last_writes(is_daemon_restarted):
    async with beside_an_older_attempt("crash") as (cluster, serving, attempt):
        if is_daemon_restarted:
            cluster["m1"].kill_daemon()
            await cluster["m1"].start()
            await asyncio.sleep(15)
        change_program(attempt, is_healthy=True)
        await cluster.until(lambda: serving.is_stopping)
        serving.write("/data/orders", "first")
        await asyncio.sleep(15)
        assert (app(cluster).orders, app(cluster).read("/data/page")) == ("first", "2")


async def test_an_attempt_that_was_there_first_restarts_on_the_first_write():
    async with beside_an_older_attempt("crash") as (cluster, serving, _):
        serving.write("/data/orders", "first")
        await asyncio.sleep(15)
        assert (app(cluster).orders, app(cluster).read("/data/page")) == ("first", "2")


async def test_an_attempt_that_was_there_first_keeps_its_files_when_an_ended_task_is_removed():
    async with beside_an_older_attempt("crash") as (cluster, serving, attempt):
        await cluster.shoal("swarm update --task-history-limit 1")
        await asyncio.sleep(15)
        assert (serving.read("/data/page"), attempt.read("/data/page")) == ("1", "2")


async def test_a_fix_takes_nothing_from_an_attempt_that_was_there_first():
    async with beside_an_older_attempt("crash") as (cluster, serving, attempt):
        attempt.write("/data/orders", "broken")
        await cluster.shoal("service update -d --image shop:3 s_app")
        await cluster.until(lambda: serving.is_stopping)
        await asyncio.sleep(15)
        assert (app(cluster).orders, app(cluster).read("/data/page")) == ("", "3")
        assert copies(cluster, "orders") == {".failed-release": "broken"}


@pytest.mark.parametrize("stop_s", [3, 9])
async def test_an_update_outlasts_the_restart_of_an_attempt_that_was_there_first(stop_s):
    async with beside_an_older_attempt("crash") as (cluster, serving, attempt):
        change_program(serving, stop_s=stop_s)
        change_program(attempt, is_healthy=True)
        cluster.on_start = lambda process: change_program(process, is_healthy=True)
        async with asyncio.TaskGroup() as group:
            group.create_task(cluster.shoal("service update --image shop:2 s_app"))
            await cluster.until(lambda: serving.is_stopping)
            serving.write("/data/orders", "first")
        assert not serving.is_running
        assert (app(cluster).is_up, app(cluster).orders) == (True, "first")


async def test_a_task_that_was_restarted_without_a_leader_stays_the_old_one():
    async with simulated_cluster(workers=1) as cluster:
        for image in ("app:1", "app:2"):
            cluster.registry.push(image, Program(boot_s=2, stop_s=3), volumes=("/data",))
        async with placing_on(cluster, "w1"):
            await release(cluster, "app:1")
        first = app(cluster)
        cluster["m1"].kill_daemon()
        await asyncio.sleep(30)
        first.exit(1)
        await asyncio.sleep(30)
        await cluster["m1"].start()
        await asyncio.sleep(30)
        old = app(cluster)
        assert old.task_id == first.task_id
        async with placing_on(cluster, "w1"):
            await release(cluster, "app:2", "--detach")
            await cluster.until(lambda: old.is_stopping)
        old.write("/data/orders", "first")
        await asyncio.sleep(30)
        assert copies(cluster, "orders") == {}
        assert app(cluster).read("/data/orders") == "first"


async def test_a_rollback_does_not_wait_for_the_files_of_an_attempt():
    async with simulated_cluster() as cluster:
        cluster.registry.push("app:1", volumes=("/data",))
        cluster.registry.push("app:2", Program(is_healthy=False, stop_s=50), volumes=("/data",))
        check = {"test": "true", "interval": "1s", "start_period": "9m"}
        service = {"image": "app:1", "healthcheck": check, "stop_grace_period": "5m"}
        await deploy(cluster, "s", {"app": service | {"deploy": {"labels": ROUTE}}})
        await cluster.shoal("service update -d --image app:2 s_app")
        await cluster.until(lambda: len(cluster.running("s_app")) == 2)
        await asyncio.sleep(5)
        assert "will restart" not in await deploy(
            cluster, "s", {"app": service | {"deploy": {"labels": ROUTE}}}
        )
        assert len(cluster.running("s_app")) == 2


@contextlib.asynccontextmanager
async def after_a_power_loss(is_attempt_older):
    """Yield the task that serves and an attempt that hangs, which have both started again."""
    async with beside_an_older_attempt("crash") as (cluster, _, _):
        if not is_attempt_older:
            await cluster.shoal("service update -d --force s_app")
            await asyncio.sleep(15)
        cluster["m1"].power_off()
        await asyncio.sleep(5)
        await cluster["m1"].start()
        await asyncio.sleep(30)
        yield cluster, *sorted(cluster.running("s_app"), key=lambda process: process.image)


@pytest.mark.parametrize("is_attempt_older", [False, True])
async def test_an_attempt_keeps_apart_from_the_old_task_after_a_power_loss(is_attempt_older):
    async with after_a_power_loss(is_attempt_older) as (cluster, serving, attempt):
        assert (serving.read("/data/page"), attempt.read("/data/page")) == ("1", "2")
        attempt.write("/data/orders", "broken")
        await asyncio.sleep(15)
        await cluster.shoal("service rollback s_app")
        await asyncio.sleep(15)
        assert app(cluster) is serving
        assert not serving.path("/data/orders").exists()
        assert copies(cluster, "orders") == {".failed-release": "broken"}


@pytest.mark.parametrize("is_attempt_older", [False, True])
async def test_a_slow_attempt_gets_the_last_writes_after_a_power_loss(is_attempt_older):
    async with after_a_power_loss(is_attempt_older) as (cluster, serving, attempt):
        change_program(attempt, is_healthy=True)
        await cluster.until(lambda: serving.is_stopping)
        serving.write("/data/orders", "first")
        await asyncio.sleep(15)
        assert (app(cluster).orders, app(cluster).read("/data/page")) == ("first", "2")
