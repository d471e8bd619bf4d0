"""Lists and removes copies with the real command line, API and loops, on nodes that are played."""

import asyncio
import contextlib
import json

import pytest
from aiohttp.test_utils import TestServer
from msgspec.structs import replace

from common.errors import Conflict, Forbidden, NotFound, Unavailable
from common.model.access_control import AccessRole, Caller
from common.model.extension_labels import STACK
from common.model.node import EngineDescription
from common.model.service import Service, VolumeMove
from common.model.task import Task, TaskState
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from common.protocol import local_volumes as actions
from common.protocol.local_volumes import LocalVolume, ReportedVolume, VolumeReply, VolumeReport
from common.version import VERSION
from manager.api.node_removal import volume_loss_warnings
from manager.dispatcher.volume_reports import VolumeReports
from manager.orchestrator.task_reaper import Reaper
from manager.volume_operations import copy_listing, sizes
from manager.volume_operations.removal import VolumeRemoval
from manager.volume_operations.stack_ownership import VolumeOwnerReconciler
from manager.volume_rules.remedies import describe_copy
from node.api.app import make_app
from tests.support import build
from tests.support.api_daemon import api_daemon
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.support.simulation.loops import Loops
from tests.unit.manager.diagnosis.cluster import Cluster

NODES = ("m1", "m2", "m3")
on_a_server = pytest.mark.real_time


class Nodes:
    """The disks of the cluster's nodes. Each file of a volume has 1000 bytes."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.disks = {node: {} for node in NODES}
        self.containers, self.silent, self.broken = {}, set(), set()
        self.reports = VolumeReports(cluster.store, self)

    async def request(self, node_id, request, *_, **__):
        if node_id in self.silent:
            raise Unavailable("it is not connected")
        disk = self.disks[node_id]
        if request.action == actions.REMOVE:
            if node_id in self.broken:
                raise Conflict("the disk is read-only")
            del disk[request.name]
            self.reports.on_report(node_id, VolumeReport(removed=(request.name,)))
        found = (
            LocalVolume(name=name, size=1000, containers=self.containers.get(name, ()))
            for name in disk
            if request.name in ("", name)
        )
        return VolumeReply(request_id="", is_done=True, volumes=tuple(found))

    async def run(self):
        """Report volumes, and tasks while a command waits for their end."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.reports.run())
            while True:
                await asyncio.sleep(0.05)
                await self.cluster.store.update(self.cluster._report)

    async def create(self, node, name, stack=""):
        self.disks[node][name] = ReportedVolume(name=name, stack=stack)
        await self.reports.on_node_connected(
            node, VolumeReport(volumes=tuple(self.disks[node].values()))
        )

    async def service(self, name, volume, node, *, stack="", is_external=False):
        """Create a service, and the volume that its task mounts."""
        label = f",volume-label={STACK}={stack}" if stack and not is_external else ""
        await self.cluster.run(
            f"service create --name {name} --constraint node.hostname=={node} "
            f"--mount src={volume},dst=/{name}{label} {f'-l {STACK}={stack}' * bool(stack)} db:1"
        )
        if volume not in self.disks[node]:
            await self.create(node, volume, stack if label else "")
        await self.cluster.put()

    def all(self):
        return sorted(f"{name}@{node}" for node, disk in self.disks.items() for name in disk)

    async def refusal(self, line):
        before, result = self.all(), await self.cluster.attempt(line)
        assert (result.exit_code != 0, self.all()) == (True, before)
        return f"{result.output}{result.exception}"


@pytest.fixture
async def nodes(tmp_path, monkeypatch):
    async with api_daemon(tmp_path, monkeypatch) as daemon, TestServer(make_app(daemon)) as server:
        cluster = Cluster(daemon, f"tcp://127.0.0.1:{server.port}")
        monkeypatch.setattr(LoopClock, "now", lambda _: cluster.now)
        await cluster.begin()
        cluster._loops = Loops(
            cluster.store, *cluster._loops.loops, Reaper(), VolumeOwnerReconciler()
        )
        daemon.manager.dispatcher.local_volumes = made = Nodes(cluster)
        running = asyncio.get_running_loop().create_task(made.run())
        for name in NODES:
            await cluster.describe(name, engine=EngineDescription(engine_version=VERSION))
            await made.reports.on_node_connected(name, VolumeReport())
        yield made
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


@pytest.fixture
async def shop(nodes):
    """Return the nodes, with a stack whose volume has an older copy and one that was set aside."""
    await nodes.service("shop_db", "shop_data", "m1", stack="shop")
    await nodes.create("m2", "shop_data", "shop")
    await nodes.create("m3", "shop_data.moved-to-m1", "shop")
    await nodes.cluster.run("volume set-home shop_data m1")
    return nodes


