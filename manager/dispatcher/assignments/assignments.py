"""Tracks the tasks, secrets and endpoints of each node, and calculates the changes to send to it.

This module does no I/O and reads no clock. Events of the store come in through `observe`. `flush`
returns the changes for each connected node, and the tasks whose stop has to wait
(`stop_barrier.py`).

`EndpointTracker` keeps the endpoint table, and its `EndpointSubscriptions` knows what each node has
of it.
"""

from collections.abc import Callable, Iterable
from functools import cache

import msgspec

from common.model.access_control import Access
from common.model.base import ZERO_TIME, Object, Version
from common.model.image import RegistryAuth
from common.model.network import Network
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node, NodeDescription
from common.model.proxy_network import NETWORK_ID
from common.model.secret import Config, Secret
from common.model.service import Service
from common.model.stack import Stack
from common.model.task import Task, TaskState, TaskStatus
from common.protocol.dispatcher import EncodedAssign, task_fingerprint
from common.protocol.endpoint_table import EncodedChange, UnorderedDigest
from common.protocol.route_table import RouteChange
from manager.dispatcher.assignments import endpoint_entries
from manager.dispatcher.assignments.driver_secrets import (
    DriverSecretCache,
    SecretRequest,
    needs_secrets,
)
from manager.dispatcher.assignments.endpoint_entries import NO_TOPICS, Topics
from manager.dispatcher.assignments.endpoint_tracker import EndpointTracker
from manager.dispatcher.assignments.previews import Previews
from manager.dispatcher.assignments.proxy_detection import PossibleProxies
from manager.dispatcher.assignments.route_source import RouteSource, TasksOfService
from manager.dispatcher.assignments.task_index import TaskIndex, discard_from_index
from manager.dispatcher.assignments.volume_fence import VolumeFence
from manager.queries import pull_credentials
from manager.store.store import View

_NO_STATUS = TaskStatus(state=TaskState.NEW)
_PROXY_NODES: Topics = frozenset((NETWORK_ID,))

# Its arguments return the tasks of a service that can take requests, and those that will.
MakeRouteSource = Callable[[TasksOfService, TasksOfService], RouteSource[RouteChange]]


class DelayedStop(msgspec.Struct, frozen=True):
    """A task whose stop is delayed, because other nodes may still send it requests.

    `topics` are ids of networks, or EVERYWHERE. Only nodes that follow one of them know the task's
    addresses.
    """

    task_id: str
    topics: Topics
    proxies: PossibleProxies
    linger_s: float = 0  # see `RouteSource.start_lingering`


class FlushResult(msgspec.Struct, frozen=True):
    """The result of `Assignments.flush`. The caller has to set the `sequence` of each increment."""

    increments: dict[str, EncodedAssign]  # node id -> changes to send
    holds: tuple[DelayedStop, ...]


