"""Keeps the endpoint table and the route table in step with the store. Does no I/O."""

from collections import Counter

from common.model import proxy_network
from common.model.base import Object
from common.model.network import Network
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from common.protocol.endpoint_table import PublishedPort
from manager.dispatcher.assignments import endpoint_entries, sidecar_entries
from manager.dispatcher.assignments.endpoint_entries import Topics
from manager.dispatcher.assignments.endpoint_subscriptions import EndpointSubscriptions
from manager.dispatcher.assignments.endpoint_table import (
    EndpointTable,
)
from manager.dispatcher.assignments.proxy_detection import PossibleProxies, possible_proxies
from manager.dispatcher.assignments.removed_services import RemovedServices
from manager.dispatcher.assignments.route_source import RouteSource
from manager.dispatcher.assignments.task_index import TaskIndex, discard_from_index
from manager.dispatcher.assignments.task_names import NO_NAMES, TaskNames, task_names
from manager.dispatcher.assignments.unreachable_tasks import AllowedTraffic
from manager.queries import name_claims


class EndpointTracker:
    """Knows which entries depend on which objects. Each change must already be in `index`."""

    def __init__(self, index: TaskIndex, routes: RouteSource[object]) -> None:
        self._index = index
        self._table = EndpointTable()
        self.feed = EndpointSubscriptions(self._table)
        self._routes = routes
        self.proxy_nodes: Counter[str] = Counter()  # node id -> number of its unfinished proxies
        # Attachment id -> network attachment of a container that is not a task
        self._containers: dict[str, ContainerAttachment] = {}
        self._containers_on: dict[str, dict[str, None]] = {}  # node id -> attachment ids
        self._networks: dict[str, Network] = {}
        self._network_ids: dict[str, str] = {}  # by name
        self._network_users: dict[str, dict[str, None]] = {}  # network id or name -> service ids
        self._ingress: set[str] = set()  # ids of services that publish ports on all nodes
        self._removed = RemovedServices(index)
        self._namespaces = sidecar_entries.SharedNamespaces(index.services)

    def unindexed_objects(self) -> list[Object]:
        """Return the known objects that the index does not have."""
        return [*self._networks.values(), *self._containers.values()]

    def task_topics(self, task: Task) -> Topics:
        return self._table.owner_topics(_owner(task))

    def put_node(self, node: Node) -> None:
        self._show_node(node)

    def refresh_node(self, node_id: str) -> None:
        """Update the endpoints on a node that has gone down, returned or rebooted."""
        for task in self._index.tasks_on_node(node_id):
            self._show_task(task)
        for id in self._containers_on.get(node_id, ()):
            self._show_container(self._containers[id])
        if node_id in self._containers_on:
            self._show_silent_containers()

    def refresh_silent_tasks(self) -> None:
        """Update the endpoints that depend on whether other tasks of their services serve."""
        for task in self._index.update_allowed_traffic():
            self._show_task(task)

    def put_network(self, network: Network) -> None:
        self._networks[network.id] = network
        self._network_ids[network.spec.name] = network.id
        self._table.replace_entries(_owner(network), endpoint_entries.network_entries(network))
        for service_id in sorted(self._users_of(network.id)):
            self._put_service_entries(self._index.services[service_id])
            self._put_partners(self._index.services[service_id])

    def put_service(self, old: Service | None, service: Service) -> None:
        if old is not None:
            self._note_networks(old, wanted=False)
            self._namespaces.remove(old)
        self._note_networks(service, wanted=True)
        self._namespaces.add(service)
        self._removed.put_service(service)
        for named in (*self._removed.namesakes(service), service):
            self._put_service_entries(named)
        for version in filter(None, (old, service)):
            self._put_partners(version)
        has_ports = bool(endpoint_entries.ingress_ports(service)) and not service.pending_delete
        self._set_ingress(service.id, has_ports)
        if old is None or old.spec.mode.is_single != service.spec.mode.is_single:
            for task in self._index.tasks_of_service(service.id):
                self._show_task(task)
        if has_ports and old is not None:
            for task in self._index.serving_tasks(service.id):
                if not all(endpoint_entries.has_current_ports(task, s) for s in (old, service)):
                    self._show_task(task)

    def put_task(self, old: Task | None, task: Task) -> None:
        self._count(old, -1)
        self._count(task, 1)
        self._show_task(task)
        if service := self._removed.put_task(task):
            self._put_service_entries(service)

    def put_container(self, item: ContainerAttachment) -> None:
        if item.id not in self._containers:
            self.feed.adjust_network_refcount(item.node_id, [item.network_id], 1)
            self._containers_on.setdefault(item.node_id, {})[item.id] = None
        self._containers[item.id] = item
        self._show_container(item)
        self._show_silent_containers()

    def remove(self, old: Object) -> None:
        """Remove the entries of an object. A task or service must be as it was last put."""
        self._table.replace_entries(_owner(old), ())
        match old:
            case Task():
                self._count(old, -1)
                self._routes.on_task_changed(old)
                if service := self._removed.put_task(old, is_deleted=True):
                    self._put_service_entries(service)
            case Service():
                self._removed.remove_service(old)
                self._namespaces.remove(old)
                self._put_partners(old)
                for namesake in self._removed.namesakes(old):
                    self._put_service_entries(namesake)
                self._note_networks(old, wanted=False)
                self._set_ingress(old.id, False)
                for task in self._index.tasks_of_service(old.id):
                    self._show_task(task)
            case Network() if self._networks.pop(old.id, None):
                if self._network_ids.get(old.spec.name) == old.id:
                    del self._network_ids[old.spec.name]
            case ContainerAttachment() if self._containers.pop(old.id, None):
                self.feed.adjust_network_refcount(old.node_id, [old.network_id], -1)
                discard_from_index(self._containers_on, old.node_id, old.id)

    def proxies_for_service(self, service_id: str, networks: frozenset[str]) -> PossibleProxies:
        """Return who may keep a list of the service's tasks on these networks."""
        containers = {item.network_id for item in self._containers.values()}
        is_served = any(self._index.serving_tasks(service_id))
        # When a whole stack stops, none is served, and each has all others as its neighbours.
        neighbours = {
            id: [self._index.services[other] for other in self._users_of(id) - {service_id}]
            for id in (networks if is_served else ())
        }
        service = self._index.services.get(service_id)
        return possible_proxies(service, neighbours, containers, is_served=is_served)

    def _users_of(self, network_id: str) -> set[str]:
        """Return the ids of the services that use a network."""
        name = self._networks[network_id].spec.name if network_id in self._networks else ""
        return {*self._network_users.get(network_id, ()), *self._network_users.get(name, ())}

    def _put_partners(self, service: Service) -> None:
        for partner in self._namespaces.partners(service):
            self._put_service_entries(partner)

    def _put_service_entries(self, service: Service) -> None:
        partners = self._namespaces.partners(service)
        if sidecar_entries.is_sidecar(service):
            owner = partners.pop() if partners else None
            attachments = owner.spec.task_template.networks if owner else ()
            networks = {self._network_id(each.target) for each in attachments if each.aliases}
            service = sidecar_entries.as_attached(service, owner, networks)

        def stays_on(network_id: str) -> bool:
            """A new service takes the name over on its networks."""
            return self._removed.still_serves(service.id) and not any(
                not other.pending_delete and other.id in self._users_of(network_id)
                for other in self._removed.namesakes(service)
            )

        def aliases(network_id: str) -> tuple[str, ...]:
            own = name_claims.table_aliases(service, self._networks[network_id])
            return own + sidecar_entries.owner_aliases(partners, network_id)

        entries = endpoint_entries.service_entries(service, self._network_id, stays_on, aliases)
        self._table.replace_entries(_owner(service), entries)

    def _network_id(self, target: str) -> str:
        return target if target in self._networks else self._network_ids.get(target, "")

    def _note_networks(self, service: Service, *, wanted: bool) -> None:
        for network in service.spec.task_template.networks or service.spec.networks:
            if wanted:
                self._network_users.setdefault(network.target, {})[service.id] = None
            else:
                discard_from_index(self._network_users, network.target, service.id)

    def _show_container(self, item: ContainerAttachment) -> None:
        rebooted = item.boot_id != self._index.node_boot_id(item.node_id)
        active = not rebooted and (
            not self._index.is_node_down(item.node_id) or self._is_last(item)
        )
        entries = endpoint_entries.container_entries(item, active=active)
        self._table.replace_entries(_owner(item), entries)

    def _show_silent_containers(self) -> None:
        for node_id in filter(self._index.is_node_silent, self._containers_on):
            for id in self._containers_on[node_id]:
                self._show_container(self._containers[id])

    def _is_last(self, item: ContainerAttachment) -> bool:
        """Whether a container is on a silent node, and no working one has any of its names."""
        names = {item.name, *item.aliases}
        return self._index.is_node_silent(item.node_id) and not any(
            names & {other.name, *other.aliases}
            for other in self._containers.values()
            if other.network_id == item.network_id and not self._index.is_node_down(other.node_id)
        )

    def _count(self, task: Task | None, step: int) -> None:
        """Add the networks of `task` to the counts of its node (`step` 1), or remove them (-1)."""
        if task is not None and task.networks_attachments and endpoint_entries.has_endpoints(task):
            networks = (attachment.network_id for attachment in task.networks_attachments)
            self.feed.adjust_network_refcount(task.node_id, networks, step)
            if proxy_network.is_proxy_task(task):
                self.proxy_nodes[task.node_id] += step
                if not self.proxy_nodes[task.node_id]:
                    del self.proxy_nodes[task.node_id]

    def _set_ingress(self, service_id: str, wanted: bool) -> None:
        if wanted != (service_id in self._ingress):
            self._ingress ^= {service_id}
            for task in self._index.tasks_of_service(service_id):
                self._show_task(task)

    def _names(self, task: Task, *, active: bool) -> TaskNames:
        if not task.networks_attachments or not endpoint_entries.has_endpoints(task):
            return NO_NAMES
        if self._index.is_node_down(task.node_id) and not active:
            return NO_NAMES
        service = self._index.services.get(task.service_id)
        node = self._index.nodes.get(task.node_id)
        if service is None or node is None:
            return NO_NAMES
        return task_names(task, service, node, active=active)

    def _show_node(self, node: Node) -> None:
        entries = endpoint_entries.node_entries(node)
        self._table.replace_entries(_owner(node), entries)

    def _show_task(self, task: Task) -> None:
        ingress = task.service_id in self._ingress
        active = self._index.is_serving(task)
        ports: tuple[PublishedPort, ...] = ()
        if ingress and active:
            ports = endpoint_entries.previous_ports(task, self._index.services[task.service_id])
        names = self._names(task, active=active)
        entries = endpoint_entries.task_entries(
            task,
            ingress=ingress,
            active=active,
            is_ingress_fallback=task.id in self._index.ingress_fallbacks,
            ports=ports,
            names=names,
        )
        if self._index.traffic.get(task.id) is AllowedTraffic.NONE:
            # A proxy serves its node's visitors even without a daemon, and needs the answers.
            is_kept = proxy_network.is_proxy_task(task)
            entries = [e for e in entries if is_kept and e.topics == {proxy_network.NETWORK_ID}]
        self._table.replace_entries(_owner(task), entries)
        self._routes.on_task_changed(task)


def _owner(object: Object) -> str:
    return f"{type(object).__name__} {object.id}"
