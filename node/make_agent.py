"""Creates the agent that runs the cluster's tasks on this node."""

import random
from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING

import msgspec

from common.clock import Clock
from common.config import DaemonConfig
from common.csi.client import CSIPlugins
from common.model.node import NodeDescription
from common.model.task import Task
from common.protocol.backups import BackupResult, BackupTask
from common.protocol.layer_peers import ImagePeer
from node.host.node_description import describe
from node.membership.member import AgentMembership
from node.worker import Worker
from worker.agent.agent import Agent
from worker.agent.api_sockets import ApiSockets
from worker.agent.executor import EngineExecutor, has_path
from worker.agent.image_peers import ImagePeerDirectory
from worker.agent.task_secrets import TaskFiles
from worker.engine.task_leftovers import release_volume
from worker.images.registry.layer_fetcher import Peers
from worker.proxy.node_proxy import NodeProxy
from worker.task_needs import needs_of
from worker.volumes.cluster_volumes import ClusterVolumes
from worker.volumes.volume_requests import VolumeRequestHandler

if TYPE_CHECKING:
    from worker.backups.tasks import BackupTasks


def make_agent(
    worker: Worker,
    config: DaemonConfig,
    version: str,
    clock: Clock,
    rng: random.Random,
    membership: AgentMembership,
) -> Agent:
    """Return a new agent for this node. It connects to the managers through `membership`."""
    drivers: tuple[str, ...] = ("local",)

    async def update_drivers() -> None:
        nonlocal drivers
        drivers = await worker.engine.volumes.drivers()

    def description() -> NodeDescription:
        networks, routes, addresses6 = worker.networks.around
        return msgspec.structs.replace(
            describe(config, version, membership.tls_info, drivers),
            networks=networks,
            routes=routes,
            addresses6=addresses6,
            warnings=(*membership.warnings, *worker.networks.warnings, *worker.disk.warnings),
            network_configs=tuple(found.spec.name for found in worker.networks.configs.all()),
            tunnel_key=worker.networks.tunnel_key,
            csi_info=volumes.info,
        )

    files, holders = TaskFiles(), ImagePeerDirectory()
    volumes = ClusterVolumes(
        worker.cluster_volumes, CSIPlugins(config.csi_directory), partial(has_path, worker.engine)
    )

    async def peers(task: Task) -> Peers:
        return Peers(membership.state.node_id, await holders.of(task.id), membership.ask_layer)

    proxy = NodeProxy(config.run_dir / "proxy")

    def managers() -> list[ImagePeer]:
        others = [
            one for one in membership.state.managers if one.node_id != membership.state.node_id
        ]
        rng.shuffle(others)
        return [ImagePeer(node_id=one.node_id, address=one.address, has=True) for one in others]

    @cache
    def backup_tasks() -> "BackupTasks":
        # Imported here, because only clusters with backups need it.
        from node.membership.cluster_files import ClusterFiles
        from worker.backups.restic_container import ResticHost
        from worker.backups.tasks import BackupTasks

        cluster = ClusterFiles(lambda: membership.manager, worker.images.shared, clock)
        return BackupTasks(ResticHost(worker.engine, worker.images, config), cluster)

    async def do_backup_task(task: BackupTask, progress: Callable[[int], None]) -> BackupResult:
        return await backup_tasks().do(task, progress)

    worker.images.managers = managers, membership.ask_layer
    sockets: ApiSockets = ApiSockets(
        config.run_dir / "api", lambda task_id: membership.connect_task(task_id, agent.leader)
    )
    agent: Agent = Agent(
        connect=membership.connect,
        managers=membership.state.manager_addresses,
        executor=EngineExecutor(
            worker.engine,
            worker.images,
            description,
            files,
            volumes,
            stop_grace_s=config.stop_grace_s,
            access=config.resource_access,
            peers=peers,
            proxy=proxy,
            sockets=sockets,
            is_backend=worker.networks.is_backend,
        ),
        files=files,
        networks=worker.networks,
        volumes=volumes,
        task_db=worker.agent_directory / "journal.db",
        describe=description,
        clock=clock,
        rng=rng,
        on_role=membership.on_role,
        address=lambda: membership.state.data_address,
        behind_nat=lambda: membership.state.behind_nat,
        listener=lambda: membership.state.address,
        known_managers=lambda: membership.state.manager_addresses,
        on_twin=membership.on_twin,
        holders=holders,
        local_volumes=VolumeRequestHandler(
            worker.engine.volumes,
            worker.engine.references.containers_with_volume,
            worker.volume_offers,
            membership.ask_volume,
            partial(release_volume, worker.engine, lambda: worker.task_needs()),
            do_backup_task,
        ),
        boot_id=worker.boot_id,
        refresh_description=update_drivers,
        paths=worker.networks.check_paths,
        proxy=proxy,
        sockets=sockets,
    )
    worker.task_needs = lambda: needs_of(agent.unfinished_tasks(), description())
    worker.route_counters = proxy.counters
    return agent
