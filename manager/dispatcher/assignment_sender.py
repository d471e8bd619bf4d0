"""Sends assignments to the agents, and checks what the agents confirm."""

import asyncio
import logging
from collections.abc import Callable, Mapping

import msgspec

from common.model.base import Object
from common.model.secret import Secret
from common.model.task import Task
from common.model.volume import ClusterVolume
from common.protocol.dispatcher import (
    Applied,
    EncodedAssign,
    Heartbeat,
    Refused,
)
from common.protocol.timeouts import RESYNC_S
from common.waiting import wait_for_event
from manager.dispatcher.agent_connection import AgentConnection
from manager.dispatcher.assignments.assignments import Assignments
from manager.dispatcher.assignments.batch_pacing import BatchPacer
from manager.dispatcher.assignments.driver_secrets import SecretRequest
from manager.dispatcher.assignments.proxy_detection import validate_listed_services
from manager.dispatcher.assignments.secret_fetcher import FetchSecret, SecretFetcher
from manager.dispatcher.assignments.volume_assignments import VolumeAssignments
from manager.dispatcher.delayed_stops import DelayedStops
from manager.dispatcher.node_registry import NodeRegistry, event_loop_time
from manager.store.store import View

log = logging.getLogger("manager.dispatcher.dispatcher")  # one `part` in the log for all of it

COALESCE_S = 0.002  # seconds to wait for further commits, so that their changes are sent together
SETS_MAX = 64  # maximum number of agents that get their complete assignments at the same time


