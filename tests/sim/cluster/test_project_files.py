"""Deploys compose files with relative paths, from several checkouts."""

import re
import shutil
import subprocess

import pytest
from msgspec.structs import replace

from common.model.node import Node
from common.model.secret import Secret
from tests.sim.cluster.steps import append_to, deploy, deploy_role, in_checkout, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program
from tests.support.paths import ROOT

# The service and the path of a mounted file, and of files in a read-only and a writable directory.
EDITED = {
    "nginx.conf": ("forge_proxy", "/etc/nginx/nginx.conf"),
    "html/index.html": ("forge_proxy", "/usr/share/nginx/html/index.html"),
    "prometheus/prometheus.yml": ("forge_prometheus", "/etc/prometheus/prometheus.yml"),
}
WRITTEN = {
    "forge_db": "/var/lib/postgresql/data/PG_VERSION",
    "forge_gitea": "/data/gitea/conf/app.ini",
    "forge_prometheus": "/prometheus/samples",
}
# What `docker compose up` leaves in a checkout.
LOCAL_DATA = {
    "pgdata/PG_VERSION": "9\n",
    "pgdata/from-the-laptop": "rows",
    "gitea/gitea/conf/app.ini": "[database]\nHOST = laptop\n",
}


async def deploy_forge(cluster, version, flags="", code=0):
    for file in map(cluster.project.joinpath, EDITED):
        file.write_text(re.sub(r"version-\d", f"version-{version}", file.read_text()))
    line = f"stack deploy -f compose.yaml -f shoal.yaml {flags} forge"
    return await output_of(cluster, line, code=code)


def check_forge(cluster, version):
    assert cluster.proxies.visit("forge.test").status == 200
    for service, path in EDITED.values():
        assert f"version-{version}" in only_process(cluster, service).read(path)
    for service, path in WRITTEN.items():
        assert only_process(cluster, service).read(path) == "17"


async def test_edits_a_second_checkout_and_a_rollback_lose_nothing():
    async with simulated_cluster(workers=1) as cluster:
        for name in ("forge", "other name"):
            shutil.copytree(ROOT / "tests/data/forge", cluster.project / name)
        with in_checkout(cluster, "forge"):
            await deploy_forge(cluster, 1)
            for service, path in WRITTEN.items():
                only_process(cluster, service).write(path, "17")
            check_forge(cluster, 1)
            unaffected = cluster.running("forge_db") + cluster.running("forge_gitea")
            await deploy_forge(cluster, 2)
        assert await cluster.settle()
        check_forge(cluster, 2)
        assert all(process.is_running for process in unaffected)

        with in_checkout(cluster, "other name") as checkout:
            for path in checkout.rglob("*"):
                path.chmod(0o700 if path.is_dir() else 0o600)
            before = cluster.running()
            await deploy_forge(cluster, 2)
            assert cluster.running() == before
            cluster.write(LOCAL_DATA)
            assert "app.ini is not in git" in await deploy_forge(cluster, 3, code=1)
            await deploy_forge(cluster, 3, "--keep-files")
        assert await cluster.settle()
        check_forge(cluster, 3)
        database = only_process(cluster, "forge_db")
        assert not database.path("/var/lib/postgresql/data/from-the-laptop").exists()

        await cluster.shoal("stack rollback forge")
        assert await cluster.settle()
        check_forge(cluster, 2)


async def test_the_data_follows_a_new_name_of_the_service_and_its_path():
    async def deploy_renamed(flags="", code=0):
        services = {"store": {"image": "box:1", "volumes": ["rows:/data"]}}
        return await deploy(cluster, f"{flags} notes", services, volumes=["rows"], code=code)

    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("box:1", Program(stop_s=2))
        await deploy(cluster, "notes", {"db": {"image": "box:1", "volumes": ["./db:/data"]}})
        old = only_process(cluster, "notes_db")
        old.write("/data/table", "row")
        assert "add: --rename-volume ./db=rows" in await deploy_renamed(code=1)
        await deploy_renamed("--rename-volume=./db=rows")
        new = only_process(cluster, "notes_store")
        assert new.read("/data/table") == "row"
        assert old.ended_s <= new.started_s
        assert "Nothing differs" in await deploy_renamed()


