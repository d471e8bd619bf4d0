"""Takes files that are in no named volume through what happens to a stack."""

import contextlib

import pytest
from msgspec.structs import replace

from common.model.mounts import Mount, VolumeOptions
from tests.sim.cluster.steps import append_to, crash, deploy, deploy_role, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program
from worker.agent import inherited_files
from worker.volumes.project_files import project_file_record


def record_start(process):
    for path in ("/store/starts", "/starts"):
        append_to(process, path, process.env["VERSION"])


@contextlib.asynccontextmanager
async def cluster_with_ledger(workers=1):
    async with simulated_cluster(workers=workers) as cluster:
        cluster.registry.push("ledger:latest", Program(on_start=record_start), volumes=("/store",))
        yield cluster


async def deploy_ledger(cluster, version, *, stateful, replicas=1):
    settings = {
        "replicas": replicas,
        "labels": {"shoal.stateful": stateful},
        "update_config": {"order": "start-first"},
    }
    service = {"image": "ledger", "environment": {"VERSION": version}, "deploy": settings}
    await deploy(cluster, "books", {"db": service})
    assert await cluster.settle(1)


def starts(cluster):
    """Return the first replica's starts in the volume, and those in the container's own files."""
    process = cluster.running()[0]
    return process.read("/store/starts"), process.read("/starts")


async def test_a_stateful_replica_keeps_its_files_through_restarts_and_a_failed_release():
    async with cluster_with_ledger(workers=0) as cluster:
        await deploy_ledger(cluster, 1, stateful="on")
        await crash(cluster, cluster.running()[0])
        await cluster.shoal("stack restart books db")
        assert starts(cluster) == ("111", "111")

        broken = Program(exits_after_s=0.1, exit_code=1)
        cluster.registry.push("ledger:broken", broken, volumes=("/store",))
        service = {"image": "ledger:broken", "deploy": {"labels": {"shoal.stateful": "on"}}}
        await deploy(cluster, "books", {"db": service}, code=1)
        await cluster.shoal("stack rollback books")
        assert starts(cluster) == ("1111", "1111")


async def test_the_volume_of_the_last_replica_is_kept_under_its_random_name():
    async with cluster_with_ledger() as cluster:
        await deploy_ledger(cluster, 1, stateful="on", replicas=2)
        await crash(cluster, cluster.running()[0])
        assert starts(cluster) == ("11", "11")
        await deploy_ledger(cluster, 1, stateful="on")
        volume = only_process(cluster, "books_db").path("/store").parent
        assert volume.name in await output_of(cluster, "volume ls --all-nodes")
        await cluster.shoal("service scale books_db=0")
        await cluster.shoal("service scale books_db=1")
        assert starts(cluster) == ("111", "1")
        await cluster.shoal("stack rm --volumes books")
        assert not volume.exists()


async def test_other_tasks_keep_only_what_swarm_or_a_volume_keeps():
    async with cluster_with_ledger() as cluster:
        await deploy_ledger(cluster, 1, stateful="off")
        await crash(cluster, cluster.running()[0])
        await deploy_ledger(cluster, 2, stateful="off")
        assert starts(cluster) == ("112", "2")
        await cluster.shoal("stack rm --volumes books")

        await cluster.shoal("service create --label shoal.stateful=on -e VERSION=1 ledger")
        await crash(cluster, cluster.running()[0])
        assert starts(cluster) == ("1", "1")


async def test_code_in_an_images_volume_is_that_of_each_release():
    async with cluster_with_ledger() as cluster:
        cluster.on_start = record_start
        dockerfile = "FROM ledger\nCOPY index.html /www/\nVOLUME /www\nENV VERSION=1"
        service = {"build": ".", "deploy": {"update_config": {"order": "start-first"}}}
        for release in ("one", "two"):
            cluster.write({"Dockerfile": dockerfile, "index.html": release})
            await deploy(cluster, "pages", {"web": service})
        web = only_process(cluster, "pages_web")
        assert (web.read("/www/index.html"), web.read("/store/starts")) == ("two", "11")
        assert "loses the files" not in await output_of(cluster, "why pages_web")


def copy_code_once(process):
    if not process.path("/www/code").exists():
        process.write("/www/code", process.read("/src/code"))


