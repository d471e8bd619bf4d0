"""Tracks the tasks, secrets and endpoints of each node, and calculates the changes to send to it.

This module does no I/O and reads no clock. Events of the store come in through `observe`. `flush`
returns the changes for each connected node, and the tasks whose stop has to wait
(`stop_barrier.py`).

The endpoint table tells nodes the addresses of services, tasks and other nodes. Each node gets only
the part for its topics. These are the networks that the node uses, and EVERYWHERE
(`endpoint_entries.py`).
"""

from collections import Counter
from collections.abc import Collection, Iterable
from functools import cache, partial
from itertools import islice

import msgspec

from common.model.attachment import ContainerAttachment
from common.model.base import ZERO_TIME, Object, Version
from common.model.certificates import AcmeAccount, Certificate
from common.model.image import RegistryAuth
from common.model.network import Network
from common.model.node import Node, NodeDescription, NodeState
from common.model.secret import Config, Secret
from common.model.service import Service
from common.model.task import Task, TaskState, TaskStatus
from common.protocol.dispatcher import EncodedAssign, task_fingerprint
from common.protocol.endpoint_table import Digest, EncodedChange
from common.protocol.layer_peers import HOLDERS_MAX
from common.protocol.routes import RouteChange
from manager.dispatcher.assignments import endpoint_entries
from manager.dispatcher.assignments.endpoint_entries import EVERYWHERE, NO_TOPICS, Topics
from manager.dispatcher.assignments.endpoint_table import (
    Deltas,
    Group,
    Table,
    change_for,
    delta_topics,
)
from manager.dispatcher.assignments.route_table import RouteTable
from manager.dispatcher.assignments.secret_values import Provisions, SecretRequest, needs_files
from manager.dispatcher.assignments.task_lists import Proxies, possible_proxies
from manager.dispatcher.assignments.volume_fence import VolumeFence
from manager.specs import pull_credentials

_LOOKED_AT = 256  # maximum number of tasks to check, to find nodes that have or pull an image
_NO_STATUS = TaskStatus(state=TaskState.NEW)
_NO_DESCRIPTION = NodeDescription()


class Hold(msgspec.Struct, frozen=True):
    """A task whose stop is delayed, because other nodes may still send it requests.

    `topics` are ids of networks, or EVERYWHERE. Only nodes that follow one of them know the task's
    addresses.
    """

    task_id: str
    topics: Topics
    proxies: Proxies


class Flush(msgspec.Struct, frozen=True):
    """The result of `Assignments.flush`. The caller has to set the `sequence` of each increment."""

    increments: dict[str, EncodedAssign]  # node id -> changes to send
    holds: tuple[Hold, ...]


class _Share:
    """A summary of the assignments that were sent to one connected node."""

    def __init__(self, topics: Topics) -> None:
        self.topics = topics
        self.marks: dict[str, tuple[str, str]] = {}  # task id -> fingerprint of the task
        self.digest = Digest()
        self.has_routes = False  # whether the node has the route table

    def mark(self, task_id: str, task: Task | None) -> None:
        old = self.marks.pop(task_id, None)
        if old is not None:
            self.digest.remove(old)
        if task is not None:
            self.marks[task_id] = new = task_fingerprint(task)
            self.digest.add(new)


