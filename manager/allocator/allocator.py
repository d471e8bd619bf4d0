"""Assigns addresses, published ports, VNIs and subnets, and the indexes of nodes.

  Network                VNI and subnets
  Service                VIPs on its networks, published ports
  Task                   addresses on its networks; its state changes from NEW to PENDING
  Node                   index, which determines the subnet of the node's bridge. If possible, this
                         subnet overlaps with no overlay, and with no network that a node has
                         reported
  Container attachment   address of a container that is not a task, or an error

A full network gets one more subnet, unless the user has chosen its subnets.

If something is not available, such as a port that is in use, the object has to wait. The status of
networks and tasks shows the reason. The allocator tries again when this reason may no longer apply.
It also tries again when a waiting service was updated. Container attachments do not wait: they get
an error.
"""

import datetime as dt
import itertools
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import TypeVar

from msgspec.structs import replace

from common.model import proxy_network
from common.model.base import Object
from common.model.cluster import Cluster
from common.model.network import Network
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node, NodeStatus
from common.model.service import Endpoint, Service
from common.model.task import Task, TaskState
from common.reason_codes import Cause, Reason
from manager.allocator.allocations import (
    INDEXES,
    PENDING_MESSAGE,
    SUBNETS,
    AllocationBlocked,
    AllocationState,
    NetworkFull,
    endpoint_spec,
    holds_addresses,
    is_allocated,
    is_endpoint_current,
)
from manager.allocator.host_networks import (
    host_networks,
    host_subnets_changed,
    reserved_subnet_indexes,
)
from manager.allocator.ipam import BadSubnet, requested_subnets
from manager.allocator.pending_allocations import PendingAllocations
from manager.allocator.port_allocator import without_contested_ports
from manager.control.chunked_iteration import for_each_in_chunks, sorted_by_age
from manager.control.loop import PlaceTasks, skip_placement
from manager.store.change import Event
from manager.store.view import Tx, View

T = TypeVar("T")
Owner = TypeVar("Owner", bound=Object)

# Maximum number of objects in a transaction. So the transaction stays far below the size limit of a
# Raft entry.
PER_TX = 1000
# So many tasks of one service get an address for routes before they have a node. All stacks share
# these addresses, and a typing error in `replicas` must not take them all.
UNPLACED_MAX = 1000
# Stored in a global, because a lookup in the enum for each event takes longer.
_NEW = TaskState.NEW
WAITING_MESSAGE = "waiting for network resources"
# Objects are handled in this order. For example, services need networks, and tasks need services.
_ORDER: tuple[type[Object], ...] = (Node, Network, ContainerAttachment, Service, Task)


