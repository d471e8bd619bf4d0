"""The leader runs each of its loops: each has a case here that fails without it."""

import asyncio

import pytest
from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.deployment import FAILED, SUCCEEDED, Deployment
from common.model.network import Network
from common.model.node import Availability
from common.model.task import Task, TaskState, VolumeAttachment
from common.model.volume import PublishState, PublishStatus, VolumeRecord
from common.release_versions import FLOOR
from manager import components
from manager.backups.recovery.loop_gate import RecoveryGate
from manager.components import ManagerComponents
from manager.store.new_fields import NEWEST
from tests.support import build
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.registry import Program
from tests.support.waiting import DeadlineExceeded

CASES = {}
WORKERS = {
    "AbandonedCopies",
    "BackupRunner",
    "FrontChecks",
    "Issuer",
    "PortChecks",
    "PreBackupHooks",
    "Provisioner",
    "RouteChecks",
    "ShortageRecorder",
    "StackExpirer",
    "VolumeMoves",
    "VolumeSizeRecorder",
}
WITH_VOLUME = "services: {web: {image: 'web:1', volumes: ['data:/data']}}\nvolumes: {data: {}}"


def needs(*loops):
    def register(case):
        CASES.update(dict.fromkeys(loops, case))
        return case

    return register


async def start_web(cluster, options=""):
    await cluster.shoal(f"service create --detach --name web {options} web:1")
    await cluster.until(lambda: cluster.running("web"), 10)


async def deploy(cluster, text):
    cluster.write({"compose.yaml": text})
    await cluster.shoal("stack deploy --detach shop")
    await cluster.until(lambda: last_deployment(cluster).state == SUCCEEDED, 30)


def last_deployment(cluster):
    return max(cluster.view().all(Deployment), key=lambda deployment: deployment.number)


@needs("Orchestrator", "Allocator")
async def a_service_with_a_port_starts(cluster):
    await start_web(cluster, "--publish 8080:80")


@needs("Scheduler")
async def a_pending_task_starts_once_a_node_suits_it(cluster):
    await cluster.shoal("service create --detach --constraint node.labels.disk==ssd web:1")
    await asyncio.sleep(1)
    await cluster.shoal("node update --label-add disk=ssd m1")
    await cluster.until(cluster.running, 10)


@needs("ConstraintEnforcer")
async def a_task_stops_when_its_node_no_longer_suits_it(cluster):
    await start_web(cluster, "--reserve-memory 6G")
    cluster["m1"].memory //= 2
    await cluster["m1"].restart_daemon()
    await cluster.until(lambda: not cluster.running(), 10)


@needs("Reaper")
async def the_tasks_of_a_removed_service_are_deleted(cluster):
    await start_web(cluster)
    await cluster.shoal("service rm web")
    await cluster.until(lambda: not cluster.view().find(Task), 30)


@needs("Deployer")
async def a_deployment_ends(cluster):
    await deploy(cluster, "services: {web: {image: 'web:1'}}")


@needs("ReleaseWatcher")
async def a_release_that_crashes_later_is_marked_as_failed(cluster):
    cluster.registry.push("web:2", Program(exits_after_s=20, exit_code=1))
    await deploy(cluster, "services: {web: {image: 'web:1'}}")
    await deploy(cluster, "services: {web: {image: 'web:2'}}")
    await cluster.until(lambda: last_deployment(cluster).state == FAILED, 120)


@needs("GarbageCollector")
async def a_removed_stack_loses_its_history_with_its_last_volume(cluster):
    await deploy(
        cluster, "services: {web: {image: 'web:1', volumes: ['data:/a']}}\nvolumes: {data: }"
    )
    await cluster.shoal("stack rm shop")
    await asyncio.sleep(10)
    await cluster.shoal("volume rm shop_data")
    await cluster.until(lambda: not cluster.view().find(Deployment), 120)


@needs("CronJobs")
async def a_scheduled_job_runs_each_minute(cluster):
    cluster.registry.push("report:1", Program(exits_after_s=1))
    await cluster.shoal("service create -d --mode replicated-job --schedule '* * * * *' report:1")
    await cluster.until(lambda: len(cluster.started) == 2, 130)


@needs("BackupJobs")
async def a_backup_program_gets_the_volumes_of_a_service(cluster):
    await cluster.shoal("service create -d --name copy --mode replicated-job --replicas 0 copy:1")
    await start_web(cluster, "--mount src=data,dst=/data --backup '* * * * *' --backup-by copy")
    await cluster.until(lambda: cluster.running("web-backup"), 70)
    [backup] = cluster.running("web-backup")
    assert [mount.name for mount in backup.record.mounts] == ["data"]


