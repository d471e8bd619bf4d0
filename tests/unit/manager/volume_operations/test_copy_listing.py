"""Lists and removes copies of volumes, most of them on the simulated cluster."""

import asyncio
import contextlib
import json
import re
from unittest import mock

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Forbidden, NotFound
from common.model.access_control import AccessRole, Caller
from common.model.extension_labels import STACK
from common.model.service import Service, VolumeMove
from common.model.task import Task, TaskState
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from common.protocol.local_volumes import LocalVolume, VolumeReply
from manager.api.node_removal import volume_loss_warnings
from manager.volume_operations import copy_listing, sizes
from manager.volume_operations.removal import VolumeRemoval
from manager.volume_rules.remedies import describe_copy
from tests.support import build
from tests.support.cluster.queries import volume_path
from tests.support.fakes.memory_proposer import memory_store
from tests.unit.manager.diagnosis.cluster import Cluster

NODES = ("m1", "m2", "m3")
pytestmark = pytest.mark.slow


class Nodes:
    """The disks of the cluster's nodes. Each volume has 1000 bytes."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.machines = cluster.simulation
        self.requests = cluster.simulation.manager.dispatcher.local_volumes

    async def create(self, node, name, stack=""):
        label = f"--label {STACK}={stack}" if stack else ""
        await self.machines.shoal(f"volume create {label} {name}", on=node)
        self._fill(node, name)
        await self.cluster.rest()

    async def start_container(self, node, name, volume):
        await self.machines.shoal(f"run -d --name {name} -v {volume}:/data shell:1", on=node)

    def _fill(self, node, name):
        (volume_path(self.machines[node], name) / "file").write_bytes(bytes(1000))

    async def service(self, name, volume, node, *, stack="", is_external=False):
        """Create a service, and the volume that its task mounts."""
        label = f",volume-label={STACK}={stack}" if stack and not is_external else ""
        await self.cluster.run(
            f"service create --name {name} --constraint node.hostname=={node} "
            f"--mount src={volume},dst=/{name}{label} {f'-l {STACK}={stack}' * bool(stack)} db:1"
        )
        self._fill(node, volume)

    def all(self):
        return sorted(
            f"{path.parent.name}@{node}"
            for node in NODES
            for path in self.machines[node].config.state_dir.glob("volumes/*/_data")
        )

    async def refusal(self, line):
        before, result = self.all(), await self.cluster.attempt(line)
        assert (result.exit_code != 0, self.all()) == (True, before)
        return result.output


@pytest.fixture
async def nodes():
    async with Cluster("m2", "m3") as cluster:
        yield Nodes(cluster)


@pytest.fixture
async def shop(nodes):
    """Return the nodes, with a stack whose volume has an older copy and one that was set aside."""
    await nodes.service("shop_db", "shop_data", "m2", stack="shop")
    await nodes.create("m1", "shop_data", "shop")
    await nodes.create("m3", "shop_data.moved-to-m2", "shop")
    await nodes.cluster.run("volume set-home shop_data m2")
    return nodes


async def test_the_list_has_each_copy_with_its_state_size_and_users(shop):
    await shop.create("m1", "notes")
    await shop.start_container("m1", "editor", "notes")
    shop.machines["m3"].kill_daemon()
    result = await shop.cluster.run("volume ls --all-nodes")
    table = re.sub(r"\d+ seconds ago", "TIME", result.stdout)
    assert [" ".join(line.split()) for line in table.splitlines()] == [
        "NAME NODE STATE SIZE CHANGED USED BY",
        "notes m1 unclaimed 1kB TIME container editor",
        "shop_data m1 older 1kB TIME",
        "shop_data m2 home 1kB TIME shop_db",
        "shop_data.moved-to-m2 m3 set aside ~1kB TIME",  # as the leader has stored it
    ]
    assert "m3 has not described its volumes" in result.stderr
    for options, lines in {
        "-q": ["notes", "shop_data", "shop_data.moved-to-m2"],
        "-q -f state=set-aside": ["shop_data.moved-to-m2"],
        "-q -f node=m1 -f stack=shop": ["shop_data"],
        "-f service=shop_db --format {{.Node}}:{{.Size}}": ["m2:1kB"],
    }.items():
        assert (await shop.cluster.run(f"volume ls --all-nodes {options}")).stdout.split() == lines
    for wrong, words in {"state=odd": "use home or", "node=m9": "m9 not found"}.items():
        assert words in await shop.refusal(f"volume ls --all-nodes -f {wrong}")


async def test_a_role_sees_only_the_volumes_of_its_stacks(shop):
    await shop.create("m2", "private")
    await shop.service("rival_web", "shop_data", "m2", stack="rival", is_external=True)

    def seen(stack):
        caller = Caller(name="ci", via="access", role=AccessRole.VIEW, stacks=(stack,))
        found = copy_listing.list_copies(shop.cluster.store.view(), {}, caller)
        return [(copy.node, copy.stack, *copy.services) for copy in found]

    assert seen("shop") == [("m1", "shop"), ("m2", "shop", "shop_db"), ("m3", "shop")]
    assert seen("rival") == [("m2", "", "rival_web")]
    assert seen("other") == []


async def test_the_role_deploy_removes_only_what_its_stacks_own_and_nobody_else_has(shop):
    await shop.create("m2", "private")
    await shop.service("rival_db", "rival_data", "m2", stack="rival")
    await shop.service("shop_b", "external", "m2", stack="shop", is_external=True)
    for name in ("shop_lent", "shop_open"):
        await shop.create("m2", name, "shop")
    await shop.service("rival_web", "shop_lent", "m2", stack="rival", is_external=True)
    await shop.cluster.run("service scale -d shop_db=0 shop_b=0 rival_db=0 rival_web=0")
    await shop.start_container("m2", "rival_shell", "shop_open")

    async def remove(name, *stacks):
        caller = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=stacks)
        removal = VolumeRemoval(shop.cluster.store, shop.requests, caller)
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
    assert shop.all() == [f"{name}@m2" for name in left]


async def test_a_copy_that_was_set_aside_stays_external_without_its_volume(nodes):
    for name in ("data", "data.before-restore"):
        await nodes.create("m2", name, "shop")
    await nodes.service("shop_db", "data", "m2", stack="shop", is_external=True)
    await nodes.cluster.run("stack rm shop", "volume rm --node m2 data")
    await nodes.refusal("stack rm --volumes shop")
    assert nodes.all() == ["data.before-restore@m2"]


async def test_only_copies_that_no_service_counts_on_are_removed(shop):
    for where in ("--node m2", "--all-nodes"):
        assert "service scale shop_db=0" in await shop.refusal(f"volume rm {where} shop_data")
    assert "it is on m1, m2" in await shop.refusal("volume rm --node m3 shop_data")
    assert "not a volume name" in await shop.refusal("volume rm --all-nodes shop_data/home")
    assert "m9 not found" in await shop.refusal("volume rm -f --node m9 shop_data")
    await shop.cluster.run("volume rm --node m1 shop_data", "volume rm -f --node m1 shop_data")
    assert shop.all() == ["shop_data.moved-to-m2@m3", "shop_data@m2"]
    await shop.create("m3", "shop_data", "shop")
    assert "volume rm --all-nodes shop_data" in await shop.refusal("volume rm shop_data")
    await shop.cluster.run("service scale -d shop_db=0", "volume rm --all-nodes shop_data")
    assert shop.all() == []
    await shop.cluster.run("service scale -d shop_db=1")
    assert TaskState.RUNNING in [t.status.state for t in shop.cluster.store.view().find(Task)]


@pytest.mark.long_matrix
@pytest.mark.parametrize("obstacle", ["down", "not connected", "moved", "container", "a task"])
async def test_one_obstacle_keeps_all_copies(shop, obstacle):
    cluster = shop.cluster
    if obstacle == "a task":
        cluster.ignore_stop_signals()
    await cluster.run("service scale -d shop_db=0", rest_s=2)
    if obstacle == "down":
        await cluster.power("m3", on=False)
    elif obstacle == "not connected":
        shop.machines["m2"].kill_daemon()
    elif obstacle == "container":
        await shop.start_container("m2", "shell", "shop_data")
    elif obstacle == "moved":
        shop.machines["m3"].freeze_daemon()  # so that the leader cannot end the move
        (service,) = cluster.store.view().find(Service)
        move = VolumeMove(
            id="m",
            volume="shop_data",
            source=cluster.node("m2").id,
            destination=cluster.node("m3").id,
            old_name="o",
            state="copying",
        )
        await cluster.store.update(lambda tx: tx.put(replace(service, volume_move=move)))
    assert obstacle in await shop.refusal("volume rm --all-nodes shop_data")


async def test_a_stack_s_removal_is_repeated_until_its_volumes_are_gone(shop):
    cluster = shop.cluster
    await cluster.power("m3", on=False)
    assert "to finish: shoal stack rm --volumes shop" in await shop.refusal("stack rm -v shop")
    await cluster.rest()
    assert "shop_data (m1, m2)" in await shop.refusal("stack rm shop")
    assert "out of the cluster's reach" in (await cluster.run("node rm m3")).stderr
    volumes = shop.machines["m1"].daemon.engine.volumes
    with mock.patch.object(volumes, "remove", side_effect=Conflict("the disk is read-only")):
        assert "read-only" in await shop.refusal("stack rm --volumes shop")  # the home goes last
    await cluster.run("stack rm --volumes shop")
    assert shop.all() == ["shop_data.moved-to-m2@m3"]
    assert cluster.store.view().count(VolumeRecord) == 0


async def test_a_forced_removal_leaves_only_the_old_copy_of_an_absent_node(shop):
    await shop.cluster.power("m3", on=False)
    result = await shop.cluster.run("stack rm --volumes --force shop")
    assert "an old copy of volume shop_data.moved-to-m2 stays on m3" in result.stderr
    assert "- remove volume shop_data (m1, m2)\n" in result.stdout
    assert shop.all() == ["shop_data.moved-to-m2@m3"]
    await shop.cluster.power("m3", on=True)
    await shop.cluster.run("stack rm --volumes --force shop")
    assert not shop.all()


async def test_no_removal_passes_over_an_absent_home_and_a_role_is_sent_to_an_admin(shop):
    await shop.cluster.power("m2", on=False)
    assert "shoal node rm m2" in await shop.refusal("stack rm --volumes --force shop")
    await shop.cluster.rest()
    caller = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("shop",))
    with pytest.raises(Conflict, match=r"Ask an admin to start m2, or to remove that node$"):
        await VolumeRemoval(shop.cluster.store, shop.requests, caller).prepare("shop_data")


@pytest.mark.long_matrix
@pytest.mark.parametrize("first", ["stack rm shop", "stack ls"])
async def test_a_stack_takes_only_its_own_volumes_along(nodes, first):
    await nodes.create("m2", "older_than_the_stack")
    await nodes.create("m1", "older_than_the_stack")  # somebody else's, with the same name
    await nodes.create("m2", "external_since", "shop")
    await nodes.service("shop_a", "older_than_the_stack", "m2", stack="shop")
    await nodes.service("shop_b", "external_since", "m2", stack="shop", is_external=True)
    await nodes.service("shop_c", "external", "m2", stack="shop", is_external=True)
    await nodes.service("shop_d", "lent", "m2", stack="shop")
    await nodes.service("report", "lent", "m2")
    await nodes.cluster.run("service scale -d report=0", first)
    assert "lent stays, as report uses it" in (await nodes.cluster.run("stack rm -v shop")).stderr
    assert nodes.all() == ["external@m2", "external_since@m2", "lent@m2", "older_than_the_stack@m1"]


async def test_the_removal_of_a_home_is_warned_of_and_its_volume_can_be_removed(shop):
    await shop.cluster.power("m2", on=False)
    said = (await shop.cluster.run("node rm m2")).stderr
    assert "volume shop_data stay on m2: shop_db will wait" in said
    listed = await shop.cluster.run("volume ls --all-nodes -f node=m2 --format json")
    assert json.loads(listed.stdout)["NodeState"] == "removed"
    assert "files stay on that machine" in (await shop.cluster.run("stack rm -v shop")).stderr
    assert shop.all() == ["shop_data@m2"]
    assert (await shop.cluster.run("volume ls --all-nodes -q")).stdout == ""


@pytest.mark.long_matrix
@pytest.mark.parametrize("command", ["stack rm -v shop", "volume rm --all-nodes shop_data"])
async def test_a_user_s_own_copy_with_a_similar_name_stays(shop, command):
    for name in ("before-upgrade", "restored-monday", "before-undo-2", "restored-" + "a" * 25):
        await shop.create("m2", f"shop_data.{name}")
    await shop.cluster.run("service scale -d shop_db=0", command)
    assert shop.all() == ["shop_data.before-upgrade@m2", "shop_data.restored-monday@m2"]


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
