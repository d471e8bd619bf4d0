"""Restores a simulated cluster on other machines, with the files of its volumes."""

import asyncio
import contextlib
import datetime as dt
import itertools
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.errors import Conflict, NotFound
from common.model.backups import (
    CLUSTER,
    BackupPlan,
    BackupStatus,
    ClusterRestoreState,
    RecoveryKit,
    Repository,
    Snapshot,
)
from common.model.cluster import Cluster
from common.model.mounts import Mount, VolumeOptions
from common.model.node import Node
from common.model.service import Service, UpdateConfig, UpdateStatus
from common.model.task import ContainerSpec, TaskState
from manager.api.api import Api
from manager.backups.recovery.cluster_recovery import ClusterRecovery
from manager.backups.recovery.lost_volumes import RequestedVersions, choose_cluster_snapshot
from manager.backups.recovery.report import progress_by_service
from manager.queries.nodes import is_ready
from manager.specs.outdated_tasks import constraints
from manager.store.store import Store
from tests.support import build
from tests.support.cluster import state_backups
from tests.support.cluster.backup_repository import BackupRepository
from tests.support.cluster.cluster import LONE_MANAGER, SimulatedCluster, simulated_cluster
from tests.support.cluster.machine import Machine
from tests.support.cluster.registry import Program
from tests.support.cluster.shim import Process
from tests.support.fakes.memory_proposer import START, LoopClock, memory_store

KIT = RecoveryKit(repository=Repository(address="/backups", password="secret"), state_key="key")
DATA = {"a": {1}, "b": {2}, "c": {3}}


def snapshot(name: str, days_ago: int = 0, plan_id: str = "plan") -> Snapshot:
    at = START - dt.timedelta(days=days_ago)
    id = f"{name}{days_ago}"
    return Snapshot(id=id, name=name, made_at=at, size=1, cluster_id="cluster-1", plan_id=plan_id)


def rows_in(directory: Path) -> set[int]:
    return {int(file.name) for file in directory.iterdir()}


class Lost:
    """Workers under a drained manager. `starts` has the files that each new task has found."""

    def __init__(self, cluster: SimulatedCluster, repository: BackupRepository) -> None:
        self.cluster = cluster
        self.repository = repository
        self.starts: list[tuple[str, set[int]]] = []
        self.said: list[str] = []
        self.new: list[Machine] = []
        cluster.on_start = self._started
        for name, days in itertools.product(DATA, (0, 1)):
            self.save(snapshot(name, days), DATA[name])

    def of_this_cluster(self, saved: Snapshot) -> Snapshot:
        [cluster] = self.store.view().all(Cluster)
        return replace(saved, cluster_id=cluster.id)

    def save(self, saved: Snapshot, rows: set[int]) -> None:
        self.repository.add(self.of_this_cluster(saved), {str(row): b"row" for row in rows})

    @property
    def store(self) -> Store:
        return self.cluster.manager.store

    @property
    def api(self) -> Api:
        return self.cluster.manager.api

    def _started(self, process: Process) -> None:
        for path, volume in process.volumes.items():
            self.starts.append((volume, rows_in(process.path(path))))

    async def add_worker(self, name: str, hostname: str) -> Machine:
        machine = await self.cluster.add_machine(name, hostname=hostname)
        machine.make_directory("/srv/files")
        assert (await self.cluster.join(name)).exit_code == 0
        return machine

    async def elect(self) -> None:
        self.cluster["manager"].kill_daemon()
        await self.cluster["manager"].start()
        await self.cluster.until(self.cluster.find_leader)

    async def create(self, name: str, *rules: str, off: bool = False, **labels: str) -> None:
        options = VolumeOptions(labels={"shoal.backup": "off"} if off else {})
        mount = Mount(type="volume", source=name, target="/data", volume_options=options)
        container = ContainerSpec(image=f"{name}:1", mounts=(mount,))
        service = build.service(name, constraints=rules, container_spec=container, labels=labels)
        await self.api.services.create(service.spec)

    async def lose(self, *names: str, survivor: str = "") -> None:
        await asyncio.sleep(5)
        plan = BackupPlan(id="plan", kit=KIT, schedule="0 3 * * *", keep="7d")
        await self.store.update(lambda tx: tx.put(plan))
        backup = await state_backups.back_up(self.cluster)
        for machine in self.cluster.machines:
            if machine.name not in ("manager", survivor):
                machine.power_off()
        recovery = ClusterRestoreState(snapshot=self.of_this_cluster(snapshot(CLUSTER)))
        backup = replace(backup, recovering=replace(plan, is_recovering=True, recovery=recovery))
        self.starts.clear()
        await state_backups.restore_on_drained_manager(self.cluster, backup)
        self.new = [await self.add_worker(f"new-{name}", name) for name in names]

    async def recover(self, *versions: str) -> str:
        async def say(text: str) -> None:
            self.said.append(text)
            await asyncio.sleep(0.01)

        async def answers(node: Node) -> bool:
            return any(m.is_on and m.node_id == node.id for m in self.cluster.machines)

        await ClusterRecovery(
            store=self.store,
            asks=self.cluster.manager.dispatcher.local_volumes,
            nodes=self.api.nodes,
            answers=answers,
            clock=LoopClock(),
            say=say,
        ).run(KIT, [machine.node_id for machine in self.new], RequestedVersions.parse(versions))
        return "\n".join(self.said)

    def places(self) -> dict[str, str]:
        return {each.service: each.machine.config.hostname for each in self.cluster.running()}