@on_a_server
async def test_the_list_has_each_copy_with_its_state_size_and_users(shop):
    await shop.create("m2", "notes")
    shop.containers["notes"] = ("editor",)
    shop.silent.add("m3")
    result = await shop.cluster.run("volume ls --all-nodes")
    assert [" ".join(line.split()) for line in result.stdout.splitlines()] == [
        "NAME NODE STATE SIZE CHANGED USED BY",
        "notes m2 unclaimed 1kB - container editor",
        "shop_data m1 home 1kB - shop_db",
        "shop_data m2 older 1kB -",
        "shop_data.moved-to-m1 m3 set aside - -",
    ]
    assert "m3 has not described its volumes" in result.stderr
    for options, lines in {
        "-q": ["notes", "shop_data", "shop_data.moved-to-m1"],
        "-q -f state=set-aside": ["shop_data.moved-to-m1"],
        "-q -f node=m2 -f stack=shop": ["shop_data"],
        "-f service=shop_db --format {{.Node}}:{{.Size}}": ["m1:1kB"],
    }.items():
        assert (await shop.cluster.run(f"volume ls --all-nodes {options}")).stdout.split() == lines
    for wrong, words in {"state=odd": "use home or", "node=m9": "m9 not found"}.items():
        assert words in await shop.refusal(f"volume ls --all-nodes -f {wrong}")


@on_a_server
async def test_a_role_sees_only_the_volumes_of_its_stacks(shop):
    await shop.create("m1", "private")
    await shop.service("rival_web", "shop_data", "m1", stack="rival", is_external=True)

    def seen(stack):
        caller = Caller(name="ci", via="access", role=AccessRole.VIEW, stacks=(stack,))
        found = copy_listing.list_copies(shop.cluster.store.view(), {}, caller)
        return [(copy.node, copy.stack, *copy.services) for copy in found]

    assert seen("shop") == [("m1", "shop", "shop_db"), ("m2", "shop"), ("m3", "shop")]
    assert seen("rival") == [("m1", "", "rival_web")]
    assert seen("other") == []


@on_a_server
async def test_the_role_deploy_removes_only_what_its_stacks_own_and_nobody_else_has(shop):
    await shop.create("m1", "private")
    await shop.service("rival_db", "rival_data", "m1", stack="rival")
    await shop.service("shop_b", "external", "m1", stack="shop", is_external=True)
    for name in ("shop_lent", "shop_open"):
        await shop.create("m1", name, "shop")
    await shop.service("rival_web", "shop_lent", "m1", stack="rival", is_external=True)
    await shop.cluster.run("service scale -d shop_db=0 shop_b=0 rival_db=0 rival_web=0")
    shop.containers["shop_open"] = ("rival_shell",)

    async def remove(name, *stacks):
        caller = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=stacks)
        removal = VolumeRemoval(shop.cluster.store, shop, caller)
        return [step async for step in removal.execute(await removal.prepare(name))]

    for name, stack, error in (
        ("private", "shop", NotFound),
        ("private", "*", Forbidden),
        ("rival_data", "shop", NotFound),
        ("external", "shop", Forbidden),
        ("shop_lent", "shop", Forbidden),
        ("shop_lent", "rival", Forbidden),
        ("shop_open", "shop", Forbidden),
    ):
        with pytest.raises(error) as caught:
            await remove(name, stack)
        assert "rival" not in str(caught.value).replace(name, "")
    assert (await remove("shop_data", "shop"))[-1].is_done
    left = ("external", "private", "rival_data", "shop_lent", "shop_open")
    assert shop.all() == [f"{name}@m1" for name in left]


@on_a_server
async def test_a_copy_that_was_set_aside_stays_external_without_its_volume(nodes):
    for name in ("data", "data.before-restore"):
        await nodes.create("m1", name, "shop")
    await nodes.service("shop_db", "data", "m1", stack="shop", is_external=True)
    await nodes.cluster.run("stack rm shop", "volume rm --node m1 data")
    await nodes.refusal("stack rm --volumes shop")
    assert nodes.all() == ["data.before-restore@m1"]


@on_a_server
async def test_only_copies_that_no_service_counts_on_are_removed(shop):
    assert "volume rm --all-nodes shop_data" in await shop.refusal("volume rm shop_data")
    for where in ("--node m1", "--all-nodes"):
        assert "service scale shop_db=0" in await shop.refusal(f"volume rm {where} shop_data")
    assert "it is on m1, m2" in await shop.refusal("volume rm --node m3 shop_data")
    assert "not a volume name" in await shop.refusal("volume rm --all-nodes shop_data/home")
    assert "m9 not found" in await shop.refusal("volume rm -f --node m9 shop_data")
    await shop.cluster.run("volume rm --node m2 shop_data", "volume rm -f --node m2 shop_data")
    assert shop.all() == ["shop_data.moved-to-m1@m3", "shop_data@m1"]
    await shop.cluster.run("service scale -d shop_db=0", "volume rm --all-nodes shop_data")
    assert shop.all() == []
    await shop.cluster.run("service scale -d shop_db=1")
    assert TaskState.RUNNING in [t.status.state for t in shop.cluster.store.view().find(Task)]


