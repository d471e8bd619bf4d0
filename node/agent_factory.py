"""Creates the agent that runs the cluster's tasks on this node."""

import random
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING

import msgspec

from common.clock import Clock
from common.config import DaemonConfig
from common.csi.client import CSIPlugins
from common.model.node import NodeDescription, TLSInfo
from common.model.proxy_network import NETWORK_ID
from common.model.task import Task
from common.protocol.exec import BackupDownload
from common.protocol.front_connections import FrontRequest
from common.protocol.layer_peers import ImagePeer
from common.protocol.local_volumes import ImagePull
from common.protocol.port_checks import PortCheck
from node.host.node_description import describe_node
from node.membership.cluster_membership import ClusterMembership
from node.membership.credentials.identity import NodeIdentity
from node.membership.peer_api import layer_transfer, volume_transfer
from node.resource_measurement import measure_resources
from node.worker import Worker
from worker.agent.agent import Agent, AgentComponents, AgentEnvironment
from worker.agent.exec_runner import Process
from worker.agent.executor import EngineExecutor
from worker.agent.image_peers import ImagePeerLookup
from worker.agent.task_api_sockets import TaskApiSockets
from worker.agent.task_images import TaskImages
from worker.agent.task_secrets import TaskSecrets
from worker.engine.ended_task_cleanup import remove_ended_tasks_on_volume
from worker.images.registry.peer_layer_fetcher import LayerPeers
from worker.images.spare_images import SpareImageKeeper
from worker.pressure.disk_tasks import AgentTasks, TaskFiles
from worker.pressure.resource_reporter import ResourceReporter
from worker.probes.front_watcher import FrontWatcher
from worker.probes.port_checker import PortChecker
from worker.projects.project_hook import ProjectHook
from worker.projects.project_mounts import ProjectMounts
from worker.proxy.node_proxy import NodeProxy
from worker.proxy.proxy_gate import ProxyGate
from worker.proxy.proxy_hook import ProxyHook
from worker.prune_protection import resources_used_by_tasks
from worker.volumes.cluster_volumes import ClusterVolumes
from worker.volumes.request_handler import VolumeRequestHandler

if TYPE_CHECKING:
    from worker.backups.task_runner import BackupTaskRunner


def make_agent(
    worker: Worker,
    config: DaemonConfig,
    version: str,
    clock: Clock,
    rng: random.Random,
    membership: ClusterMembership,
) -> Agent:
    """Return a new agent for this node. It connects to the managers through `membership`."""
    node_of = partial(worker.networks.node_id_by_address, NETWORK_ID)
    proxy = NodeProxy(config.run_dir / "proxy", node_of)
    handlers = _handlers(worker, config, clock, membership, proxy)
    description = _Description(
        worker,
        partial(describe_node, config, version),
        membership,
        handlers.volumes,
        proxy,
    )
    ask_layer = partial(layer_transfer.request_layer, membership.trust.client)

    async def peers(task: Task) -> LayerPeers:
        return _layer_peers(membership, await handlers.holders.peers_for_task(task.id))

    projects = ProjectMounts(worker.agent_directory / "project", worker.engine, worker.images)
    executor = EngineExecutor(
        worker.engine,
        worker.images,
        description.latest,
        handlers.files,
        handlers.volumes,
        stop_grace_s=config.stop_grace_s,
        access=config.resource_access,
        peers=peers,
        sockets=handlers.sockets,
        hooks=(ProxyHook(proxy), ProjectHook(projects, handlers.files)),
        archive=worker.log_archive,
        is_backend=worker.networks.is_backend,
        download=partial(_download_backup, worker, config),
    )
    description.task_warnings = executor.warnings
    task_db, boot_id = worker.agent_directory / "journal.db", worker.boot_id
    host = AgentEnvironment(
        describe=description.fresh,
        task_db=task_db,
        boot_id=boot_id,
        clock=clock,
        rng=rng,
        evictions=worker.disk_guard,
    )
    gate = ProxyGate(proxy, executor.container_with_visible_sockets)
    agent = Agent(membership, host, executor, handlers, gate=gate)
    agent.add_handler(PortCheck, PortChecker(executor.running_container).check)
    agent.add_handler(FrontRequest, FrontWatcher(executor.container_with_visible_sockets).answer)
    worker.images.managers = lambda: _other_managers(membership.state, rng), ask_layer
    worker.task_needs = lambda: resources_used_by_tasks(agent.unfinished_tasks(), description.now())
    tasks = AgentTasks(agent.find_task, agent.unfinished_tasks, executor.remove)
    worker.reclaimer.tasks = TaskFiles(worker.engine, tasks)
    worker.images.service_images = None
    worker.route_counters = proxy.route_counters
    return agent