async def test_a_conflict_of_a_single_file_stays_visible_until_the_flag():
    services = {"app": {"image": "box:1", "volumes": ["./users.yml:/users.yml"]}}
    async with simulated_cluster() as cluster:
        cluster.write({"users.yml": "ann bob"})
        await deploy(cluster, "--path ./users.yml=volume users", services)
        append_to(only_process(cluster, "users_app"), "/users.yml", " eve")
        cluster.write({"users.yml": "ann"})

        flag = "--conflict ./users.yml=project"
        for line in (*["stack deploy users"] * 2, "stack plan users", "why users_app"):
            assert flag in (await cluster.attempt(line)).output, line
        assert flag not in await deploy(cluster, f"{flag} users", services)
        assert only_process(cluster, "users_app").read("/users.yml") == "ann"
        only_process(cluster, "users_app").write("/users.yml", "newer")
        assert "Nothing differs" in await deploy(cluster, f"{flag} users", services)
        assert only_process(cluster, "users_app").read("/users.yml") == "newer"


async def test_a_volume_follows_the_project_and_keeps_what_the_application_wrote():
    def files():
        top = only_process(cluster, "notes_app").path("/data")
        return {path.name: path.read_text() for path in top.iterdir()}

    services = {"app": {"image": "box:1", "volumes": ["./data:/data"]}}
    async with simulated_cluster(workers=1) as cluster:
        cluster.write({"data/page": "1", "data/edited": "1"})
        await deploy(cluster, "--path ./data=copy notes", services)
        app = only_process(cluster, "notes_app")
        app.write("/data/edited", "mine")
        app.write("/data/own", "mine")
        [other] = set(cluster.machines) - {app.machine}
        await cluster.shoal(f"volume move notes_data {other.name}")

        cluster.write({"data/page": "2", "data/edited": "2"})
        output = await deploy(cluster, "notes", services)
        assert files() == {"page": "2", "edited": "mine", "own": "mine"}
        assert "--conflict ./data/edited=project" in output
        await cluster.shoal("stack rollback notes")
        assert files() == {"page": "1", "edited": "mine", "own": "mine"}


async def test_a_roles_rollback_takes_back_the_files_of_a_colleague_but_no_data():
    mounts = ["./app.conf:/app.conf", "./data:/data", "./data/x:/x"]
    services = {"web": {"image": "box:1", "volumes": mounts}}
    role = deploy_role("shop")
    async with simulated_cluster() as cluster:
        with in_checkout(cluster, "first"):
            cluster.write({"app.conf": "first"})
            await deploy(cluster, "shop", services, caller=role)
        only_process(cluster, "shop_web").write("/x/table", "row")
        with in_checkout(cluster, "second"):
            cluster.write({"app.conf": "second", "data/seed": "seed"})
            await deploy(cluster, "--path ./data=copy shop", services, caller=role)
        web = only_process(cluster, "shop_web")
        assert (web.read("/app.conf"), web.read("/data/seed")) == ("second", "seed")

        await cluster.shoal("stack rollback shop", caller=role)
        web = only_process(cluster, "shop_web")
        assert (web.read("/app.conf"), web.read("/data/x/table")) == ("first", "row")
        assert not web.path("/data/seed").exists()


PUBLIC = "./public:/var/www/public:ro"
UPLOADS = "uploads:/var/www/storage/app/public:ro"


def link_storage(cluster, target):
    cluster.write({"public/index.php": "page", "storage/app/public/local.png": "local"})
    (cluster.project / "public/storage").symlink_to(target)


@pytest.mark.parametrize("target", ["/var/www/storage/app/public", "../storage/app/public"])
async def test_a_link_into_another_mount_stays_a_link(target):
    services = {"web": {"image": "web:1", "volumes": [PUBLIC, UPLOADS]}}
    async with simulated_cluster() as cluster:
        link_storage(cluster, target)
        await deploy(cluster, "shop", services, volumes=["uploads"])
        link = only_process(cluster, "shop_web").path("/var/www/public") / "storage"
        assert str(link.readlink()) == target
        assert "Nothing differs" in await deploy(cluster, "shop", services, volumes=["uploads"])