@needs("Autoscaler")
async def a_busy_service_gets_more_replicas(cluster):
    cluster.registry.push("web:1", Program(cpus=1))
    await start_web(cluster, "--autoscale 1-2 --autoscale-cpu 0.5")
    await cluster.until(lambda: len(cluster.running("web")) == 2, 120)


@needs("Rebalancer")
async def a_new_node_gets_a_running_replica(cluster):
    await cluster.shoal("swarm update --rebalance 10")
    await start_web(cluster, "--replicas 2")
    machine = await cluster.add_machine("w1")
    await cluster.join("w1")
    await cluster.until(lambda: machine.shim.processes, 90)


@needs("VolumeHomeReconciler")
async def the_record_of_a_volume_follows_its_nodes_new_name(cluster):
    await start_web(cluster, f"--mount type=bind,src={cluster.shared},dst=/data")
    cluster["m1"].config = replace(cluster["m1"].config, hostname="renamed")
    await cluster["m1"].restart_daemon()
    await cluster.until(cluster.find_leader)
    [record] = cluster.view().find(VolumeRecord)
    await cluster.until(
        lambda: cluster.view().get(VolumeRecord, record.id).copies[0].hostname == "renamed", 10
    )


@needs("VolumeOwnerReconciler")
async def a_volume_belongs_to_the_stack_that_defines_it(cluster):
    await deploy(cluster, WITH_VOLUME)
    await cluster.until(lambda: cluster.view().get(VolumeRecord, "shop_data").owner == "shop", 10)


@needs("ContainerNameOwners")
async def a_container_name_gets_an_owner(cluster):
    await cluster.shoal("network create --driver overlay edge")
    await start_web(cluster, "--network name=edge,alias=web --label x-shoal.container_name=app")
    await cluster.until(lambda: cluster.view().find(Network, name="edge")[0].container_names, 10)


@needs("VolumeEnforcer")
async def a_task_stops_when_its_cluster_volume_is_drained(cluster):
    """These machines have no CSI plugin, so the test stores what one would have brought about."""
    await start_web(cluster)
    await cluster.until(lambda: cluster.view().find(Task)[0].status.state is TaskState.RUNNING)
    [task] = cluster.view().find(Task)
    [process] = cluster.running()
    status = PublishStatus(node_id=task.node_id, state=PublishState.PUBLISHED)
    volume = build.volume(publish_status=(status,))

    def drain(tx):
        attachment = VolumeAttachment(id=volume.id, source=volume.name, target="/data")
        tx.put(replace(task, volumes=(attachment,)))
        tx.put(replace(volume, spec=replace(volume.spec, availability=Availability.DRAIN)))

    await cluster.manager.store.update(drain)
    await cluster.until(lambda: not process.is_running, 10)


@needs("ClusterUpgrader")
async def a_cluster_of_new_managers_switches_to_their_release(cluster):
    [stored] = cluster.view().find(Cluster)
    await cluster.manager.store.update(lambda tx: tx.put(replace(stored, release=FLOOR)))
    await cluster.until(lambda: cluster.view().find(Cluster)[0].release == NEWEST, 660)


@needs("RootRotation")
async def a_rotation_ends_with_a_new_join_token(cluster):
    def token():
        return cluster.view().find(Cluster)[0].root_ca.join_token_worker

    before = token()
    await cluster.shoal("swarm ca --rotate --detach")
    await cluster.until(lambda: token() != before, 60)


def name_of(loop):
    return type(loop._loop if isinstance(loop, RecoveryGate) else loop).__name__


async def test_each_loop_has_a_case():
    async with simulated_cluster() as cluster:
        assert sorted(map(name_of, cluster.manager.leader_components.loops)) == sorted(CASES)


@pytest.mark.parametrize("case", list(dict.fromkeys(CASES.values())))
async def test_with_all_loops(case):
    async with simulated_cluster() as cluster:
        await case(cluster)


@pytest.mark.parametrize("name", CASES)
async def test_the_case_fails_without_its_loop(name, monkeypatch):
    create_loops = ManagerComponents._create_loops

    def create_others(*arguments):
        return [loop for loop in create_loops(*arguments) if name_of(loop) != name]

    monkeypatch.setattr(ManagerComponents, "_create_loops", create_others)
    with pytest.raises(DeadlineExceeded):
        async with simulated_cluster() as cluster:
            await CASES[name](cluster)


async def test_the_leader_starts_each_worker_beside_its_loops(monkeypatch):
    """These do I/O, which their own tests replace."""
    started = set()

    def record_start(kind):
        def run(self):
            started.add(kind)
            return original(self)

        original = kind.run
        monkeypatch.setattr(kind, "run", run)

    for name in WORKERS:
        record_start(getattr(components, name))
    async with simulated_cluster() as cluster:
        kinds = set(map(type, cluster.manager.leader_components.others))
        assert {kind.__name__ for kind in kinds} == WORKERS
        assert started == kinds
