"""Creates the components of a manager: its API, and the loops that run only while it leads."""

import random
from functools import partial

from common.clock import Clock
from common.config import DaemonConfig
from common.csi import client as csi
from common.docker.docker_plugins import DockerPlugins
from common.ids import IdGenerator
from common.protocol.front_connections import FrontReport
from common.protocol.port_checks import PortReport
from common.protocol.shortages import ShortageReport
from common.to_process import run_in_process
from manager import leader_loops
from manager.acme.acme_client import AcmeClient
from manager.acme.challenge_probe import probe_host
from manager.acme.issuer import Issuer
from manager.alerts import webhook
from manager.alerts.notifier import Notifier
from manager.api.api import Api
from manager.api.manager_status import list_managers
from manager.backups.jobs.backup_jobs import BackupJobs
from manager.backups.jobs.pre_backup_hooks import PreBackupHooks
from manager.backups.plans import BackupPlans
from manager.backups.recovery.loop_gate import RecoveryGate
from manager.backups.restore.coordinator import RestoreCoordinator
from manager.backups.runner import BackupRunner
from manager.ca import certificates
from manager.ca.join_tokens import new_token
from manager.ca.root_rotation import RootRotation
from manager.cluster_upgrade import ClusterUpgrader
from manager.component_types import LeaderComponents, Runnable
from manager.control.loop import Loop
from manager.csi.csi_controller import CSIController
from manager.csi.provisioner import Provisioner
from manager.deployments.compose_rules import ComposeRules
from manager.deployments.container_name_owners import ContainerNameOwners
from manager.deployments.deployer import Deployer
from manager.deployments.garbage_collector import GarbageCollector
from manager.deployments.release_watcher import ReleaseWatcher
from manager.dispatcher.assignments.secret_plugin_client import plugin_secret_fetcher
from manager.dispatcher.dispatcher import Dispatcher
from manager.dispatcher.liveness.tcp_probe import accepts_connections
from manager.history.shortages import ShortageRecorder
from manager.orchestrator.autoscale import Autoscaler
from manager.orchestrator.constraint_enforcer import ConstraintEnforcer
from manager.orchestrator.cron_jobs import CronJobs
from manager.orchestrator.rebalance import Rebalancer
from manager.orchestrator.task_reaper import Reaper
from manager.orchestrator.volume_drain import VolumeEnforcer
from manager.orchestrator.volume_home_reconciler import VolumeHomeReconciler
from manager.raft.keyring import new_unlock_key
from manager.raft.node import RaftNode
from manager.routes.monitor import RouteMonitor
from manager.routes.route_table import RouteTable
from manager.scheduler.scheduler import Scheduler
from manager.stack_expirer import StackExpirer
from manager.store.store import Store
from manager.verdicts.front_checks import FrontChecks
from manager.verdicts.front_connections import FrontConnections
from manager.verdicts.fronts import has_front
from manager.verdicts.port_checks import PortChecks
from manager.verdicts.route_checks import RouteChecks
from manager.volume_operations.abandoned_copies import AbandonedCopies
from manager.volume_operations.reverts import VolumeReverts
from manager.volume_operations.sizes import VolumeSizeRecorder
from manager.volume_operations.stack_ownership import VolumeOwnerReconciler
from manager.volume_operations.volume_moves import VolumeMoves


