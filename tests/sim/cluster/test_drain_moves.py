"""A drain names the moves that keep its services running, and `--move-volumes` carries them out."""

import itertools
import json
import re
from unittest.mock import patch

import pytest

from common.errors import Unavailable
from manager.dry_run.planner import Planner
from tests.sim.cluster.steps import deploy, output_of, placing_on
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.daemon_process import current_machine
from tests.support.cluster.queries import only_process, runs_on
from tests.support.cluster.registry import Program
from worker.volumes import host_paths

HEALTHY = {"test": ["CMD", "true"], "interval": "1s"}
SHOP = {
    "db": {"image": "db", "volumes": ["rows:/data"], "healthcheck": HEALTHY},
    "api": {
        "image": "api",
        "volumes": ["media:/data", "static:/static"],
        "depends_on": {"db": {"condition": "service_healthy"}},
    },
    "front": {"image": "front", "volumes": ["static:/data"]},
}


async def deploy_on_w1(cluster, services):
    mounts = (mount for one in services.values() for mount in one["volumes"])
    volumes = {mount.partition(":")[0] for mount in mounts if mount[0] != "/"}
    async with placing_on(cluster, "w1"):
        await deploy(cluster, "a", services, volumes=sorted(volumes))
    for name in services:
        only_process(cluster, f"a_{name}").write("/data/owner", name)


def places(cluster, services):
    """Return the nodes of the services, all of which have to have their files."""
    for name in services:
        assert only_process(cluster, f"a_{name}").read("/data/owner") == name
    return {node for name in services for node in runs_on(cluster, f"a_{name}")}


def moves_in(output):
    return re.findall(r"shoal (volume move \S+ \S+)", output)


async def availability(cluster, node):
    return (await output_of(cluster, "node inspect -f {{.Spec.Availability}}", node)).strip()


async def test_the_printed_moves_work_and_one_command_moves_all_back():
    async with simulated_cluster(workers=1) as cluster:
        await deploy_on_w1(cluster, SHOP)
        expected = ["volume move a_rows m1", "volume move a_media m1"]
        plan = await output_of(cluster, "node drain --dry-run w1")
        assert sorted(moves_in(plan)) == sorted(expected)
        assert "it moves with a_media" in plan
        plan = await output_of(cluster, "node drain --dry-run --move-volumes w1")
        assert (moves_in(plan), places(cluster, SHOP)) == (expected, {"w1"})

        assert moves_in(await output_of(cluster, "node drain --wait w1")) == expected
        for line in expected:
            await cluster.shoal(line)
        assert places(cluster, SHOP) == {"m1"}

        said = await output_of(cluster, "node drain --move-volumes m1", code=1)
        assert "no other node is ready and active" in said
        assert await availability(cluster, "m1") == "active"
        await cluster.shoal("node activate w1")
        said = await output_of(cluster, "node drain --move-volumes m1")
        assert said.endswith("drained\n")
        assert "Warning" not in said
        assert places(cluster, SHOP) == {"w1"}
        assert await availability(cluster, "m1") == "drain"


async def test_nothing_moves_unless_there_is_room_for_all_groups_together():
    large = {"image": "db", "deploy": {"resources": {"reservations": {"memory": "3G"}}}}
    services = {name: large | {"volumes": [f"{name}:/data"]} for name in ("one", "two")}
    async with simulated_cluster(workers=1) as cluster:
        await deploy_on_w1(cluster, services)
        await cluster.shoal("service create --name other --reserve-memory 3G web:1")
        said = await output_of(cluster, "node drain --move-volumes w1", code=1)
        assert re.search("a_two cannot move: .* cannot run on m1", said)
        assert places(cluster, services) == {"w1"}