class _Description(msgspec.Struct):
    """Describes this node. Only `fresh` asks the plugins for their volume drivers."""

    worker: Worker
    of_machine: Callable[[TLSInfo, tuple[str, ...]], NodeDescription]
    membership: ClusterMembership
    volumes: ClusterVolumes
    proxy: NodeProxy
    drivers: tuple[str, ...] = ("local",)
    task_warnings: Callable[[], tuple[str, ...]] = tuple
    _latest: NodeDescription | None = None

    async def fresh(self) -> NodeDescription:
        self.drivers = await self.worker.engine.volumes.drivers()
        self._latest = self.now()
        return self._latest

    def latest(self) -> NodeDescription:
        """Return the last result of `fresh`. Making one for each task would slow starts down."""
        return self._latest or self.now()

    def now(self) -> NodeDescription:
        worker = self.worker
        networks, routes, addresses6, addresses4 = worker.networks.host_networks
        return msgspec.structs.replace(
            self.of_machine(self.membership.trust.tls_info, self.drivers),
            networks=networks,
            routes=routes,
            dns_servers=worker.networks.dns_servers,
            addresses4=addresses4,
            addresses6=addresses6,
            warnings=(
                *self.membership.warnings,
                *worker.warnings,
                *worker.networks.warnings,
                *worker.disk_guard.warnings,
                *worker.disk.warnings,
                *self.proxy.warnings,
                *worker.engine.warnings,
                *self.task_warnings(),
            ),
            network_configs=tuple(found.spec.name for found in worker.networks.configs.all()),
            tunnel_key=worker.networks.tunnel_key,
            csi_info=self.volumes.csi_node_info,
        )


def _download_backup(worker: Worker, config: DaemonConfig, wanted: BackupDownload) -> Process:
    # Imported here, because only clusters with backups need it.
    from worker.agent.copy_and_port_forward import CopyOrForwardProcess
    from worker.backups.restic_container import ResticRunner
    from worker.backups.snapshot_download import download_from_snapshot

    host = ResticRunner(worker.engine, worker.images, config)
    return CopyOrForwardProcess(lambda _: download_from_snapshot(host, wanted))


def _handlers(
    worker: Worker,
    config: DaemonConfig,
    clock: Clock,
    membership: ClusterMembership,
    proxy: NodeProxy,
) -> AgentComponents:
    @cache
    def backup_tasks() -> "BackupTaskRunner":
        # Imported here, because only clusters with backups need it.
        from node.membership.cluster_backup_files import ClusterBackupFiles
        from worker.backups.restic_container import ResticRunner
        from worker.backups.task_runner import BackupTaskRunner

        cluster = ClusterBackupFiles(lambda: membership.manager, worker.images.shared, clock)
        restic = ResticRunner(worker.engine, worker.images, config, worker.disk_guard.make_room)
        runner = BackupTaskRunner(restic, cluster)
        worker.reclaimer.delete_kept_copies = runner.kept.delete_each
        return runner

    async def pull(image: ImagePull, peer: ImagePeer) -> None:
        async def peers() -> LayerPeers:
            return _layer_peers(membership, (peer,) if peer.address else ())

        images = TaskImages(worker.images)
        if image.may_pull:
            await images.ensure_pulled(image.name, image.auth, peers, image.stack)
        else:
            await images.ensure_present(image.name, peers)

    plugins = CSIPlugins(config.csi_directory)
    return AgentComponents(
        networks=worker.networks,
        paths=worker.networks.check_paths,
        files=TaskSecrets(),
        volumes=ClusterVolumes(
            worker.cluster_volumes, plugins, partial(_is_host_path_in_use, worker)
        ),
        local_volumes=VolumeRequestHandler(
            worker.engine.volumes,
            worker.engine.references.containers_with_volume,
            worker.volume_offers,
            partial(volume_transfer.download_volume, membership.trust.client),
            partial(remove_ended_tasks_on_volume, worker.engine, lambda: worker.task_needs()),
            lambda task, progress: backup_tasks().run(task, progress),
            pull,
        ),
        shortages=worker.shortages,
        holders=ImagePeerLookup(),
        spares=SpareImageKeeper(worker.images, partial(_layer_peers, membership)),
        proxy=proxy,
        sockets=TaskApiSockets(
            config.run_dir / "api", membership.open_task_api_stream, config.api_hosts
        ),
        resources=ResourceReporter(partial(measure_resources, worker, config)),
    )


def _layer_peers(membership: ClusterMembership, nodes: Sequence[ImagePeer]) -> LayerPeers:
    client = membership.trust.client
    return LayerPeers(
        membership.state.node_id,
        nodes,
        partial(layer_transfer.request_layer, client),
        partial(layer_transfer.request_offer, client),
    )


def _other_managers(state: NodeIdentity, rng: random.Random) -> list[ImagePeer]:
    others = [one for one in state.managers if one.node_id != state.node_id]
    rng.shuffle(others)
    return [ImagePeer(node_id=one.node_id, address=one.address, has=True) for one in others]


def _is_host_path_in_use(worker: Worker, path: str) -> bool:
    """Whether a running container uses the file, directory or device at `path` of this node."""
    return any(
        any(point.source == path for point in container.record.mounts)
        or any(device.path_on_host == path for device in container.record.host_config.devices or ())
        for container in worker.engine.list()
    )