@contextlib.asynccontextmanager
async def workers(*names: str) -> AsyncIterator[Lost]:
    with pytest.MonkeyPatch.context() as patch:
        async with simulated_cluster(managers=0, raft=LONE_MANAGER) as cluster:
            await cluster.add_machine("manager")
            # Fewer heartbeats make the long waits cheaper.
            await cluster.shoal("swarm init --availability drain --dispatcher-heartbeat 10s")
            world = Lost(cluster, BackupRepository(patch))
            for name in names:
                await world.add_worker(name, name)
            yield world


@contextlib.asynccontextmanager
async def three_databases() -> AsyncIterator[Lost]:
    async with workers("m1", "m2", "m3") as world:
        await world.cluster.shoal("node update --label-add disk=ssd m3")
        await world.create("a", "node.hostname == m1")
        await world.create("b", f"node.id=={world.cluster['m2'].node_id}", **{"shoal.apart": "a"})
        await world.create("c", "node.labels.disk==ssd")
        yield world


@pytest.mark.parametrize("names", ["n1 n2", "m3 m2 m1", "n1 m1 n2 n3"])
async def test_each_service_gets_its_data_on_fewer_or_more_machines(names: str) -> None:
    async with three_databases() as world:
        await world.lose(*names.split())
        await asyncio.sleep(900)  # longer than any patience with the lost nodes
        said, places, view = await world.recover(), world.places(), world.store.view()
        assert sorted(world.starts) == sorted(DATA.items())
        assert places["a"] != places["b"]
        assert len(set(places.values())) == min(len(world.new), 3)
        machines = [world.cluster.leader, *world.new]
        assert {node.id for node in view.all(Node)} == {m.node_id for m in machines}
        [a] = view.find(Service, name="a")
        assert constraints(a.spec.task_template) == (f"node.hostname == {places['a']}",)
        assert (places["a"] == "m1") == ("m1" in names) == ("a now has the constraint" not in said)


@pytest.mark.release_check
async def test_an_interrupted_recovery_continues_and_replaces_no_used_volume() -> None:
    for steps in itertools.count():
        async with three_databases() as world:
            await world.lose("n1", "n2")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(world.recover(), 0.005 + steps * 0.04)
            await world.elect()
            await world.recover()
            assert sorted(world.starts) == sorted(DATA.items())
            for process in world.cluster.running():
                process.write("/data/9", "row")
            await world.recover()
            disks = [machine.daemon.engine.volumes for machine in world.new]
            rows = [rows_in(disk.path(volume.name)) for disk in disks for volume in disk.records()]
            assert sorted(map(sorted, rows)) == [[1, 9], [2, 9], [3, 9]]
            if world.said.count("waiting for the services") == 3:
                break
    assert steps > 10