async def test_a_dry_run_that_takes_too_long_approves_no_batch_of_moves():
    large = {"image": "db", "deploy": {"resources": {"reservations": {"memory": "3G"}}}}
    services = {name: large | {"volumes": [f"{name}:/data"]} for name in ("one", "two")}
    plan, calls = Planner.plan, itertools.count(1)

    async def slow_for_both(*args, **more):
        if next(calls) == 2:  # the first one is for the drain itself
            raise Unavailable("the dry run takes too long")
        return await plan(*args, **more)

    async with simulated_cluster(workers=1) as cluster:
        await deploy_on_w1(cluster, services)
        await cluster.shoal("service create --name other --reserve-memory 3G web:1")
        with patch.object(Planner, "plan", slow_for_both):
            said = await output_of(cluster, "node drain w1")
        assert moves_in(said) == ["volume move a_one m1"]
        assert "a_two cannot move" in said


async def test_the_volumes_of_a_node_that_is_drained_already_move_with_those_of_images():
    services = SHOP | {"queue": {"image": "queue", "volumes": ["/data"]}}
    async with simulated_cluster(workers=2) as cluster:
        await deploy_on_w1(cluster, services)
        await cluster.shoal("node drain --wait w1")
        await cluster.shoal("node drain --move-volumes w1")
        assert places(cluster, services) == {"m1", "w2"}
        await cluster.shoal("node drain --move-volumes w1")
        for drained, next_one in (("w1", "w2"), ("w2", "m1"), ("m1", "w1")):
            await cluster.shoal("node activate", drained)
            await cluster.shoal("node drain --move-volumes", next_one)
            assert next_one not in places(cluster, services)
        await cluster.shoal("stack deploy a")


async def test_no_constraint_of_a_compose_file_is_overruled():
    rules = {"pinned": "node.hostname==w1", "db": "node.role==worker"}
    services = {
        name: {
            "image": "db",
            "volumes": [f"{name}:/data"],
            "deploy": {"placement": {"constraints": [rule]}},
        }
        for name, rule in rules.items()
    }
    async with simulated_cluster(workers=2) as cluster:
        await deploy_on_w1(cluster, services)
        plan = await output_of(cluster, "node drain --dry-run w1")
        assert sorted(moves_in(plan)) == ["volume move a_db w2", "volume move a_pinned m1"]
        said = await output_of(cluster, "node drain --move-volumes w1", code=1)
        assert "a constraint keeps service a_pinned on w1" in said
        await cluster.shoal("stack deploy a")
        await cluster.shoal(*moves_in(said))
        await cluster.shoal("node drain --move-volumes w1")
        assert places(cluster, services) == {"m1", "w2"}


async def test_spread_replicas_stay_apart_and_no_bind_mount_is_left_behind():
    async with simulated_cluster(workers=1) as cluster:
        cluster["w1"].make_directory("/srv/files")
        await deploy_on_w1(
            cluster, {"db": {"image": "db", "volumes": ["d:/data", "/srv/files:/f"]}}
        )
        mount = "--mount=src=kv-{{.Task.Slot}},dst=/data"
        await cluster.shoal("service create --name kv --replicas 2", mount, "kv")
        said = await output_of(cluster, "node drain --move-volumes w1", code=1)
        assert "also writes to the bind mount /srv/files" in said
        await cluster.shoal("service scale a_db=0")
        assert "moving" not in await output_of(cluster, "node drain --move-volumes w1")
        assert runs_on(cluster, "kv") == ["m1"]


@pytest.mark.parametrize(("policy", "is_drained"), [("home", True), ("anywhere", False)])
async def test_replicas_of_one_node_move_with_their_own_volumes(policy, is_drained):
    async with simulated_cluster(workers=2) as cluster:
        flags = "--mount=src=kv-{{.Task.Slot}},dst=/data", f"--label=shoal.volumes={policy}"
        async with placing_on(cluster, "w1"):
            await cluster.shoal("service create --name kv --replicas 2", *flags, "kv")
        for process in cluster.running("kv"):
            process.write("/data/owner", process.name)
        if is_drained:  # the move of one replica would exit with 3, as the other still waits
            said = await output_of(cluster, "node drain --wait w1")
            assert not moves_in(said)
            assert "shoal node drain --move-volumes w1" in said
        await cluster.shoal("node drain --move-volumes w1")
        assert sorted(runs_on(cluster, "kv")) == ["m1", "w2"]
        assert all(one.read("/data/owner") == one.name for one in cluster.running("kv"))