class AssignmentSender:
    """Decides when assignments are sent. `Assignments` decides what they contain."""

    def __init__(
        self,
        assignments: Assignments,
        volumes: VolumeAssignments,
        nodes: NodeRegistry,
        stops: DelayedStops,
        *,
        ask_driver: FetchSecret,
        on_sent: Callable[[Task], None],
    ) -> None:
        """`on_sent` is called for each changed task, when the change is on its way to the node."""
        self._assignments = assignments
        self._volumes = volumes
        self._nodes = nodes
        self._stops = stops
        self._on_sent = on_sent
        self.providers = SecretFetcher(ask_driver, self._provide)
        self._pace = BatchPacer()
        self._dirty = asyncio.Event()  # set when there may be something to send
        self._changed_tasks: dict[str, Task] = {}  # since the last flush
        # Connections that wait to send complete assignments.
        self.turns: asyncio.Queue[AgentConnection] = asyncio.Queue()
        # How often a node's endpoint table or tasks differed from what was sent to it
        self.mismatches = 0

    def forget_removed(self, view: View) -> None:
        self._assignments.forget_removed(view)
        self._volumes.forget_removed(view)

    def observe(self, object: Object, *, removed: bool) -> None:
        """Take a change in the store. Call `wake` after the last one."""
        self._assignments.observe(object, removed=removed)
        match object:
            # A global task names its node before it is assigned, but the node does not know it yet.
            case Task() if object.id in self._assignments.index.tasks:
                self._changed_tasks[object.id] = object
            case ClusterVolume():
                self._volumes.observe(object, removed=removed)
            case Secret():
                self._volumes.on_secret_changed(object.spec.name)

    def prepare_first_flush(self) -> None:
        """Do a part of the first flush's work. Call this only before the first node connects."""
        self._assignments.feed.pop_changes()
        self._changed_tasks.clear()

    def forget_node(self, node_id: str) -> None:
        """Send nothing more to a node that was removed, and do not wait for it."""
        self._assignments.unsubscribe_node(node_id)
        self._stops.forget_node(node_id)

    @property
    def _has_changes(self) -> bool:
        return self._assignments.is_dirty or self._volumes.is_dirty or bool(self._changed_tasks)

    def wake(self) -> None:
        if self._has_changes:
            self._dirty.set()

    def skip_delay(self) -> None:
        """Send the next batch without a pause."""
        self._pace.skip_delay()
        self._dirty.set()

    async def run(self) -> None:
        """Send changes in batches. Between two batches, send the starts and stops of tasks."""
        while True:
            pause_s = max(self._pace.due_at - event_loop_time(), COALESCE_S)
            if await wait_for_event(self._dirty, pause_s if self._has_changes else None):
                await asyncio.sleep(COALESCE_S)
            self._dirty.clear()
            if event_loop_time() < self._pace.due_at:
                self._send(self._assignments.flush_task_updates())
            else:
                self.flush()

    def _send(self, increments: Mapping[str, EncodedAssign]) -> None:
        for node_id, increment in increments.items():
            if connection := self._nodes.connection(node_id):
                connection.queue_assignment(self._numbered(node_id, increment))
        self._request_secrets()

    async def schedule_full_syncs(self) -> None:
        """Let connections send complete assignments, to at most SETS_MAX agents at the same time.

        The complete assignments of one agent take 1 MB in a cluster with 10,000 nodes. Without
        this limit, thousands of agents that connect at once would delay timers and heartbeats.
        """
        places = asyncio.Semaphore(SETS_MAX)
        while True:
            connection = await self.turns.get()
            await places.acquire()
            connection.allow_full_sync().add_done_callback(lambda _: places.release())
            await asyncio.sleep(0)

    def flush(self) -> None:
        """Send the latest changes to the agents, and start the delay of stops that have to wait."""
        flush = self._assignments.flush()
        self._send(flush.increments)
        for node_id in self._volumes.pop_changed_nodes():
            if connection := self._nodes.connection(node_id):
                connection.queue_message(self._volumes.for_node(node_id))
        # Only now, so that agents know a task before they are asked for its logs
        changed, self._changed_tasks = self._changed_tasks, {}
        for task in changed.values():
            self._on_sent(task)
        self._stops.start_delays(flush.holds)
        self._pace.on_sent(flush.increments, event_loop_time())

    def _numbered(self, node_id: str, assign: EncodedAssign) -> EncodedAssign:
        node = self._nodes.records[node_id]
        node.sent += 1
        return msgspec.structs.replace(assign, sequence=node.sent)

    def full_assignments(self, node_id: str, digest: str) -> EncodedAssign:
        complete = self._numbered(node_id, self._assignments.subscribe_node(node_id, digest))
        self._request_secrets()
        return complete

    def _request_secrets(self) -> None:
        for want in self._assignments.pop_secret_requests():
            self.providers.request(want)

    def _provide(self, want: SecretRequest, value: bytes | str) -> None:
        self._assignments.set_secret_value(want, value)
        self._dirty.set()

    def on_heartbeat(self, connection: AgentConnection, beat: Heartbeat) -> None:
        connection.answer_heartbeat()
        node_id = connection.node_id
        if beat.sequence:  # 0: it cannot apply its assignments, so waiting longer would not help
            self._stops.on_heartbeat(node_id)
        if not beat.proxy_lags:
            self._stops.on_proxy_caught_up(node_id)
        if beat.digest and beat.sequence == self._nodes.records[node_id].sent:
            expected = self._assignments.feed.digest(node_id)
            if expected and beat.digest != expected:
                log.warning(
                    "the network table of node %s differs from the one that it was sent; "
                    "sending it again",
                    node_id,
                )
                self.mismatches += 1
                self.resync(connection)

    def on_applied(self, node_id: str, applied: Applied) -> None:
        node = self._nodes.records[node_id]
        if node.applied < applied.sequence <= node.sent:
            node.applied, node.listed = applied.sequence, validate_listed_services(applied.listed)
            if node.applied == node.sent and self._pace.on_applied(node_id, event_loop_time()):
                self.wake()
            self._stops.on_applied(node_id, applied)

    def resync(self, connection: AgentConnection) -> None:
        node = self._nodes.records[connection.node_id]
        if event_loop_time() - node.resynced_at < RESYNC_S:
            connection.end(Refused(reason="the node needs its complete assignments too often"))
        node.resynced_at = event_loop_time()
        connection.resync()