def downgrade(tx):
    [node] = (one for one in tx.find(Node) if one.description.hostname == "w1")
    engine = replace(node.description.engine, engine_version="0.8.0")
    tx.put(replace(node, description=replace(node.description, engine=engine)))


async def test_a_link_with_files_is_followed_until_all_nodes_take_it():
    services = {"web": {"image": "web:1", "volumes": [PUBLIC, UPLOADS]}}
    async with simulated_cluster(workers=1) as cluster:
        link_storage(cluster, "../storage/app/public")
        await cluster.manager.store.update(downgrade)
        await deploy(cluster, "shop", services, volumes=["uploads"])
        copy = only_process(cluster, "shop_web").path("/var/www/public") / "storage"
        assert not copy.is_symlink()
        assert (copy / "local.png").read_text() == "local"


async def test_a_link_into_another_mount_waits_for_the_release_of_all_nodes():
    services = {"web": {"image": "web:1", "volumes": [PUBLIC, UPLOADS]}}
    async with simulated_cluster(workers=1) as cluster:
        link_storage(cluster, "/var/www/storage/app/public")
        await cluster.manager.store.update(downgrade)
        assert "0.9.0 on w1" in await deploy(cluster, "shop", services, volumes=["uploads"], code=1)


async def test_a_link_is_followed_while_a_service_needs_its_files():
    services = {
        "web": {"image": "web:1", "volumes": [PUBLIC, UPLOADS]},
        "cdn": {"image": "web:1", "volumes": [PUBLIC]},
    }
    async with simulated_cluster() as cluster:
        link_storage(cluster, "../storage/app/public")
        await deploy(cluster, "shop", services, volumes=["uploads"])
        copy = only_process(cluster, "shop_cdn").read("/var/www/public/storage/local.png")
        assert copy == "local"
        services["cdn"]["volumes"].append(UPLOADS)
        await deploy(cluster, "shop", services, volumes=["uploads"])
        assert (only_process(cluster, "shop_web").path("/var/www/public") / "storage").is_symlink()


async def test_a_link_sends_no_file_from_outside_of_the_project(tmp_path):
    (tmp_path / "key").write_text("private")
    async with simulated_cluster() as cluster:
        link_storage(cluster, tmp_path)
        web = {"image": "web:1", "volumes": [PUBLIC, UPLOADS]}
        refusal = await deploy(cluster, "shop", {"web": web}, volumes=["uploads"], code=1)
        assert "leads out of the project" in refusal
        web["volumes"][1] = f"uploads:{tmp_path}"
        await deploy(cluster, "shop", {"web": web}, volumes=["uploads"])
        assert not any(b"private" in one.spec.data for one in cluster.view().find(Secret))
        assert [path.name for path in tmp_path.iterdir()] == ["key"]


@pytest.mark.parametrize("written", ["", "first\n"])
async def test_a_mounted_file_is_filled_unasked_only_while_it_is_empty(written):
    services = {"app": {"image": "box:1", "volumes": ["./blocklist.txt:/app/blocklist.txt"]}}
    async with simulated_cluster() as cluster:
        cluster.write({"blocklist.txt": "", ".gitignore": "*.txt"})
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        for words in (["init"], ["add", ".gitignore"], ["commit", "-m", "first"]):
            git = ["git", *identity, *words]
            subprocess.run(git, cwd=cluster.project, check=True, capture_output=True)  # noqa: ASYNC221
        await deploy(cluster, "list", services)
        append_to(only_process(cluster, "list_app"), "/app/blocklist.txt", written)
        cluster.write({"blocklist.txt": "spam\n"})
        await deploy(cluster, "--keep-files list", services)
        assert only_process(cluster, "list_app").read("/app/blocklist.txt") == written
        output = await deploy(cluster, "list", services, code=int(bool(written)))
        assert ("would replace" in output) == bool(written)
        assert only_process(cluster, "list_app").read("/app/blocklist.txt") == (written or "spam\n")