@contextlib.asynccontextmanager
async def cluster_with_blog():
    """Release 3 crashes."""
    async with simulated_cluster(workers=1) as cluster:
        for release, exits_after_s in (("1", None), ("2", None), ("3", 0.1)):
            program = Program(on_start=copy_code_once, exits_after_s=exits_after_s, exit_code=1)
            files = {"/www/theme": release, "/src/code": release}
            cluster.registry.push(f"blog:{release}", program, volumes=("/www",), files=files)
        yield cluster


async def deploy_blog(cluster, release, flags="", code=0, **settings):
    service = {"image": f"blog:{release}", "deploy": settings}
    return await deploy(cluster, f"{flags} blog", {"web": service}, code=code)


def blog_files(cluster):
    directory = only_process(cluster, "blog_web").path("/www")
    return {path.name: path.read_text() for path in directory.iterdir()}


async def test_an_images_files_follow_it_and_copied_code_stays_until_it_is_renewed():
    labels = {"shoal.volumes": "home"}
    async with cluster_with_blog() as cluster:
        await deploy_blog(cluster, 1, labels=labels)
        assert "--renew-anon-volumes blog web" in await deploy_blog(cluster, 2, labels=labels)
        assert blog_files(cluster) == {"theme": "2", "code": "1"}
        other = {"m1": "w1", "w1": "m1"}[only_process(cluster, "blog_web").machine.name]
        await cluster.shoal(f"volume move blog_web-www {other}")
        await cluster.shoal("stack rollback blog")
        assert blog_files(cluster) == {"theme": "1", "code": "1"}

        await deploy_blog(cluster, 3, "-V --rollback-on-failure", code=1, labels=labels)
        assert blog_files(cluster) == {"theme": "1", "code": "1"}

        await deploy_blog(cluster, 2, labels=labels)
        old = only_process(cluster, "blog_web").path("/www/code")
        assert "stay in volume blog_web-www" in await deploy_blog(cluster, 2, "-V", labels=labels)
        assert blog_files(cluster) == {"theme": "2", "code": "2"}
        renewed = only_process(cluster, "blog_web")
        assert "renew" not in await deploy_blog(cluster, 2, labels=labels)
        assert only_process(cluster, "blog_web") is renewed
        assert old.read_text() == "1"
        await cluster.shoal("stack rm --volumes blog")
        assert not old.exists()


async def test_the_role_deploy_renews_the_volumes_of_a_service_without_its_dependencies():
    services = {"web": {"image": "blog:1", "depends_on": ["media"]}, "media": {"image": "blog:1"}}
    async with cluster_with_blog() as cluster:
        await deploy(cluster, "blog", services, caller=deploy_role("blog"))
        media = only_process(cluster, "blog_media")
        services["web"]["image"] = "blog:2"
        await deploy(cluster, "-V blog web", services, caller=deploy_role("blog"))
        assert blog_files(cluster) == {"theme": "2", "code": "2"}
        assert only_process(cluster, "blog_media") is media


async def test_a_stateful_service_keeps_all_files():
    labels = {"shoal.stateful": "on"}
    async with cluster_with_blog() as cluster:
        await deploy_blog(cluster, 1, labels=labels)
        assert "leaves its volumes" in await deploy_blog(cluster, 2, "-V", labels=labels)
        assert blog_files(cluster) == {"theme": "1", "code": "1"}


async def test_the_old_task_gets_its_files_back_from_one_that_fails_beside_it():
    order = {"order": "start-first"}
    async with cluster_with_blog() as cluster:
        program = Program(start_error="exec format error")
        cluster.registry.push("blog:4", program, volumes=("/www",), files={"/www/theme": "4"})
        await deploy_blog(cluster, 1, update_config=order)
        old = only_process(cluster, "blog_web")
        await deploy_blog(cluster, 4, code=1, update_config=order)
        assert only_process(cluster, "blog_web") is old
        assert blog_files(cluster) == {"theme": "1", "code": "1"}