class Allocator:
    """Assigns VNIs, subnets, addresses, ports and node indexes.

    No other loop assigns these, so the allocator always knows which ones are free.
    """

    def __init__(self, placing: PlaceTasks = skip_placement) -> None:
        self._placing = placing
        self._books = AllocationState(None)
        self._pending = PendingAllocations()
        # Tasks that have got their addresses. These changes are not written to the store yet.
        self._served: list[Task] = []
        self._room = 1  # number of tasks in `_served` that fit into the current transaction
        # service id -> why its endpoint is not ready, and the full network
        self._reasons: dict[str, tuple[str, str]] = {}
        self._cannot_grow: dict[str, str] = {}  # id of a full network -> why it gets no subnet
        self._unplaced: dict[str, set[str]] = {}  # such tasks, by the id of their service
        # Numbers of the subnets that new nodes should not get; None: not calculated yet.
        self._avoided: list[range] | None = None
        self._dirty: dict[type[Object], dict[str, None]] = {}
        self._clear()

    def _clear(self) -> None:
        self._pending = PendingAllocations()
        self._reasons = {}
        self._unplaced = {}
        self._cannot_grow = {}
        self._dirty = {kind: {} for kind in _ORDER}

    def load_state(self, view: View) -> Iterator[None]:
        self._clear()
        self._books = yield from AllocationState.from_store(view)
        new_nodes = yield from sorted_by_age(view.all(Node), lambda node: not node.index)
        yield from for_each_in_chunks(new_nodes, self._note_node)
        yield from for_each_in_chunks(
            (yield from sorted_by_age(view.all(Network))), self._note_network
        )
        yield from for_each_in_chunks(
            (yield from sorted_by_age(view.all(Service))), self._note_service
        )
        routed = view.find(Task, network_id=proxy_network.NETWORK_ID)
        yield from for_each_in_chunks([one for one in routed if _is_unplaced(one)], self._count)
        new = yield from sorted_by_age(view.all(Task), _wants_addresses)
        yield from for_each_in_chunks(new, self._note_task)
        containers = yield from sorted_by_age(view.all(ContainerAttachment))
        yield from for_each_in_chunks(containers, self._note_container)

    def on_event(self, event: Event) -> None:
        gone = event.action == "remove"
        match event.object:
            case Task() as task:  # checked first, because most events are about tasks
                if self._unplaced and (gone or task.node_id or not holds_addresses(task)):
                    self._uncount(task)
                if gone or not holds_addresses(task):
                    self._forget_task(task)
                elif _NEW in (task.status.state, _state(event.old)):
                    self._note_task(task)
            case Cluster() if event.old is None:
                self._books.set_address_pools(event.object)
            case Node() as node:
                self._forget_node(node) if gone else self._note_node(node)
                if gone or host_subnets_changed(event.old, node):
                    self._wake(SUBNETS)
                if self._cannot_grow and (gone or _is_described_anew(event.old, node)):
                    self._retry_growth()
            case Network() as network:
                self._forget_network(network) if gone else self._note_network(network)
            case Service() as service:
                self._forget_service(service) if gone else self._note_service(service)
            case ContainerAttachment() as item:
                self._forget_container(item) if gone else self._note_container(item)

    @property
    def is_dirty(self) -> bool:
        return any(self._dirty.values())

    @property
    def wake_at(self) -> dt.datetime | None:
        """Return None, because this loop waits only for events."""
        return None

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        left = PER_TX
        self._avoided = None
        if networks := self._dirty[Network]:
            # Chosen subnets first, or the pool could give them to other networks of the same stack.
            ordered = sorted(networks, key=lambda id: _needs_pool(tx.get(Network, id)))
            self._dirty[Network] = dict.fromkeys(ordered)
        for kind, dirty in self._dirty.items():
            for id in list(itertools.islice(dirty, left)):
                if tx.is_full:
                    break
                del dirty[id]
                left -= 1
                found = tx.get(kind, id)
                if found is not None:
                    self._allocate(tx, found, now)
                if len(self._served) >= self._room:
                    self._write(tx, now)
            self._write(tx, now)

    # Events

    def _note_node(self, node: Node) -> None:
        if not node.index:
            self._dirty[Node][node.id] = None

    def _forget_node(self, node: Node) -> None:
        self._drop(node)
        if node.index:
            self._books.indexes.release(node.index)
            self._wake(INDEXES)

    def _note_network(self, network: Network) -> None:
        if is_allocated(network):
            self._wake_network(network)
        elif (Network, network.id) not in self._pending:
            self._dirty[Network][network.id] = None

    def _forget_network(self, network: Network) -> None:
        self._drop(network)
        self._books.release_network(network)
        self._retry_growth()
        self._wake(SUBNETS)

    def _note_service(self, service: Service) -> None:
        self._dirty[Service][service.id] = None

    def _forget_service(self, service: Service) -> None:
        self._drop(service)
        self._reasons.pop(service.id, None)
        self._wake(("service", service.id))
        self._wake_all(self._books.release_unused(service, Endpoint()))

    def _note_task(self, task: Task) -> None:
        if _wants_addresses(task):
            if (Task, task.id) not in self._pending:
                self._dirty[Task][task.id] = None
        else:
            self._drop(task)

    def _forget_task(self, task: Task) -> None:
        self._drop(task)
        self._wake_all(self._books.release_task(task))

    def _count(self, task: Task) -> None:
        self._unplaced.setdefault(task.service_id, set()).add(task.id)

    def _uncount(self, task: Task) -> None:
        if task.id in (ids := self._unplaced.get(task.service_id, set())):
            ids.remove(task.id)
            if len(ids) == UNPLACED_MAX // 2:  # not for each one: all that wait are looked at
                self._wake(("unplaced", task.service_id))
            if not ids:
                del self._unplaced[task.service_id]

    def _note_container(self, item: ContainerAttachment) -> None:
        if not item.is_ready and not item.error:
            self._dirty[ContainerAttachment][item.id] = None

    def _forget_container(self, item: ContainerAttachment) -> None:
        self._drop(item)
        self._wake_all(self._books.release_container(item))

    def _drop(self, object: Object) -> None:
        self._dirty[type(object)].pop(object.id, None)
        self._pending.discard((type(object), object.id))

    def _wake(self, cause: Hashable) -> None:
        for kind, id in self._pending.pop_waiting_for(cause):
            self._dirty[kind][id] = None

    def _retry_growth(self) -> None:
        networks, self._cannot_grow = self._cannot_grow, {}
        self._wake_all(("network", id) for id in networks)

    def _wake_all(self, causes: Iterable[Hashable]) -> None:
        for cause in causes:
            self._wake(cause)

    def _wake_network(self, network: Network) -> None:
        self._wake(("network", network.id))
        self._wake(("network", network.spec.name))

    # Allocation

    def _allocate(self, tx: Tx, object: Object, now: dt.datetime) -> None:
        self._pending.discard((type(object), object.id))
        match object:
            case Node():
                self._allocate_node(tx, object)
            case Network():
                self._allocate_network(tx, object)
            case Service():
                self._allocate_service(tx, object)
            case Task():
                self._allocate_task(tx, object, now)
            case ContainerAttachment():
                self._allocate_container(tx, object)

    def _allocate_node(self, tx: Tx, node: Node) -> None:
        if node.index or node.status == NodeStatus():
            return  # a node without a status has not reported its networks yet
        if self._avoided is None:
            self._avoided = reserved_subnet_indexes(tx, self._books.node_pool)
        # If every free subnet overlaps with another network, use one of them anyway.
        index = self._books.indexes.allocate(self._avoided) or self._books.indexes.allocate()
        if index is None:
            self._pending.add((Node, node.id), INDEXES)
        else:
            tx.put(replace(node, index=index))

    def _allocate_network(self, tx: Tx, network: Network) -> None:
        if is_allocated(network) or network.pending_delete:
            return
        try:
            allocated = self._books.allocate_network(network, list(host_networks(tx)))
        except AllocationBlocked as blocked:
            self._pending.add((Network, network.id), blocked.cause)
            allocated = replace(network, allocation_error=blocked.reason)
        if allocated != network:
            tx.put(allocated)
            self._wake_network(network)

    def _allocate_service(self, tx: Tx, service: Service) -> None:
        """Assign ports and VIPs to a service.

        A service that is being removed keeps its old ports and VIPs.
        """
        if service.pending_delete:
            return
        if not is_endpoint_current(service, tx):
            self._take_over(tx, service)
            try:
                endpoint = self._growing(tx, self._books.allocate_endpoint, service)
            except AllocationBlocked as blocked:
                self._pending.add((Service, service.id), blocked.cause)
                self._reasons[service.id] = blocked.reason, blocked.full_network
                # Wake the service's tasks, so that their status shows why they wait
                self._wake(("service", service.id))
                return
            tx.put(replace(service, endpoint=endpoint))
            self._wake_all(self._books.release_unused(service, endpoint))
        self._reasons.pop(service.id, None)
        self._wake(("service", service.id))

    def _take_over(self, tx: Tx, service: Service) -> None:
        """Free the ports that `service` wants, if other services have them but no longer need them.

        Each service frees such ports itself when it gets new ones. But if two services want to swap
        their ports, each would wait for the other.
        """
        asked = endpoint_spec(service).ports
        for id in self._books.ports.conflicting_services(service.id, asked):
            other = tx.get(Service, id)
            if other is None or other.pending_delete:
                continue
            endpoint = without_contested_ports(other.endpoint, asked, endpoint_spec(other).ports)
            if endpoint != other.endpoint:
                tx.put(replace(other, endpoint=endpoint))
                self._wake_all(self._books.release_unused(other, endpoint))

    def _allocate_task(self, tx: Tx, task: Task, now: dt.datetime) -> None:
        if not _wants_addresses(task):
            return
        try:
            service = self._ready_service(tx, task)
            if len(self._unplaced.get(task.service_id, ())) >= UNPLACED_MAX:
                reason = f"{UNPLACED_MAX} other tasks of the service still wait for a node"
                raise AllocationBlocked(("unplaced", task.service_id), reason)
            attachments = self._growing(tx, self._books.attach_task, task)
        except AllocationBlocked as blocked:
            self._pending.add((Task, task.id), blocked.cause)
            _show_reason(tx, task, blocked, now)
            return
        status = replace(
            task.status,
            state=TaskState.PENDING,
            message=PENDING_MESSAGE,
            err="",
            reason_code="",
            reason_subject="",
            timestamp=now,
        )
        ports = service.endpoint.ports if service is not None else ()
        served = replace(task, status=status, networks_attachments=attachments, ports=ports)
        if _is_unplaced(served):
            self._count(served)
        if not self._served:
            self._room = tx.capacity_for(served)
        self._served.append(served)

    def _write(self, tx: Tx, now: dt.datetime) -> None:
        """Write the tasks in `_served`, which now have addresses, to the store.

        If the scheduler finds a node for a task at once, the task is written with this node.
        """
        served, self._served = self._served, []
        placed = self._placing(tx, served, now) if served else {}
        for task in served:
            tx.put(placed.get(task.id, task))

    def _allocate_container(self, tx: Tx, item: ContainerAttachment) -> None:
        if item.is_ready or item.error:
            return
        try:
            tx.put(self._growing(tx, self._books.attach_container, item))
        except AllocationBlocked as blocked:
            tx.put(replace(item, error=blocked.reason))

    def _growing(self, tx: Tx, allocate: Callable[[Owner, View], T], object: Owner) -> T:
        """Call `allocate`, and add subnets to full networks. Raises AllocationBlocked."""
        while True:
            try:
                return allocate(object, tx)
            except NetworkFull as full:
                self._grow(tx, full)

    def _grow(self, tx: Tx, full: NetworkFull) -> None:
        """Add a subnet to a full network. Raises AllocationBlocked if that is not possible."""
        network = full.network
        if any(subnet.version == 4 for subnet in requested_subnets(network.spec)):
            raise full
        if network.id not in self._cannot_grow:
            try:
                tx.put(self._books.add_subnet(network, list(host_networks(tx))))
            except BadSubnet as error:
                self._cannot_grow[network.id] = str(error)
            else:
                self._wake_network(network)
                return
        text = f"{full}, and it cannot grow: {self._cannot_grow[network.id]}"
        raise AllocationBlocked(full.cause, text, full.full_network)

    def _ready_service(self, tx: Tx, task: Task) -> Service | None:
        """Return the service of `task`, or None. If it lacks ports or VIPs, assign them first.

        Raises AllocationBlocked if the service has to wait for ports or VIPs.
        """
        service = tx.get(Service, task.service_id) if task.service_id else None
        if service is None or service.pending_delete or is_endpoint_current(service, tx):
            return service
        if service.id not in self._reasons:
            self._allocate_service(tx, service)
            service = tx.get(Service, service.id)
        if service is not None and service.id in self._reasons:
            raise AllocationBlocked(("service", service.id), *self._reasons[service.id])
        return service