async def test_a_worker_that_runs_keeps_its_volume() -> None:
    async with three_databases() as world:
        await world.lose("n1", "n2", survivor="m2")
        await world.cluster.until(
            lambda: is_ready(world.store.view(), world.cluster.leader.node_id)
        )
        await world.recover()
        survivors = world.said[0].partition("keep their volumes: ")[2]
        assert sorted(survivors.split(", ")) == ["m2", "manager"]
        assert world.places()["b"] == "m2"
        assert sorted(world.starts) == [("a", {1}), ("c", {3})]


async def test_without_a_backup_only_a_volume_that_is_left_out_starts_empty() -> None:
    async with three_databases() as world:
        await world.create("cache", off=True)
        await world.create("late")
        await world.create("hasty", **{"shoal.volumes": "anywhere"})
        await world.lose("n1", "n2")
        with pytest.raises(Conflict, match="shoal volume forget hasty"):
            await world.recover()
        assert not world.starts
        await world.api.homes.forget("hasty")
        with pytest.raises(Conflict, match="no backup has the volume late"):
            await world.recover()
        assert world.places().keys() == {*DATA, "cache", "hasty"}
        assert any("start empty" in line and "cache" in line for line in world.said)


async def test_bind_mounts_wait_and_volumes_of_each_node_are_named() -> None:
    async with three_databases() as world:
        for name, kind, source in (("files", "bind", "/srv/files"), ("agent", "volume", "spool")):
            mounts = (Mount(type=kind, source=source, target="/data"),)
            container = ContainerSpec(image=f"{name}:1", mounts=mounts)
            service = build.service(name, global_=name == "agent", container_spec=container)
            await world.api.services.create(service.spec)
        await world.lose("n1", "n2")
        with pytest.raises(Conflict, match="no backup has the directory /srv/files of files"):
            await world.recover()
        assert world.places().keys() == {*DATA, "agent"}
        assert any("its own files" in line and "spool" in line for line in world.said)


@pytest.mark.release_check
async def test_a_long_restore_does_not_roll_an_update_back() -> None:
    async with three_databases() as world:
        slow = UpdateConfig(delay=3600 * 10**9, failure_action="rollback")
        await world.api.services.create(build.service("web", replicas=3, update=slow).spec)
        await asyncio.sleep(5)
        [web] = world.store.view().find(Service, name="web")
        spec = replace(web.spec, task_template=build.task_spec("web:2"))
        await world.store.update(lambda tx: tx.put(replace(web, spec=spec, previous_spec=web.spec)))
        await world.lose("n1", "n2")
        assert world.store.view().get(Service, web.id).update_status.state == "updating"
        await asyncio.sleep(1800)
        await world.recover()
        assert [process.image for process in world.cluster.running("web")] == ["web:2"] * 3


async def test_a_crash_at_the_first_start_after_a_restore_rolls_no_update_back() -> None:
    async with workers("m1") as world:
        rules = "--replicas 2 --update-delay 1h --update-failure-action rollback"
        await world.cluster.shoal(f"service create --name web {rules} web:1")
        await world.cluster.shoal("service update --detach --image web:2 web")
        await world.lose("n1")
        crashes = [1]  # as if its database did not run yet
        world.cluster.on_start = lambda process: crashes and process.exit_after(1, crashes.pop())
        await world.recover()
        assert not crashes
        assert [process.image for process in world.cluster.running("web")] == ["web:2"] * 2


@pytest.mark.parametrize(("action", "working"), [("rollback", 3), ("pause", 2)])
async def test_a_restore_gives_a_hanging_release_no_further_replica(action, working) -> None:
    async with workers("m1") as world:
        cluster = world.cluster
        cluster.registry.push("web:2", Program(is_healthy=False))
        rules = f"--health-cmd true --health-start-period 1m --update-failure-action {action}"
        await cluster.shoal(f"service create --name web --replicas 3 {rules} web:1")
        await cluster.shoal("service update --detach --image web:2 web")
        await asyncio.sleep(5)
        await world.lose("n1")
        with contextlib.suppress(Conflict):  # it names the update that has failed
            await world.recover()
        await asyncio.sleep(300)
        assert [process.image for process in cluster.running("web")].count("web:1") == working