class Assignments:
    """The tasks, secrets and endpoints that each node should have."""

    def __init__(self) -> None:
        self._table = Table()
        self._routes = RouteTable(lambda id: filter(self._serves, self.tasks_of_service(id)))
        self._tasks: dict[str, Task] = {}  # tasks that have a node
        self._of_node: dict[str, dict[str, None]] = {}
        self._of_service: dict[str, dict[str, None]] = {}
        # Node id -> network id -> number of unfinished tasks and other containers on this network.
        self._networks_on: dict[str, Counter[str]] = {}
        # Attachment id -> network attachment of a container that is not a task
        self._containers: dict[str, ContainerAttachment] = {}
        # Node id -> attachment ids of the node's containers that are not tasks
        self._containers_on: dict[str, dict[str, None]] = {}
        self._services: dict[str, Service] = {}
        # Network id or name -> services that use it.
        self._network_users: dict[str, dict[str, None]] = {}
        self._network_names: dict[str, str] = {}  # network id -> name
        self._network_ids: dict[str, str] = {}  # name -> network id
        self._files: dict[str, Secret | Config] = {}
        self._provisions = Provisions(self._driver_secret)
        self._ingress: set[str] = set()  # ids of services that publish ports on all nodes
        self._nodes: dict[str, NodeState] = {}
        self._boots: dict[str, str] = {}  # node id -> id of the last boot
        self._descriptions: dict[str, NodeDescription] = {}  # by node id
        self._fence = VolumeFence(self._is_removed)
        self._held: dict[str, None] = {}
        self._new_holds: dict[str, None] = {}
        self._unsettled: set[str] = set()
        self._dirty: dict[str, dict[str, None]] = {}  # node id -> tasks to send or remove
        self._marked: dict[str, None] = {}  # those that `flush_known_tasks` has not seen yet
        self._unsent: dict[str, None] = {}  # new tasks; `flush` sends them with their networks
        self._moved: dict[str, None] = {}  # nodes whose networks may have changed
        self._shares: dict[str, _Share] = {}  # node id -> summary of the sent assignments
        self._groups: dict[Topics, Group] = {}

    # Changes of the cluster's state

    def load(
        self,
        nodes: Iterable[Node],
        networks: Iterable[Network],
        services: Iterable[Service],
        tasks: Iterable[Task],
        files: Iterable[Secret | Config] = (),
        containers: Iterable[ContainerAttachment] = (),
        certificates: Iterable[Certificate | AcmeAccount] = (),
    ) -> None:
        """Replace the whole state by these objects of the store."""
        new: dict[type[Object], dict[str, Object]] = {
            Node: {node.id: node for node in nodes},
            Network: {network.id: network for network in networks},
            Service: {service.id: service for service in services},
            Task: {task.id: task for task in tasks},
            ContainerAttachment: {item.id: item for item in containers},
        }
        known: dict[type[Object], Iterable[str]] = {
            Node: self._nodes,
            Network: self._network_names,
            Service: self._services,
            Task: self._tasks,
            ContainerAttachment: self._containers,
        }
        for kind, ids in known.items():
            for id in [id for id in ids if id not in new[kind]]:
                self._remove(kind, id)
        self._files = {file.id: file for file in files}
        self._routes.forget_certificates()
        for item in (*self._files.values(), *certificates):
            self._routes.observe(item, removed=False)
        for objects in new.values():
            for object in objects.values():
                self.observe(object, removed=False)

    def apply_table_changes(self) -> None:
        """Apply the recorded changes of the endpoint table, without sending them to nodes.

        Call this only before the first node connects.
        """
        self._table.drain()

    def observe(self, object: Object, *, removed: bool) -> None:
        """Update the state after a change of one object in the store."""
        if removed:
            self._remove(type(object), object.id)
        if not isinstance(object, Task):
            self._routes.observe(object, removed=removed)
        if removed:
            return
        match object:
            case Task():
                self._put_task(object)
            case Service():
                self._put_service(object)
            case Network():
                self._put_network(object)
            case Node():
                self._put_node(object)
            case Secret() | Config():
                self._files[object.id] = object
            case ContainerAttachment():
                self._put_container(object)

    def release(self, task_id: str) -> None:
        """End the delay of a task's stop. The next `flush` tells its node to stop the task."""
        if task_id in self._held:
            task = self._tasks[task_id]
            self._unhold(task_id)
            self._mark_dirty(task)

    def provide(self, want: SecretRequest, value: bytes | str) -> None:
        """Store the value of a secret that a driver returned.

        If `value` is a string, it is the reason why the driver returned no value.
        """
        if self._provisions.give(want, value):
            self._mark_dirty(want.task)

    # Queries

    @property
    def dirty(self) -> bool:
        """Whether `flush` may have something to send."""
        changed = self._table.dirty or self._fence.dirty or self._routes.dirty
        return bool(changed or self._dirty or self._moved or self._new_holds)

    def wants(self) -> list[SecretRequest]:
        """Return the new requests to secret drivers: those that were added since the last call."""
        return self._provisions.wants()

    @property
    def node_count(self) -> int:
        return len(self._nodes)

    @property
    def unsettled(self) -> Collection[str]:
        """Return the ids of the tasks that are starting or stopping on nodes that are not down."""
        return self._unsettled

    def unsettled_beside(self, task_ids: Iterable[str]) -> list[str]:
        """Return the unsettled tasks of the services to which `task_ids` belong."""
        services = {self._tasks[id].service_id for id in task_ids if id in self._tasks}
        return [id for id in self._unsettled if self._tasks[id].service_id in services]

    def node_of(self, task_id: str) -> str:
        """Return the node id of a task, or "" if it has no node."""
        task = self._tasks.get(task_id)
        return "" if task is None else task.node_id

    def task(self, task_id: str) -> Task | None:
        """Return the task if it has a node, otherwise None."""
        return self._tasks.get(task_id)

    def tasks_of_service(self, service_id: str) -> list[Task]:
        """Return the tasks of the service that have a node."""
        return [self._tasks[id] for id in self._of_service.get(service_id, ())]

    def is_unsent(self, task_id: str) -> bool:
        """Whether the task is new, and waits for the next `flush`."""
        return task_id in self._unsent

    def holders(self, node_id: str, task_id: str) -> dict[str, bool]:
        """Return at most HOLDERS_MAX nodes where tasks of the same service use the task's image.

        The result maps a node's id to True if the node has the complete image, and to False if it
        may still be pulling it. `node_id` is the node that needs the image. If the task is not on
        this node, the result is empty.
        """
        asking = self._tasks.get(task_id)
        if asking is None or asking.node_id != node_id:
            return {}
        found: dict[str, bool] = {}
        for id in islice(self._of_service.get(asking.service_id, ()), _LOOKED_AT):
            task = self._tasks[id]
            known = task.node_id in found or len(found) < HOLDERS_MAX
            if (
                known
                and endpoint_entries.shares_image(task, asking)
                and not self._is_down(task.node_id)
            ):
                has = task.status.state >= TaskState.READY
                found[task.node_id] = found.get(task.node_id, False) or has
        return found

    def topics(self, node_id: str) -> Topics:
        """Return the topics (ids of networks, and EVERYWHERE) whose entries the node needs."""
        return frozenset((EVERYWHERE, *self._networks_on.get(node_id, ())))

    def follows(self, node_id: str) -> bool:
        """Whether the node was sent its complete assignments, so that it now gets only changes."""
        return node_id in self._shares

    def digest(self, node_id: str) -> str:
        """Return the digest of the endpoint table that the node should have.

        Return "" if the node is not connected, or has not got its complete assignments yet.
        """
        share = self._shares.get(node_id)
        return "" if share is None else self._groups[share.topics].digest

    # Changes to send

    def connect(self, node_id: str, has: str = "") -> EncodedAssign:
        """Return the complete assignments of a node. From now on, `flush` returns its changes.

        `has` is the digest of the endpoint table that the node already has. If this table is still
        current, the result does not contain it again. Changes since the last flush may be missing,
        because the next flush returns them.
        """
        self.disconnect(node_id)
        self._refresh_fence()
        share = self._join(node_id, self.topics(node_id))
        tasks = [
            shown
            for id in self._of_node.get(node_id, ())
            if id not in self._unsent and (shown := self._shown(self._tasks[id])) is not None
        ]
        for task in tasks:
            share.mark(task.id, task)
        known = has == self._groups[share.topics].digest
        network = EncodedChange() if known else self._table.complete(share.topics)
        routes = self._routes_for(node_id, None)
        return self._assign(share, tasks, [], network, routes, complete=True)

    def disconnect(self, node_id: str) -> None:
        share = self._shares.pop(node_id, None)
        if share is not None:
            self._leave(node_id, share.topics)

    def flush(self) -> Flush:
        """Return the changes since the last call for each connected node that needs them.

        The result also has the tasks whose stop has to wait from now on.
        """
        self._refresh_fence()
        deltas = self._table.drain()
        networks = self._advance(deltas)
        dirty, self._dirty = self._dirty, {}
        self._unsent, self._marked = {}, {}
        increments = {}
        change = self._routes.drain()
        concerned = (*dirty, *(self._routes.nodes if change else ()))
        for node_id in sorted({*networks, *(id for id in concerned if id in self._shares)}):
            share = self._shares[node_id]
            tasks, removed = self._task_changes(node_id, dirty.get(node_id, {}))
            network = networks.get(node_id)
            routes = self._routes_for(node_id, change)
            if tasks or removed or network is not None or routes is not None:
                network = network or EncodedChange()
                increments[node_id] = self._assign(share, tasks, removed, network, routes)
        return Flush(increments, self._take_holds())

    def flush_known_tasks(self) -> dict[str, EncodedAssign]:
        """Like `flush`, but only for changes of tasks that their nodes already have.

        These concern one node each, and need no newer endpoint table.
        """
        self._refresh_fence()
        marked, self._marked = self._marked, {}
        known: dict[str, list[str]] = {}
        for task in filter(None, map(self._tasks.get, marked)):
            share = self._shares.get(task.node_id)
            # Cluster volumes are sent with the batch.
            if share and task.id in share.marks and task.status.state.on_node and not task.volumes:
                known.setdefault(task.node_id, []).append(task.id)
                _discard(self._dirty, task.node_id, task.id)
        return {
            id: self._assign(self._shares[id], *self._task_changes(id, own), EncodedChange(), None)
            for id, own in known.items()
        }

    def _routes_for(self, node_id: str, change: RouteChange | None) -> RouteChange | None:
        """Return what the node lacks of the route table, if it has a proxy."""
        share = self._shares[node_id]
        had, share.has_routes = share.has_routes, node_id in self._routes.nodes
        if not share.has_routes:
            return None
        return change if had else self._routes.complete

    def _refresh_fence(self) -> None:
        for task in self._fence.refresh():
            self._mark_dirty(task)

    def _is_removed(self, service_id: str) -> bool:
        service = self._services.get(service_id)
        return service is not None and service.pending_delete

    def _take_holds(self) -> tuple[Hold, ...]:
        """Return the tasks whose stop has to wait from now on."""
        holds, self._new_holds = self._new_holds, {}
        proxies = cache(self._proxies)
        found = []
        for id in holds:
            task = self._tasks[id]
            networks = frozenset(one.network_id for one in task.networks_attachments)
            topics = self._table.topics(_owner(Task, id))
            found.append(Hold(id, topics, proxies(task.service_id, networks)))
        return tuple(found)

    def _proxies(self, service_id: str, networks: frozenset[str]) -> Proxies:
        """Return who may keep a list of the service's tasks on these networks."""
        containers = {item.network_id for item in self._containers.values()}
        neighbours = {
            id: [self._services[other] for other in self._users_of(id) - {service_id}]
            for id in networks
        }
        is_served = any(map(self._serves, self.tasks_of_service(service_id)))
        service = self._services.get(service_id)
        return possible_proxies(service, neighbours, containers, is_served=is_served)

    def _users_of(self, network_id: str) -> set[str]:
        """Return the ids of the services that use a network."""
        name = self._network_names.get(network_id, "")
        return {*self._network_users.get(network_id, ()), *self._network_users.get(name, ())}

    def _serves(self, task: Task) -> bool:
        """Whether the task can receive requests."""
        boot_id = self._boots.get(task.node_id, "")
        return endpoint_entries.serving(task, boot_id) and not self._is_down(task.node_id)

    def _advance(self, deltas: Deltas) -> dict[str, EncodedChange]:
        """Return the changes of the endpoint table, for each connected node that needs them.

        Nodes whose networks have changed are moved to another group.
        """
        changes: dict[str, EncodedChange] = {}
        moved, self._moved = self._moved, {}
        movers: dict[str, Topics] = {}
        # The nodes of a new service all get the same change, which has the whole network.
        change_of_mover = cache(partial(self._table.moved, deltas))
        for node_id in moved:
            share = self._shares.get(node_id)
            if share is not None and (after := self.topics(node_id)) != share.topics:
                change = change_of_mover(share.topics, after)
                if change is not None:
                    changes[node_id] = change
                movers[node_id] = after
                self._leave(node_id, share.topics)
        concerned = delta_topics(deltas)
        for topics, group in self._groups.items():
            if topics & concerned and (change := change_for(deltas, topics)) is not None:
                group.digest = self._table.digest(topics)
                changes |= dict.fromkeys(group.members, change)
        for node_id, after in movers.items():
            self._follow(self._shares[node_id], node_id, after)
        return changes

    def _task_changes(self, node_id: str, dirty: Iterable[str]) -> tuple[list[Task], list[str]]:
        share = self._shares[node_id]
        tasks, removed = [], []
        for id in dirty:
            task = self._tasks.get(id)
            here = task is not None and task.node_id == node_id
            shown = self._shown(task) if task is not None and here else None
            if shown is not None:
                tasks.append(shown)
            elif id in share.marks:
                removed.append(id)
            share.mark(id, shown)
        return tasks, removed

    def _assign(
        self,
        share: _Share,
        tasks: list[Task],
        removed: list[str],
        network: EncodedChange,
        routes: RouteChange | None,
        *,
        complete: bool = False,
    ) -> EncodedAssign:
        needed = endpoint_entries.files(tasks)
        files = [self._files[id] for id in needed if id in self._files]
        # Secrets of old tasks may have been deleted, if their service now uses other secrets.
        gone = {id: f"{name} was removed" for id, name in needed.items() if id not in self._files}
        stored = (file for file in files if isinstance(file, Secret) and not file.spec.kept_by)
        provided = self._provisions.provide(tasks, self._starts)
        return EncodedAssign(
            sequence=0,
            complete=complete,
            secrets=(*stored, *provided.secrets),
            configs=tuple(file for file in files if isinstance(file, Config)),
            missing_secrets=gone | provided.missing,
            credentials=self._credentials(tasks),
            tasks=provided.tasks,
            removed_tasks=tuple(removed),
            network=network,
            routes=routes,
            digest=self._groups[share.topics].digest,
            tasks_digest=share.digest.text,
        )

    def _driver_secret(self, id: str) -> Secret | None:
        """Return the secret with this id if its value comes from a driver, otherwise None."""
        file = self._files.get(id)
        return file if isinstance(file, Secret) and file.spec.kept_by else None

    def _starts(self, task: Task) -> bool:
        return needs_files(task, self._boots.get(task.node_id, ""))

    def _credentials(self, tasks: Iterable[Task]) -> dict[str, RegistryAuth]:
        """Return task id -> registry credentials, for tasks that still have to pull their image."""
        found = {}
        for task in tasks:
            service = self._services.get(task.service_id)
            if service is not None and service.credentials and endpoint_entries.pulls(task):
                auth = pull_credentials.found(service, task.spec)
                if auth is not None:
                    found[task.id] = auth
        return found

    # Groups of nodes that need the same part of the endpoint table

    def _join(self, node_id: str, topics: Topics) -> _Share:
        share = self._shares[node_id] = _Share(topics)
        self._follow(share, node_id, topics)
        return share

    def _follow(self, share: _Share, node_id: str, topics: Topics) -> None:
        share.topics = topics
        group = self._groups.get(topics)
        if group is None:
            group = self._groups[topics] = Group(self._table.digest(topics))
        group.members[node_id] = None

    def _leave(self, node_id: str, topics: Topics) -> None:
        members = self._groups[topics].members
        del members[node_id]
        if not members:
            del self._groups[topics]

    # Changes of nodes, networks and services in the store

    def _remove(self, kind: type[Object], id: str) -> None:
        if kind is Task:
            self._remove_task(id)
            return
        if kind is ContainerAttachment:
            self._remove_container(id)
            return
        if kind in (Secret, Config):
            self._files.pop(id, None)
            return
        self._table.replace(_owner(kind, id), ())
        if kind is Node:
            self._nodes.pop(id, None)
            self._boots.pop(id, None)
            self._descriptions.pop(id, None)
            self._node_tasks_changed(id)
        elif kind is Network:
            name = self._network_names.pop(id, "")
            if self._network_ids.get(name) == id:
                del self._network_ids[name]
        elif kind is Service and (service := self._services.pop(id, None)) is not None:
            self._note_networks(service, wanted=False)
            self._routes.observe(service, removed=True)
            self._set_ingress(id, False)

    def _put_node(self, node: Node) -> None:
        before = self._is_down(node.id), self._boots.get(node.id)
        self._nodes[node.id] = node.status.state
        self._boots[node.id] = node.boot_id
        self._descriptions[node.id] = node.description
        self._table.replace(_owner(Node, node.id), endpoint_entries.node_entries(node))
        if (self._is_down(node.id), node.boot_id) != before:
            self._node_tasks_changed(node.id)

    def _is_down(self, node_id: str) -> bool:
        return self._nodes.get(node_id, NodeState.DOWN) is NodeState.DOWN

    def _node_tasks_changed(self, node_id: str) -> None:
        for id in self._of_node.get(node_id, ()):
            task = self._tasks[id]
            self._put_entries(task)
            if id in self._held and self._is_down(node_id):
                self.release(id)
            # After a reboot, the node needs the values of driver secrets again.
            if self._provisions.secrets_of(task):
                self._mark_dirty(task)
        for id in self._containers_on.get(node_id, ()):
            self._show_container(self._containers[id])

    def _put_network(self, network: Network) -> None:
        self._network_names[network.id] = network.spec.name
        self._network_ids[network.spec.name] = network.id
        self._table.replace(_owner(Network, network.id), endpoint_entries.network_entries(network))
        for target in (network.id, network.spec.name):
            for service_id in self._network_users.get(target, ()):
                self._put_service_entries(self._services[service_id])

    def _put_service(self, service: Service) -> None:
        old = self._services.get(service.id)
        if old is not None:
            self._note_networks(old, wanted=False)
        self._services[service.id] = service
        self._note_networks(service, wanted=True)
        self._put_service_entries(service)
        has_ports = bool(endpoint_entries.ingress_ports(service)) and not service.pending_delete
        self._set_ingress(service.id, has_ports)
        if service.pending_delete:
            self._fence.service_removed(self.tasks_of_service(service.id))
        if old is not None and old.credentials != service.credentials:
            for task in self.tasks_of_service(service.id):
                if endpoint_entries.pulls(task):
                    self._mark_dirty(task)

    def _put_service_entries(self, service: Service) -> None:
        entries = endpoint_entries.service_entries(service, self._network_id)
        self._table.replace(_owner(Service, service.id), entries)

    def _network_id(self, target: str) -> str:
        return target if target in self._network_names else self._network_ids.get(target, "")

    def _note_networks(self, service: Service, *, wanted: bool) -> None:
        for network in service.spec.task_template.networks or service.spec.networks:
            if wanted:
                self._network_users.setdefault(network.target, {})[service.id] = None
            else:
                self._network_users.get(network.target, {}).pop(service.id, None)

    def _set_ingress(self, service_id: str, wanted: bool) -> None:
        if wanted == (service_id in self._ingress):
            return
        if wanted:
            self._ingress.add(service_id)
        else:
            self._ingress.discard(service_id)
        for id in self._of_service.get(service_id, ()):
            self._put_entries(self._tasks[id])

    # Containers that are not tasks

    def _put_container(self, item: ContainerAttachment) -> None:
        if not item.ready:
            return
        if item.id not in self._containers:
            self._count_networks(item.node_id, [item.network_id], 1)
            self._containers_on.setdefault(item.node_id, {})[item.id] = None
        self._containers[item.id] = item
        self._show_container(item)

    def _remove_container(self, id: str) -> None:
        item = self._containers.pop(id, None)
        if item is not None:
            self._count_networks(item.node_id, [item.network_id], -1)
            _discard(self._containers_on, item.node_id, id)
            self._table.replace(_owner(ContainerAttachment, id), ())

    def _show_container(self, item: ContainerAttachment) -> None:
        rebooted = item.boot_id != self._boots.get(item.node_id, "")
        active = not rebooted and not self._is_down(item.node_id)
        entries = endpoint_entries.container_entries(item, active=active)
        self._table.replace(_owner(ContainerAttachment, item.id), entries)

    # Tasks

    def _put_task(self, task: Task) -> None:
        if not task.node_id or not task.status.state.has_node:
            return
        old = self._tasks.get(task.id)
        before = None if old is None else self._shown(old)
        if old is None:
            self._unsent[task.id] = None
        self._count(old, -1)
        self._count(task, 1)
        self._tasks[task.id] = task
        self._of_node.setdefault(task.node_id, {})[task.id] = None
        self._of_service.setdefault(task.service_id, {})[task.id] = None
        self._put_entries(task)
        self._judge_hold(old, task)
        self._fence.put(task, self._descriptions.get(task.node_id, _NO_DESCRIPTION))
        if not self._starts(task):
            self._provisions.forget(task.id)
        shown = self._shown(task)
        if (before is None and shown is not None) or _essence(before) != _essence(shown):
            self._mark_dirty(task)

    def _remove_task(self, id: str) -> None:
        old = self._tasks.pop(id, None)
        if old is None:
            return
        self._count(old, -1)
        _discard(self._of_node, old.node_id, id)
        _discard(self._of_service, old.service_id, id)
        self._unhold(id)
        self._unsettled.discard(id)
        self._fence.remove(old)
        self._provisions.forget(id)
        self._table.replace(_owner(Task, id), ())
        self._routes.task_changed(old)
        self._mark_dirty(old)

    def _put_entries(self, task: Task) -> None:
        ingress = task.service_id in self._ingress
        entries = endpoint_entries.task_entries(task, ingress=ingress, active=self._serves(task))
        self._table.replace(_owner(Task, task.id), entries)
        self._routes.task_changed(task)
        if endpoint_entries.changes_state(task) and not self._is_down(task.node_id):
            self._unsettled.add(task.id)
        else:
            self._unsettled.discard(task.id)

    def _judge_hold(self, old: Task | None, task: Task) -> None:
        if task.id in self._held:
            if not self._may_hold(task):
                self._unhold(task.id)
        elif self._may_hold(task) and (old is None or not endpoint_entries.stopping(old)):
            self._held[task.id] = self._new_holds[task.id] = None

    def _may_hold(self, task: Task) -> bool:
        """Whether the stop of `task` has to wait until the other nodes send it no more requests."""
        return (
            endpoint_entries.stopping(task)
            and task.status.state is TaskState.RUNNING
            and not self._is_down(task.node_id)
            and self._table.topics(_owner(Task, task.id)) != NO_TOPICS
        )

    def _unhold(self, task_id: str) -> None:
        self._held.pop(task_id, None)
        self._new_holds.pop(task_id, None)

    def _shown(self, task: Task) -> Task | None:
        """Return the task as its node should see it, or None if the node should not have it."""
        if task.status.state is TaskState.ORPHANED:
            return None
        if task.id in self._held:
            return msgspec.structs.replace(task, desired_state=TaskState.RUNNING)
        if reason := self._fence.waits.get(task.id):
            return msgspec.structs.replace(task, desired_state=TaskState.READY, waits_for=reason)
        return task

    def _mark_dirty(self, task: Task) -> None:
        self._dirty.setdefault(task.node_id, {})[task.id] = self._marked[task.id] = None

    def _count(self, task: Task | None, step: int) -> None:
        """Add the networks of `task` to the counts of its node (`step` 1), or remove them (-1)."""
        if task is not None and task.networks_attachments and endpoint_entries.has_endpoints(task):
            networks = (attachment.network_id for attachment in task.networks_attachments)
            self._count_networks(task.node_id, networks, step)
            self._routes.count(task, step)

    def _count_networks(self, node_id: str, networks: Iterable[str], step: int) -> None:
        counts = self._networks_on.setdefault(node_id, Counter())
        for network_id in networks:
            counts[network_id] += step
            if not counts[network_id]:
                del counts[network_id]
        if not counts:
            del self._networks_on[node_id]
        self._moved[node_id] = None


def _owner(kind: type[Object], id: str) -> str:
    return f"{kind.__name__} {id}"


def _discard(index: dict[str, dict[str, None]], at: str, id: str) -> None:
    members = index.get(at, {})
    members.pop(id, None)
    if not members:
        index.pop(at, None)


def _essence(task: Task | None) -> Task | None:
    """Return `task` without the fields that its node does not need, such as the status."""
    if task is None:
        return None
    return msgspec.structs.replace(task, status=_NO_STATUS, version=Version(), updated_at=ZERO_TIME)