class _SentAssignments:
    """A summary of the assignments that were sent to one connected node."""

    def __init__(self) -> None:
        self.marks: dict[str, tuple[str, str]] = {}  # task id -> fingerprint of the task
        self.digest = UnorderedDigest()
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

    def __init__(self, make_routes: MakeRouteSource) -> None:
        self.index = TaskIndex()
        self._routes = make_routes(self.index.serving_tasks, self.index.starting_tasks)
        self.route_kinds = self._routes.kinds
        self._endpoints = EndpointTracker(self.index, self._routes)
        self.feed = self._endpoints.feed
        self._files: dict[str, Secret | Config] = {}
        self._provisions = DriverSecretCache(self._driver_secret)
        self._fence = VolumeFence(self._is_removed)
        self._previews = Previews()
        self._held: dict[str, None] = {}
        self._new_holds: dict[str, None] = {}
        # Held tasks that some node may still give new requests, with the ids of their services
        self.in_rotation: dict[str, str] = {}
        self._lingered: dict[str, None] = {}  # held tasks whose second delay has yet to begin
        self._dirty: dict[str, dict[str, None]] = {}  # node id -> tasks to send or remove
        self._marked: dict[str, None] = {}  # those that `flush_task_updates` has not seen yet
        self._unsent: dict[str, None] = {}  # new tasks; `flush` sends them with their networks
        self._sent: dict[str, _SentAssignments] = {}  # node id -> summary of the sent assignments

    # Changes of the cluster's state

    def forget_removed(self, view: View) -> None:
        """Forget the objects that `view` does not have, before all others are observed again."""
        index, known = self.index, self._endpoints.unindexed_objects()
        for by_id in (index.nodes, index.services, index.tasks, self._files, self._previews.stacks):
            known += by_id.values()
        known += self._previews.roles.values()
        for object in known:
            if view.get(type(object), object.id) is None:
                self.observe(object, removed=True)
        self._routes.forget_certificates()

    def observe(self, object: Object, *, removed: bool) -> None:
        """Update the state after a change of one object in the store."""
        if not isinstance(object, Task):
            self._routes.observe(object, removed=removed)
        match object:
            case _ if removed:
                self._remove(object)
            case Task():
                self._put_task(object)
            case Service():
                self._put_service(object)
            case Node():
                self._put_node(object)
            case Secret() | Config():
                self._files[object.id] = object
            case Network():
                self._endpoints.put_network(object)
            case Stack():
                self._put_stack(object)
            case Access():
                self._previews.put_role(object)
            case ContainerAttachment() if object.is_ready:
                self._endpoints.put_container(object)

    def release_delayed_stop(self, task_id: str) -> None:
        """End the delay of a task's stop. The next `flush` tells its node to stop the task.

        A task that has lingered waits once more, until the proxies send it no requests for files.
        """
        if self._routes.end_lingering(task_id):
            self._lingered[task_id] = None
        else:
            self._stop_now(task_id)

    def _stop_now(self, task_id: str) -> None:
        if task_id in self._held:
            task = self.index.tasks[task_id]
            self._unhold(task_id)
            self._mark_dirty(task)

    def set_secret_value(self, want: SecretRequest, value: bytes | str) -> None:
        """Store the value of a secret that a driver returned.

        If `value` is a string, it is the reason why the driver returned no value.
        """
        if self._provisions.set_value(want, value):
            self._mark_dirty(want.task)

    # Queries

    @property
    def is_dirty(self) -> bool:
        """Whether `flush` may have something to send."""
        changed = self.feed.is_dirty or self._fence.is_dirty or self._routes.is_dirty
        holds = self._new_holds or self._lingered
        return bool(changed or self._dirty or holds or self.index.to_review)

    def pop_secret_requests(self) -> list[SecretRequest]:
        """Return the new requests to secret drivers: those that were added since the last call."""
        return self._provisions.pop_requests()

    def is_task_unsent(self, task_id: str) -> bool:
        """Whether the task is new, and waits for the next `flush`."""
        return task_id in self._unsent

    def is_subscribed(self, node_id: str) -> bool:
        """Whether the node was sent its complete assignments, so that it now gets only changes."""
        return node_id in self._sent

    # Changes to send

    def subscribe_node(self, node_id: str, has: str = "") -> EncodedAssign:
        """Return the complete assignments of a node. From now on, `flush` returns its changes.

        `has` is the digest of the endpoint table that the node already has. If this table is still
        current, the result does not contain it again. Changes since the last flush may be missing,
        because the next flush returns them.
        """
        self.unsubscribe_node(node_id)
        self._refresh_fence()
        sent = self._sent[node_id] = _SentAssignments()
        tasks = [
            shown
            for task in self.index.tasks_on_node(node_id)
            if task.id not in self._unsent and (shown := self._task_for_agent(task)) is not None
        ]
        for task in tasks:
            sent.mark(task.id, task)
        network = self.feed.subscribe_node(node_id, has)
        routes = self._routes_for(node_id, None)
        return self._assign(node_id, tasks, [], network, routes, complete=True)

    def unsubscribe_node(self, node_id: str) -> None:
        self._sent.pop(node_id, None)
        self.feed.unsubscribe_node(node_id)

    def flush(self) -> FlushResult:
        """Return the changes since the last call for each connected node that needs them.

        The result also has the tasks whose stop has to wait from now on.
        """
        self._refresh_fence()
        self._endpoints.refresh_silent_tasks()
        networks = self.feed.pop_changes()
        dirty, self._dirty = self._dirty, {}
        self._unsent, self._marked = {}, {}
        increments = {}
        holds = self._take_holds()
        change = self._routes.pop_change()
        concerned = (*dirty, *(self._endpoints.proxy_nodes if change else ()))
        for node_id in sorted({*networks, *(id for id in concerned if id in self._sent)}):
            tasks, removed = self._task_changes(node_id, dirty.get(node_id, {}))
            network = networks.get(node_id)
            routes = self._routes_for(node_id, change)
            if tasks or removed or network is not None or routes is not None:
                network = network or EncodedChange()
                increments[node_id] = self._assign(node_id, tasks, removed, network, routes)
        return FlushResult(increments, holds)

    def flush_task_updates(self) -> dict[str, EncodedAssign]:
        """Like `flush`, but only for changes of tasks that their nodes already have.

        These concern one node each, and need no newer endpoint table.
        """
        self._refresh_fence()
        marked, self._marked = self._marked, {}
        known: dict[str, list[str]] = {}
        for task in filter(None, map(self.index.tasks.get, marked)):
            sent = self._sent.get(task.node_id)
            # Cluster volumes are sent with the batch.
            if sent and task.id in sent.marks and task.status.state.on_node and not task.volumes:
                known.setdefault(task.node_id, []).append(task.id)
                discard_from_index(self._dirty, task.node_id, task.id)
        return {
            id: self._assign(id, *self._task_changes(id, own), EncodedChange(), None)
            for id, own in known.items()
        }

    def _routes_for(self, node_id: str, change: RouteChange | None) -> RouteChange | None:
        """Return what the node lacks of the route table, if it has a proxy."""
        sent = self._sent[node_id]
        had, sent.has_routes = sent.has_routes, node_id in self._endpoints.proxy_nodes
        if not sent.has_routes:
            return None
        return change if had else self._routes.snapshot

    def _refresh_fence(self) -> None:
        for task in self._fence.update_blocked_tasks():
            self._mark_dirty(task)

    def _is_removed(self, service_id: str) -> bool:
        service = self.index.services.get(service_id)
        return service is not None and service.pending_delete

    def _take_holds(self) -> tuple[DelayedStop, ...]:
        """Return the tasks whose stop has to wait from now on."""
        holds, self._new_holds = self._new_holds, {}
        proxies = cache(self._endpoints.proxies_for_service)
        lingering = self._routes.start_lingering(self.index.tasks[id] for id in holds)
        found = [DelayedStop(id, _PROXY_NODES, PossibleProxies()) for id in self._lingered]
        self._lingered = {}
        for id in holds:
            task = self.index.tasks[id]
            networks = frozenset(one.network_id for one in task.networks_attachments)
            topics = self._endpoints.task_topics(task)
            others = proxies(task.service_id, networks)
            found.append(DelayedStop(id, topics, others, lingering.get(id, 0)))
        return tuple(found)

    def _task_changes(self, node_id: str, dirty: Iterable[str]) -> tuple[list[Task], list[str]]:
        sent = self._sent[node_id]
        tasks, removed = [], []
        for id in dirty:
            task = self.index.tasks.get(id)
            here = task is not None and task.node_id == node_id
            shown = self._task_for_agent(task) if task is not None and here else None
            if shown is not None:
                tasks.append(shown)
            elif id in sent.marks:
                removed.append(id)
            sent.mark(id, shown)
        return tasks, removed

    def _assign(
        self,
        node_id: str,
        tasks: list[Task],
        removed: list[str],
        network: EncodedChange,
        routes: RouteChange | None,
        *,
        complete: bool = False,
    ) -> EncodedAssign:
        needed = endpoint_entries.secrets_and_configs(tasks)
        files = [self._files[id] for id in needed if id in self._files]
        # Secrets of old tasks may have been deleted, if their service now uses other secrets.
        gone = {id: f"{name} was removed" for id, name in needed.items() if id not in self._files}
        stored = (file for file in files if isinstance(file, Secret) and not file.spec.driver_name)
        ranked = [self._previews.rank(task) for task in tasks]
        provided = self._provisions.attach_secrets(ranked, self._starts)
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
            digest=self.feed.digest(node_id),
            tasks_digest=self._sent[node_id].digest.hex,
        )

    def _driver_secret(self, id: str) -> Secret | None:
        """Return the secret with this id if its value comes from a driver, otherwise None."""
        file = self._files.get(id)
        return file if isinstance(file, Secret) and file.spec.driver_name else None

    def _starts(self, task: Task) -> bool:
        return needs_secrets(task, self.index.node_boot_id(task.node_id))

    def _credentials(self, tasks: Iterable[Task]) -> dict[str, RegistryAuth]:
        """Return task id -> registry credentials, for tasks that still have to pull their image."""
        found = {}
        for task in tasks:
            service = self.index.services.get(task.service_id)
            if (
                service is not None
                and service.credentials
                and endpoint_entries.may_need_image_pull(task)
            ):
                auth = pull_credentials.find(service, task.spec)
                if auth is not None:
                    found[task.id] = auth
        return found

    # Changes of objects in the store

    def _remove(self, object: Object) -> None:
        match object:
            case Task() if task := self.index.tasks.get(object.id):
                self.index.remove(task)
                self._endpoints.remove(task)
                self._unhold(task.id)
                self._fence.remove_task(task)
                self._provisions.forget_task(task.id)
                self._mark_dirty(task)
            case Service() if service := self.index.services.pop(object.id, None):
                self._endpoints.remove(service)
            case Node():
                self.index.nodes.pop(object.id, None)
                self._endpoints.remove(object)
                self._refresh_node(object.id)
            case Secret() | Config():
                self._files.pop(object.id, None)
            case Stack():
                self._previews.remove(object)
            case Access():
                self._previews.roles.pop(object.id, None)
            case Network() | ContainerAttachment():
                self._endpoints.remove(object)

    def _put_node(self, node: Node) -> None:
        before = self.index.is_node_down(node.id), self.index.node_boot_id(node.id)
        is_reached_now = self.index.is_node_unreached(node.id) and not node.is_unreached
        self.index.nodes[node.id] = node
        self._endpoints.put_node(node)
        if self.index.is_node_down(node.id) or before != (False, node.boot_id) or is_reached_now:
            self._refresh_node(node.id)

    def _refresh_node(self, node_id: str) -> None:
        for task in self.index.tasks_on_node(node_id):
            self.index.put(task)
            if self.index.is_node_down(node_id):
                self._stop_now(task.id)
            # After a reboot, the node needs the values of driver secrets again.
            if self._provisions.task_secrets(task):
                self._mark_dirty(task)
        self._endpoints.refresh_node(node_id)

    def _put_stack(self, stack: Stack) -> None:
        name = stack.spec.name
        was_preview = name in self._previews.stacks
        self._previews.put(stack)
        if was_preview != (name in self._previews.stacks):
            for task in self.index.tasks.values():
                if task.stack == name and task.id not in self._unsent:
                    self._mark_dirty(task)

    def _put_service(self, service: Service) -> None:
        old = self.index.services.get(service.id)
        self.index.services[service.id] = service
        self._endpoints.put_service(old, service)
        if service.pending_delete:
            self._fence.on_service_removed(self.index.tasks_of_service(service.id))
        if old is not None and old.credentials != service.credentials:
            for task in filter(
                endpoint_entries.may_need_image_pull, self.index.tasks_of_service(service.id)
            ):
                self._mark_dirty(task)

    def _put_task(self, task: Task) -> None:
        if not task.node_id or not task.status.state.has_node:
            return
        old = self.index.tasks.get(task.id)
        before = None if old is None else self._task_for_agent(old)
        if old is None:
            self._unsent[task.id] = None
        self.index.put(task)
        self._endpoints.put_task(old, task)
        self._judge_hold(old, task)
        node = self.index.nodes.get(task.node_id)
        self._fence.put_task(task, node.description if node else NodeDescription())
        if not self._starts(task):
            self._provisions.forget_task(task.id)
        shown = self._task_for_agent(task)
        if _essence(before) != _essence(shown):
            self._mark_dirty(task)

    def _judge_hold(self, old: Task | None, task: Task) -> None:
        if task.id in self._held:
            if not self._may_hold(task):
                self._unhold(task.id)
        elif self._may_hold(task) and (old is None or not endpoint_entries.is_stopping(old)):
            self._held[task.id] = self._new_holds[task.id] = None
            self.in_rotation[task.id] = task.service_id

    def _may_hold(self, task: Task) -> bool:
        """Whether the stop of `task` has to wait until the other nodes send it no more requests."""
        return (
            endpoint_entries.is_stopping(task)
            and task.status.state is TaskState.RUNNING
            and not self.index.is_node_down(task.node_id)
            and self._endpoints.task_topics(task) != NO_TOPICS
        )

    def _unhold(self, task_id: str) -> None:
        self._held.pop(task_id, None)
        self._new_holds.pop(task_id, None)
        self.in_rotation.pop(task_id, None)
        self._lingered.pop(task_id, None)
        self._routes.end_lingering(task_id)

    def _task_for_agent(self, task: Task) -> Task | None:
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


def _essence(task: Task | None) -> Task | None:
    """Return `task` without the fields that its node does not need, such as the status."""
    if task is None:
        return None
    return msgspec.structs.replace(task, status=_NO_STATUS, version=Version(), updated_at=ZERO_TIME)