class ManagerComponents:
    """Creates the components of a manager."""

    def __init__(
        self,
        *,
        store: Store,
        raft: RaftNode,
        clock: Clock,
        ids: IdGenerator,
        rng: random.Random,
        config: DaemonConfig,
    ) -> None:
        """`config` contains the directories of this machine's plugins."""
        self._storage = csi.CSIPlugins(config.csi_directory)
        self._plugins = DockerPlugins(config.plugin_dirs, config.proxies)
        self._authority = AcmeClient(proxies=config.proxies)
        self._proxies = config.proxies
        self._store = store
        self._raft = raft
        self._clock = clock
        self._ids = ids
        self._rng = rng
        self.api = Api(
            store=store,
            ids=ids,
            clock=clock,
            managers=lambda: list_managers(raft.status),
            new_token=lambda root: new_token(root.encode(), rng),
            new_unlock_key=lambda: new_unlock_key(rng),
            new_root=self._new_root,
        )

    async def _new_root(self, cluster_id: str, certificate: str, key: str) -> tuple[str, str]:
        given = certificate.encode(), key.encode()
        root, own = await run_in_process(
            certificates.load_or_create_root, cluster_id, self._clock.now(), *given
        )
        return root.decode(), own.decode()

    def create_leader_components(self) -> LeaderComponents:
        dispatcher = self._create_dispatcher()
        managers = list_managers(self._raft.status)
        own_id = next((manager.node_id for manager in managers if manager.leader), "")
        ports = PortChecks(self._store, dispatcher.queue_message)
        dispatcher.add_handler(PortReport, ports.on_report)
        shortages = ShortageRecorder(self._store, self._clock)
        dispatcher.add_handler(ShortageReport, shortages.on_report)
        dispatcher.add_observer(shortages)
        monitor = RouteMonitor(self._store, self._clock, own_id, ports, dispatcher.stops)
        front_connections = FrontConnections(self._store, dispatcher.queue_message)
        dispatcher.add_handler(FrontReport, front_connections.on_report)
        route_checks = RouteChecks(self._store, self._clock, monitor)
        asks = dispatcher.local_volumes
        moves = VolumeMoves(
            store=self._store,
            asks=asks,
            listener_of=dispatcher.node_address,
            planner=self.api.planner,
            routes=route_checks,
            silent_nodes=dispatcher.silent_nodes,
            clock=self._clock,
            ids=self._ids,
        )
        before = PreBackupHooks(self._store, dispatcher.execs)
        backups = BackupRunner(
            store=self._store,
            asks=asks,
            clock=self._clock,
            own_id=own_id,
            before=before.run_in_service,
        )
        others: list[Runnable] = [
            Provisioner(self._store, CSIController(self._storage)),
            moves,
            route_checks,
            FrontChecks(self._store, monitor, dispatcher.stops, front_connections),
            ports,
            shortages,
            AbandonedCopies(self._store, asks),
            StackExpirer(self._store, self.api.stacks, asks, self._clock),
            VolumeSizeRecorder(self._store, asks),
            before,
            backups,
            Issuer(
                store=self._store, clock=self._clock, authority=self._authority, probe=probe_host
            ),
        ]
        restores = RestoreCoordinator(
            store=self._store,
            moves=moves,
            repository=backups.repository,
            clock=self._clock,
            ids=self._ids,
            logs=dispatcher.logs,
        )
        returns = VolumeReverts(store=self._store, moves=moves, ids=self._ids)
        return LeaderComponents(
            dispatcher,
            self._create_loops(dispatcher, route_checks),
            others,
            volume_moves=moves,
            restores=restores,
            returns=returns,
            notifier=self._create_notifier(dispatcher, monitor, ports, shortages),
            routes=route_checks,
            ports=ports,
            shortages=shortages,
            backups=backups,
            plans=BackupPlans(store=self._store, asks=asks, ids=self._ids, own_id=own_id),
        )

    def _create_dispatcher(self) -> Dispatcher:
        return Dispatcher(
            self._store,
            self._clock,
            self._rng,
            make_routes=RouteTable,
            silent_elsewhere=lambda node_id: self._raft.status.is_peer_unreachable(node_id),
            ask_driver=plugin_secret_fetcher(self._plugins, self._store),
            takes_connections=accepts_connections,
            first_leader=self._raft.is_first_leader,
            resources=self.api.resource_reports,
        )

    def _create_loops(self, dispatcher: Dispatcher, route_checks: RouteChecks) -> list[Loop]:
        scheduler = Scheduler(
            dispatcher.resources, stacks=ComposeRules(), silent_nodes=dispatcher.silent_nodes
        )
        return [
            *leader_loops.service_loops(self._ids, scheduler, dispatcher.silent_nodes, has_front),
            ClusterUpgrader(),
            RecoveryGate(Deployer(self.api.deployments, route_checks)),
            RecoveryGate(ReleaseWatcher()),
            RecoveryGate(CronJobs(), in_drills=True),
            BackupJobs(self._ids),
            ConstraintEnforcer(),
            VolumeEnforcer(),
            VolumeHomeReconciler(),
            VolumeOwnerReconciler(),
            ContainerNameOwners(),
            Reaper(),
            GarbageCollector(),
            Autoscaler(dispatcher.usage),
            Rebalancer(lambda: scheduler.nodes),
            RootRotation(lambda root: new_token(root.encode(), self._rng)),
        ]

    def _create_notifier(
        self,
        dispatcher: Dispatcher,
        monitor: RouteMonitor,
        ports: PortChecks,
        shortages: ShortageRecorder,
    ) -> Notifier:
        return Notifier(
            store=self._store,
            clock=self._clock,
            managers=lambda: list_managers(self._raft.status),
            call=partial(webhook.call, self._proxies),
            monitor=monitor,
            port_faults=ports.faults,
            resources=lambda: dispatcher.resources.by_node,
            pressure=shortages.pressure.copy,
        )
