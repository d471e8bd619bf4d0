"""Creates the agent that runs the cluster's tasks on this node."""

import random
from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING

import msgspec

from common.clock import Clock
from common.config import DaemonConfig
from common.csi.client import CSIPlugins
from common.model.node import NodeDescription, TLSInfo
from common.model.routes import NETWORK_ID
from common.model.task import Task
from common.protocol.exec import BackupDownload
from common.protocol.layer_peers import ImagePeer
from common.protocol.local_volumes import ImagePull
from node.host.node_description import describe
from node.membership.credentials.identity import NodeIdentity
from node.membership.member import ClusterMembership
from node.membership.serving import layer_route, volume_route
from node.worker import Worker
from worker.agent.agent import Agent, Handlers, Host
from worker.agent.api_sockets import ApiSockets
from worker.agent.exec_runner import Process
from worker.agent.executor import EngineExecutor, has_path
from worker.agent.image_peers import ImagePeerDirectory
from worker.agent.task_images import TaskImages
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
    membership: ClusterMembership,
) -> Agent:
    """Return a new agent for this node. It connects to the managers through `membership`."""
    handlers = _handlers(worker, config, clock, membership)
    description = _Description(
        worker, partial(describe, config, version), membership, handlers.volumes, handlers.proxy
    )
    ask_layer = partial(layer_route.ask, membership.trust.client)

    async def peers(task: Task) -> Peers:
        return Peers(membership.state.node_id, await handlers.holders.of(task.id), ask_layer)

    executor = EngineExecutor(
        worker.engine,
        worker.images,
        description.now,
        handlers.files,
        handlers.volumes,
        stop_grace_s=config.stop_grace_s,
        access=config.resource_access,
        peers=peers,
        proxy=handlers.proxy,
        sockets=handlers.sockets,
        project_directory=worker.agent_directory / "project",
        archive=worker.log_archive,
        is_backend=worker.networks.is_backend,
        download=partial(_download_backup, worker, config),
    )
    description.task_warnings = executor.warnings
    task_db, boot_id = worker.agent_directory / "journal.db", worker.boot_id
    host = Host(describe=description.fresh, task_db=task_db, boot_id=boot_id, clock=clock, rng=rng)
    agent = Agent(membership, host, executor, handlers)
    worker.images.managers = lambda: _other_managers(membership.state, rng), ask_layer
    worker.task_needs = lambda: needs_of(agent.unfinished_tasks(), description.now())
    worker.route_counters = handlers.proxy.counters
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

    async def fresh(self) -> NodeDescription:
        self.drivers = await self.worker.engine.volumes.drivers()
        return self.now()

    def now(self) -> NodeDescription:
        worker = self.worker
        networks, routes, addresses6, addresses4 = worker.networks.around
        return msgspec.structs.replace(
            self.of_machine(self.membership.trust.tls_info, self.drivers),
            networks=networks,
            routes=routes,
            addresses4=addresses4,
            addresses6=addresses6,
            warnings=(
                *self.membership.warnings,
                *worker.networks.warnings,
                *worker.disk.warnings,
                *self.proxy.warnings,
                *worker.engine.warnings,
                *self.task_warnings(),
            ),
            network_configs=tuple(found.spec.name for found in worker.networks.configs.all()),
            tunnel_key=worker.networks.tunnel_key,
            csi_info=self.volumes.info,
        )


def _download_backup(worker: Worker, config: DaemonConfig, wanted: BackupDownload) -> Process:
    # Imported here, because only clusters with backups need it.
    from worker.agent.exec_transfers import TransferProcess
    from worker.backups.downloads import download
    from worker.backups.restic_container import ResticHost

    host = ResticHost(worker.engine, worker.images, config)
    return TransferProcess(lambda _: download(host, wanted))


def _handlers(
    worker: Worker, config: DaemonConfig, clock: Clock, membership: ClusterMembership
) -> Handlers:
    @cache
    def backup_tasks() -> "BackupTasks":
        # Imported here, because only clusters with backups need it.
        from node.membership.cluster_files import ClusterFiles
        from worker.backups.restic_container import ResticHost
        from worker.backups.tasks import BackupTasks

        cluster = ClusterFiles(lambda: membership.manager, worker.images.shared, clock)
        return BackupTasks(ResticHost(worker.engine, worker.images, config), cluster)

    async def pull(image: ImagePull, peer: ImagePeer) -> None:
        async def peers() -> Peers:
            ask = partial(layer_route.ask, membership.trust.client)
            return Peers(membership.state.node_id, (peer,) if peer.address else (), ask)

        await TaskImages(worker.images).ensure(image.name, image.auth, peers, image.stack)

    plugins = CSIPlugins(config.csi_directory)
    return Handlers(
        networks=worker.networks,
        paths=worker.networks.check_paths,
        files=TaskFiles(),
        volumes=ClusterVolumes(worker.cluster_volumes, plugins, partial(has_path, worker.engine)),
        local_volumes=VolumeRequestHandler(
            worker.engine.volumes,
            worker.engine.references.containers_with_volume,
            worker.volume_offers,
            partial(volume_route.ask, membership.trust.client),
            partial(release_volume, worker.engine, lambda: worker.task_needs()),
            lambda task, progress: backup_tasks().do(task, progress),
            pull,
        ),
        holders=ImagePeerDirectory(),
        proxy=NodeProxy(config.run_dir / "proxy", partial(worker.networks.node_at, NETWORK_ID)),
        sockets=ApiSockets(config.run_dir / "api", membership.connect_task, config.api_hosts),
    )


def _other_managers(state: NodeIdentity, rng: random.Random) -> list[ImagePeer]:
    others = [one for one in state.managers if one.node_id != state.node_id]
    rng.shuffle(others)
    return [ImagePeer(node_id=one.node_id, address=one.address, has=True) for one in others]
