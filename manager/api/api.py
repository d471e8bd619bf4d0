"""Combines operations on the cluster, with one object for each group of operations."""

from collections.abc import Callable

from common.clock import Clock
from common.ids import IdGenerator
from manager.api import service_warnings
from manager.api.alerts import Alerts
from manager.api.client_certificates import ClientCertificates
from manager.api.cluster import ClusterApi, NewRoot
from manager.api.cluster_volumes import ClusterVolumes
from manager.api.deployments import Deployments
from manager.api.manager_status import Managers
from manager.api.networks import Networks
from manager.api.nodes import Nodes
from manager.api.rebalance import RebalanceApi
from manager.api.secrets import configs_api, secrets_api
from manager.api.services import Services
from manager.api.stack_stop import StackStops
from manager.api.stacks import Stacks
from manager.api.tasks import Tasks
from manager.api.volume_homes import VolumeHomes
from manager.dry_run.planner import Planner
from manager.scheduler.resource_reports import ResourceReports
from manager.store.store import Store


class Api:
    """Operations on the cluster. Reads work on every manager.

    Writes work only on the leader. Other managers raise NotLeader.
    """

    def __init__(
        self,
        *,
        store: Store,
        ids: IdGenerator,
        clock: Clock,
        managers: Managers,
        new_token: Callable[[str], str],
        new_unlock_key: Callable[[], str],
        new_root: NewRoot,
    ) -> None:
        self.services = Services(store, ids, clock)
        self.accesses = ClientCertificates(store, ids, clock)
        self.alerts = Alerts(store, ids)
        self.nodes = Nodes(store, clock, managers)
        self.tasks = Tasks(store)
        self.networks = Networks(store, ids)
        self.secrets = secrets_api(store, ids, clock)
        self.configs = configs_api(store, ids, clock)
        self.stacks = Stacks(
            store=store, ids=ids, clock=clock, secrets=self.secrets, configs=self.configs
        )
        self.deployments = Deployments(store=store, ids=ids, clock=clock, stacks=self.stacks)
        self.stops = StackStops(store, self.deployments)
        self.volumes = ClusterVolumes(store, ids)
        self.homes = VolumeHomes(store)
        self.resource_reports = ResourceReports()  # filled while this manager leads
        self.rebalancing = RebalanceApi(store, self.resource_reports)
        self.planner = Planner(
            store, clock, service_warnings.collect_warnings, self.resource_reports
        )
        self.cluster = ClusterApi(
            store=store,
            clock=clock,
            new_token=new_token,
            new_unlock_key=new_unlock_key,
            new_root=new_root,
        )