async def test_a_damaged_version_names_the_way_to_another() -> None:
    async with three_databases() as world:
        await world.lose("n1", "n2")
        world.repository.damaged = {"b0"}
        with pytest.raises(Conflict, match="--restore-version b=") as caught:
            await world.recover()
        assert not world.starts
        version = str(caught.value).partition("--restore-version ")[2].partition(". ")[0]
        assert f"The data of b is from {version[2:]}" in await world.recover(version)


async def test_an_older_version_is_not_taken_for_a_lost_newest_one() -> None:
    async with three_databases() as world:
        await world.store.update(lambda tx: tx.put(BackupStatus(id="a", made_at=START)))
        await world.lose("n1", "n2")
        world.repository.snapshots.remove(world.of_this_cluster(snapshot("a")))
        with pytest.raises(Conflict, match="of a is missing from the repository") as refusal:
            await world.recover()
        assert not world.starts
        await world.recover(str(refusal.value).split()[-1])
        assert sorted(world.starts) == sorted(DATA.items())


def test_the_newest_state_is_chosen_unless_a_copy_of_the_cluster_has_made_it() -> None:
    own, latest = [snapshot(CLUSTER, days) for days in (5, 3, 1)], RequestedVersions.parse([])
    assert choose_cluster_snapshot([*own, snapshot("a")], latest) == own[-1]
    assert (
        choose_cluster_snapshot(own, RequestedVersions.parse([f"/cluster={own[1].made_at.date()}"]))
        == own[1]
    )
    with pytest.raises(NotFound, match="no backup of a cluster"):
        choose_cluster_snapshot([snapshot("a")], latest)
    with pytest.raises(Conflict, match="as in a drill"):
        choose_cluster_snapshot(
            [*own, snapshot(CLUSTER, 2, "drill"), snapshot(CLUSTER, 0, "drill")], latest
        )


async def test_each_volume_of_a_service_gets_the_version_that_is_named_for_it() -> None:
    async with workers("m1") as world:
        mounts = tuple(Mount(type="volume", source=name, target=f"/{name}") for name in "ab")
        container = ContainerSpec(image="db:1", mounts=mounts)
        await world.api.services.create(build.service("db", container_spec=container).spec)
        await world.lose("n1")
        a, b = snapshot("a"), snapshot("b", 1)
        world.repository.snapshots.remove(world.of_this_cluster(snapshot("b")))
        with pytest.raises(NotFound, match="--restore-version b=") as refusal:
            await world.recover(f"a={a.made_at.date()}")
        await world.recover(f"a={a.made_at.date()}", str(refusal.value).split()[-1])
        [plan] = world.store.view().find(BackupPlan)
        assert plan.recovery.volumes == {"a": a.made_at, "b": b.made_at}


async def test_a_new_machine_that_was_removed_gets_a_successor_too() -> None:
    async with three_databases() as world:
        await world.lose("m1", "m2", "m3", "spare")
        world.repository.damaged = {"b0"}  # as on a disk that is too small
        with pytest.raises(Conflict, match="cannot restore b on m2"):
            await world.recover()
        small = world.new.pop(1)
        small.power_off()
        world.repository.damaged.clear()
        await world.api.nodes.remove(small.node_id, force=True)
        await world.recover()
        assert sorted(world.starts) == sorted(DATA.items())


@pytest.mark.parametrize("state", [TaskState.PREPARING, TaskState.RUNNING])
async def test_a_service_with_a_paused_update_is_awaited_until_it_runs(state: TaskState) -> None:
    store = memory_store()
    web = replace(build.service(), update_status=UpdateStatus(state="paused"))
    objects = build.node("n1"), web, build.task(web, node="n1", state=state)
    await store.update(lambda tx: [tx.put(one) for one in objects])
    left = progress_by_service(store.view(), START + dt.timedelta(minutes=1), START)
    assert left["web"].verdict == ("unverified" if state is TaskState.RUNNING else "waiting")
    await store.close()


async def test_all_members_of_a_group_get_its_one_backup() -> None:
    async with three_databases() as world:
        for name in ("a2", "a1"):
            await world.create(name, **{"shoal.replicated": "db"})
        world.save(snapshot("a1"), {4})
        await world.lose("n1", "n2", "n3")
        await world.recover()
        assert sorted(world.starts) == sorted([*DATA.items(), ("a1", {4}), ("a2", {4})])