async def test_a_service_moves_only_to_a_node_with_the_directory_that_it_reads():
    def find_existing(paths):
        return {path: "directory" for path in paths if path in current_machine().directories}

    services = {"db": {"image": "db", "volumes": ["d:/data", "/srv/conf:/conf:ro"]}}
    async with simulated_cluster(workers=1) as cluster:
        with patch.object(host_paths, "find_existing", find_existing):
            cluster["w1"].make_directory("/srv/conf")
            await deploy_on_w1(cluster, services)
            said = await output_of(cluster, "node drain --move-volumes w1", code=1)
            assert runs_on(cluster, "a_db") == ["w1"], said
            assert "node m1 lacks /srv/conf" in said
            cluster["m1"].make_directory("/srv/conf")
            await cluster.shoal("node drain --move-volumes w1")
            assert places(cluster, services) == {"m1"}


async def test_a_move_does_not_fail_for_a_page_that_needs_the_next_move():
    services = {name: SHOP[name] for name in ("db", "api")}
    front = {"image": "nginx:1", "ports": ["8080:80"]}
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("nginx:1", Program(upstream="api"))
        await deploy_on_w1(cluster, services)
        await deploy(cluster, "a", services | {"front": front}, volumes=["media", "rows", "static"])
        await cluster.shoal("node drain --wait w1")
        await cluster.shoal("node drain --move-volumes w1")
        assert places(cluster, services) == {"m1"}


async def test_the_note_after_moves_names_the_volumes_that_no_service_uses():
    async with simulated_cluster(workers=1) as cluster:
        await deploy_on_w1(cluster, SHOP)
        await cluster.shoal("volume create spare", on="w1")
        await cluster.settle()
        said = await output_of(cluster, "node drain --move-volumes w1")
        assert "Note: other volumes stay on w1: spare" in said


@pytest.mark.parametrize("stopped", ["", "api front queue"])
async def test_the_volumes_of_stopped_services_move_and_nothing_starts(stopped):
    services = SHOP | {"queue": {"image": "queue", "volumes": []}}
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("queue:latest", volumes=("/data",))
        await deploy_on_w1(cluster, services)
        await cluster.settle()
        await cluster.shoal(f"stack stop a {stopped}")
        before = len(cluster.started)
        said = await output_of(cluster, "node drain --move-volumes w1")
        assert re.findall("starting service (.*) on", said) == ["a_db"] * bool(stopped)
        assert "volumes stay on" not in said
        await cluster.settle()
        assert [one.service for one in cluster.started[before:]] == ["a_db"] * bool(stopped)
        await cluster.shoal("stack start a")
        assert places(cluster, services) == {"m1"}


async def test_stopped_replicas_stay_apart_and_a_service_without_replicas_stays():
    own = {"image": "kv", "volumes": ["kv:/data"], "deploy": {"replicas": 2}}
    file = {
        "services": {"kv": own, "off": {"image": "db", "volumes": ["off:/data"]}},
        "volumes": {"kv": {"name": "kv-{{.Task.Slot}}"}, "off": {}},
    }
    async with simulated_cluster(workers=2) as cluster:
        cluster.write({"compose.yaml": json.dumps(file)})
        await cluster.shoal("stack deploy a")
        used = {process.machine.name for process in cluster.running()}
        await cluster.shoal("service scale a_off=0")
        await cluster.shoal("stack stop a")
        for name in used:
            assert "moving" not in await output_of(cluster, "node drain --move-volumes", name)
            await cluster.shoal("node activate", name)