@pytest.mark.long_matrix
@pytest.mark.parametrize("origin_is_known", [True, False])
async def test_a_volume_that_release_0_7_left_unused_hides_no_code(monkeypatch, origin_is_known):
    def renew_as_in_0_7(engine, images, task):
        mount = Mount(target="/www", volume_options=VolumeOptions(labels={"shoal.renewed": "code"}))
        container = replace(task.spec.container_spec, mounts=(mount,))
        return replace(task, spec=replace(task.spec, container_spec=container))

    async with cluster_with_blog() as cluster:
        placement = {"constraints": ["node.role == worker"]}
        await deploy_blog(cluster, 1, placement=placement)
        data = only_process(cluster, "blog_web").path("/www")
        with monkeypatch.context() as patch:
            patch.setattr(inherited_files, "with_volume_names", renew_as_in_0_7)
            await deploy_blog(cluster, 2, placement=placement)
        data.with_name(project_file_record.FILE_NAME).unlink()
        if not origin_is_known:
            (data / "theme").write_text("0")
        await cluster.shoal("stack restart blog")
        assert blog_files(cluster)["theme"] == "2"
        aside = data.parent.with_name("blog_web-www.set-aside") / "_data/theme"
        assert aside.exists() != origin_is_known
        await cluster.shoal("stack rm --volumes blog")
        assert not aside.exists()


async def test_plans_updates_and_rollbacks_name_copied_code_too():
    async with cluster_with_blog() as cluster:
        await deploy_blog(cluster, 1)
        await deploy_blog(cluster, 2)
        plan = (await cluster.shoal("stack plan -V blog")).output
        assert "stay in volume blog_web-www" in plan
        assert "Nothing differs" not in plan
        for line in (
            "stack rollback blog",
            "stack plan blog",
            "service update --image blog:2 blog_web",
        ):
            assert (await cluster.shoal(line)).output.count("--renew-anon-volumes blog web") == 1


async def test_a_rollback_returns_to_the_volume_of_its_deployment():
    async with cluster_with_blog() as cluster:
        await deploy_blog(cluster, 1)
        only_process(cluster, "blog_web").write("/www/upload", "cat")
        assert "databases and uploads included" in await deploy_blog(cluster, 2)
        await deploy_blog(cluster, 2, "-V")
        only_process(cluster, "blog_web").write("/www/upload", "dog")
        renewed = only_process(cluster, "blog_web").path("/www").parent.name
        assert renewed in (await cluster.shoal("stack rollback --to 2 blog")).output
        assert blog_files(cluster) == {"theme": "2", "code": "1", "upload": "cat"}
        await cluster.shoal("stack rollback --to 3 blog")
        assert blog_files(cluster) == {"theme": "2", "code": "2", "upload": "dog"}
        await cluster.shoal("stack rollback blog")
        assert blog_files(cluster) == {"theme": "1", "code": "1", "upload": "cat"}


async def test_an_edited_page_keeps_its_script_and_is_named_with_a_remedy():
    def fill_in(task):
        task.write("/www/page", task.read("/www/page").replace("@", task.env["API"]))

    async def release(number, **labels):
        files = {"/www/page": f"{number}.js @", f"/www/{number}.js": ""}
        image = f"site:{number}"
        cluster.registry.push(image, Program(on_start=fill_in), volumes=("/www",), files=files)
        web = {"image": image, "environment": {"API": "${API:-one}"}, "deploy": {"labels": labels}}
        return await deploy(cluster, "blog", {"web": web})

    async with simulated_cluster() as cluster:
        assert "/www/page" not in await release(1)
        assert "/www/page" in (await cluster.shoal("stack env set blog API=two")).output
        for number in (2, 3):
            assert "/www/page" in await release(number)
            assert blog_files(cluster) == {"page": "1.js one", "1.js": "", f"{number}.js": ""}
        assert "/www/page" not in await release(4, **{"shoal.volumes": "anywhere"})
        assert blog_files(cluster) == {"page": "4.js two", "4.js": ""}


async def test_a_deployment_names_the_journal_that_a_written_database_does_not_get():
    async def release(number, files):
        cluster.registry.push(f"site:{number}", volumes=("/www",), files=files)
        return await deploy(cluster, "blog", {"web": {"image": f"site:{number}"}})

    async with simulated_cluster() as cluster:
        await release(1, {})
        only_process(cluster, "blog_web").write("/www/app.db", "SQLite format 3\0")
        assert "change of /www/app.db-wal" in await release(2, {"/www/app.db-wal": "\0"})
        assert list(blog_files(cluster)) == ["app.db"]
        assert "app.db" not in await release(3, {})