def _needs_pool(network: Network | None) -> bool:
    """Whether `network` names no IPv4 subnet."""
    plan = network.spec.ipam if network is not None else None
    return plan is None or not any("." in config.subnet for config in plan.config)


def _state(old: Object | None) -> TaskState | None:
    return old.status.state if isinstance(old, Task) else None


def _is_described_anew(old: Object | None, node: Node) -> bool:
    return not isinstance(old, Node) or old.description != node.description


def _is_unplaced(task: Task) -> bool:
    """Whether `task` has an address for routes, but no node."""
    is_routed = any(one.network_id == proxy_network.NETWORK_ID for one in task.networks_attachments)
    return is_routed and not task.node_id and holds_addresses(task)


def _wants_addresses(task: Task) -> bool:
    """Whether `task` needs addresses now.

    A task that waits for something else, such as another service, does not need addresses yet.
    """
    new = task.status.state is _NEW and not task.waits_for
    return new and task.desired_state.to_run


def _show_reason(tx: Tx, task: Task, blocked: AllocationBlocked, now: dt.datetime) -> None:
    """Write the reason why `task` waits into its status, unless it is already there."""
    if task.status.err != blocked.reason:
        code = Reason.NETWORK_FULL if blocked.full_network else Reason.OTHER
        status = task.status.with_cause(Cause(code, blocked.reason, blocked.full_network))
        status = replace(status, message=WAITING_MESSAGE, timestamp=now)
        tx.put(replace(task, status=status))