@on_a_server
@pytest.mark.parametrize("obstacle", ["down", "not connected", "moved", "container", "a task"])
async def test_one_obstacle_keeps_all_copies(shop, obstacle):
    cluster = shop.cluster
    cluster.stops = obstacle != "a task"
    await cluster.run("service scale -d shop_db=0")
    if obstacle == "down":
        await cluster.power("m3", on=False)
    elif obstacle == "not connected":
        shop.silent.add("m1")
    elif obstacle == "container":
        shop.containers["shop_data"] = ("shell",)
    elif obstacle == "moved":
        (service,) = cluster.store.view().find(Service)
        move = VolumeMove(
            id="m", volume="shop_data", source="m1", destination="m3", old_name="o", state="copying"
        )
        await cluster.put(replace(service, volume_move=move))
    assert obstacle in await shop.refusal("volume rm --all-nodes shop_data")


@on_a_server
async def test_a_stack_s_removal_is_repeated_until_its_volumes_are_gone(shop):
    cluster = shop.cluster
    await cluster.power("m3", on=False)
    assert "to finish: shoal stack rm --volumes shop" in await shop.refusal("stack rm -v shop")
    await cluster.put()
    assert "shop_data (m1, m2)" in await shop.refusal("stack rm shop")
    assert "out of the cluster's reach" in (await cluster.run("node rm m3")).stderr
    shop.broken.add("m2")
    assert "read-only" in await shop.refusal("stack rm --volumes shop")  # the home goes last
    shop.broken.clear()
    await cluster.run("stack rm --volumes shop")
    assert shop.all() == ["shop_data.moved-to-m1@m3"]
    assert cluster.store.view().count(VolumeRecord) == 0


@on_a_server
async def test_a_forced_removal_leaves_only_the_old_copy_of_an_absent_node(shop):
    await shop.cluster.power("m3", on=False)
    result = await shop.cluster.run("stack rm --volumes --force shop")
    assert "an old copy of volume shop_data.moved-to-m1 stays on m3" in result.stderr
    assert "- remove volume shop_data (m1, m2)\n" in result.stdout
    assert shop.all() == ["shop_data.moved-to-m1@m3"]
    await shop.cluster.power("m3", on=True)
    await shop.cluster.run("stack rm --volumes --force shop")
    assert not shop.all()


@on_a_server
async def test_no_removal_passes_over_an_absent_home_and_a_role_is_sent_to_an_admin(shop):
    await shop.cluster.power("m1", on=False)
    assert "shoal node rm m1" in await shop.refusal("stack rm --volumes --force shop")
    await shop.cluster.put()
    caller = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("shop",))
    with pytest.raises(Conflict, match=r"Ask an admin to start m1, or to remove that node$"):
        await VolumeRemoval(shop.cluster.store, shop, caller).prepare("shop_data")


@on_a_server
@pytest.mark.parametrize("first", ["stack rm shop", "stack ls"])
async def test_a_stack_takes_only_its_own_volumes_along(nodes, first):
    await nodes.create("m1", "older_than_the_stack")
    await nodes.create("m2", "older_than_the_stack")  # somebody else's, with the same name
    await nodes.create("m1", "external_since", "shop")
    await nodes.service("shop_a", "older_than_the_stack", "m1", stack="shop")
    await nodes.service("shop_b", "external_since", "m1", stack="shop", is_external=True)
    await nodes.service("shop_c", "external", "m1", stack="shop", is_external=True)
    await nodes.service("shop_d", "lent", "m1", stack="shop")
    await nodes.service("report", "lent", "m1")
    await nodes.cluster.run("service scale -d report=0", first)
    assert "lent stays, as report uses it" in (await nodes.cluster.run("stack rm -v shop")).stderr
    assert nodes.all() == ["external@m1", "external_since@m1", "lent@m1", "older_than_the_stack@m2"]


@on_a_server
async def test_the_removal_of_a_home_is_warned_of_and_its_volume_can_be_removed(shop):
    await shop.cluster.power("m1", on=False)
    said = (await shop.cluster.run("node rm m1")).stderr
    assert "volume shop_data stay on m1: shop_db will wait" in said
    listed = await shop.cluster.run("volume ls --all-nodes -f node=m1 --format json")
    assert json.loads(listed.stdout)["NodeState"] == "removed"
    assert "files stay on that machine" in (await shop.cluster.run("stack rm -v shop")).stderr
    assert shop.all() == ["shop_data@m1"]
    assert (await shop.cluster.run("volume ls --all-nodes -q")).stdout == ""


