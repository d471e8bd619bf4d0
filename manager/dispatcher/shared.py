"""The state that the dispatcher's sender, inbox, deadlines and store follower work on."""

import asyncio
import datetime as dt
import random
from collections.abc import Callable

from common.clock import Clock
from common.ids import Ids
from common.model.task import SECOND
from manager.dispatcher.admission import Admission
from manager.dispatcher.assignments.assignments import Assignments
from manager.dispatcher.assignments.leaving_nodes import LeavingNodes
from manager.dispatcher.assignments.send_pause import Pace
from manager.dispatcher.assignments.stop_barrier import StopBarrier
from manager.dispatcher.assignments.volume_assignments import VolumeAssignments
from manager.dispatcher.connections import Connections
from manager.dispatcher.liveness.liveness import Liveness
from manager.dispatcher.liveness.silent_nodes import SilentNodes, TakesConnections
from manager.dispatcher.requests.attachments import AttachmentIntake
from manager.dispatcher.requests.exec_relay import ExecRelay
from manager.dispatcher.requests.log_broker import LogRelay
from manager.dispatcher.requests.path_checks import PathChecks
from manager.dispatcher.requests.table import Requests
from manager.dispatcher.requests.task_usage import TaskUsageCache
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.dispatcher.status_updates import StatusIntake
from manager.dispatcher.twins import Twins
from manager.dispatcher.volume_reports import VolumeReports
from manager.store.store import Store

MEASURED = dt.timedelta(seconds=5)  # shortest period over which CPU use is measured for autoscaling


class Shared:
    """What one leader knows about its agents. `Dispatcher` explains the arguments."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        rng: random.Random,
        *,
        stop_deadline_s: float,
        silent_elsewhere: Callable[[str], bool],
        takes_connections: TakesConnections,
    ) -> None:
        ids = Ids(rng)
        self.store = store
        self.clock = clock
        self.serving = asyncio.Event()  # set when the cluster's state is loaded
        self.dirty = asyncio.Event()  # set when there are changes to send
        self.pace = Pace()
        self.timers = asyncio.Event()  # set when the next deadline may have changed
        self.down_since: dict[str, float] = {}
        self.assignments = Assignments()
        self.barrier = StopBarrier(stop_deadline_s)
        self.leaving = LeavingNodes()  # `barrier` treats them like tasks that are being stopped
        self.liveness = Liveness(1.0, silent_elsewhere)
        self.silent = SilentNodes(store, self.liveness, takes_connections)
        self.connections = agents = Connections(store=store, clock=clock, liveness=self.liveness)
        self.twins = Twins(
            agents.by_node, self.liveness, lambda id, at: agents.update_session(id, twin=at)
        )
        self.requests = Requests(agents.queue)
        self.local_volumes = VolumeRequests(ids, self.requests)
        self.volume_reports = VolumeReports(store, self.local_volumes)
        self.admission = Admission(
            store=store,
            ids=ids,
            heard=self._on_registered,
            managers=lambda: agents.managers,
            now=clock.now,
            twin_refusal=self.twins.refusal,
            volume_reports=self.volume_reports,
        )
        self.intake = StatusIntake(
            store, self.assignments.node_of, agents.on_stored, self.assignments.unsettled_beside
        )
        self.attaching = AttachmentIntake(store, agents.queue)
        self.volumes = VolumeAssignments(store)
        self.relay = LogRelay(ids, self.requests, lambda: int(clock.now().timestamp() * SECOND))
        self.execs = ExecRelay(ids, self.requests)
        # CPU and memory use of tasks: for autoscaling, and to show to users
        self.usage = TaskUsageCache(agents.queue, clock.now, MEASURED)
        self.shown_usage = TaskUsageCache(agents.queue, clock.now)
        self.paths = PathChecks(store, clock, rng)

    def send_at_once(self) -> None:
        """Send the latest changes without waiting for the next batch."""
        self.pace.hurry()
        self.dirty.set()

    def heard(self, node_id: str) -> None:
        """Record a sign of life of a node."""
        self.liveness.heard(node_id, self.silent.listening_s())

    def _on_registered(self, node_id: str) -> None:
        self.heard(node_id)
        self.down_since.pop(node_id, None)
        self.timers.set()