@on_a_server
@pytest.mark.parametrize("command", ["stack rm -v shop", "volume rm --all-nodes shop_data"])
async def test_a_user_s_own_copy_with_a_similar_name_stays(shop, command):
    for name in ("before-upgrade", "restored-monday", "before-undo-2", "restored-" + "a" * 25):
        await shop.create("m1", f"shop_data.{name}")
    await shop.cluster.run("service scale -d shop_db=0", command)
    assert shop.all() == ["shop_data.before-upgrade@m1", "shop_data.restored-monday@m1"]


async def test_the_old_entry_of_a_machine_that_has_joined_again_takes_no_volume_along():
    store, old = memory_store(), build.node("m1")
    twice = record("notes", "m1", "new")
    twice = replace(twice, copies=tuple(replace(copy, hostname="m1") for copy in twice.copies))
    await store.update(lambda tx: [tx.put(o) for o in (old, twice, record("gone", "m1"))])
    assert volume_loss_warnings(store.view(), old) == [
        "these volumes stay on m1, out of the cluster's reach: gone"
    ]


def record(name, *nodes, key=""):
    found = (VolumeCopy(node_id=node, hostname=node, state=CopyState.FOUND) for node in nodes)
    return VolumeRecord(id=name, copies=tuple(found), key=key)


class Scales:
    """Nodes that measure any volume as `size`, except m3, which never answers."""

    def __init__(self):
        self.size, self.asked = 5, []

    async def request(self, node_id, request):
        self.asked.append((node_id, request.name))
        if node_id == "m3":
            await asyncio.Event().wait()
        found = LocalVolume(name=request.name, size=self.size, changed_at=7.0)
        return VolumeReply(request_id="", volumes=(found,))


async def test_sizes_are_stored_only_where_there_is_a_choice():
    store, scales = memory_store(), Scales()

    async def put(*objects):
        await store.update(lambda tx: [tx.put(one) for one in objects])

    def stored():
        return {r.id: [copy.size for copy in r.copies] for r in store.view().all(VolumeRecord)}

    await put(build.cluster(), *map(build.node, NODES), record("split", *NODES, key="k"))
    await put(record("one", "m1", key="k"), record("each", "m1", "m2"))
    running = asyncio.get_running_loop().create_task(sizes.VolumeSizeRecorder(store, scales).run())
    await asyncio.sleep(20)
    assert stored() == {"split": [5, 5, -1], "one": [-1], "each": [-1, -1]}
    await put(record("one.before-restore", "m1"))
    await asyncio.sleep(3 * sizes.PAUSE_MAX_S)
    assert (stored()["one"], stored()["one.before-restore"]) == ([5], [5])
    version, scales.asked = store.version, []
    await asyncio.sleep(3 * sizes.PAUSE_MAX_S)
    assert store.version == version
    assert scales.asked.count(("m1", "split")) <= 3
    scales.size = 6
    await asyncio.sleep(2 * sizes.PAUSE_MAX_S)
    assert stored()["split"] == [6, 6, -1]
    copy = store.view().get(VolumeRecord, "split").copies[0]
    assert describe_copy(copy).startswith(f"m1: had 6 B at {copy.measured_at:%Y-%m-%d %H:%M} UTC")
    assert describe_copy(replace(copy, measured_at=None)).startswith("m1: had 6 B earlier")
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running


async def test_a_list_of_10000_volumes_asks_each_node_once():
    store, scales = memory_store(), Scales()
    await store.update(lambda tx: [tx.put(o) for o in (build.cluster(), *map(build.node, NODES))])
    for start in range(0, 10_000, 500):
        some = [record(f"v{n}", NODES[n % 3]) for n in range(start, start + 500)]
        await store.update(lambda tx, some=some: [tx.put(one) for one in some])
    found, warnings = await sizes.with_sizes(scales, copy_listing.list_copies(store.view(), {}))
    assert (len(found), sorted(scales.asked)) == (10_000, [(node, "") for node in NODES])
    assert warnings == ["m3 has not described its volumes: no answer within 15 s"]


async def test_a_node_with_several_large_volumes_does_not_count_as_silent():
    class Slow(Scales):
        async def request(self, node_id, request):
            await asyncio.sleep(10)  # then a node stops measuring
            return await super().request(node_id, request)

    found, errors = await sizes.measure_volumes(Slow(), {"m1": ["data", "data.before-restore"]})
    assert (len(found), errors) == (2, {})
