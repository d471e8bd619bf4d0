"""Runs the tasks that the managers assign to this node, also while no manager can be reached.

manager ──Assign──► Agent ──► Networks.apply, then NodeTasks ──► one TaskManager for each task
    ◄─StatusReport── StatusReporter ◄── task managers
                     TaskDatabase ◄── task managers: the state for a restart of the daemon
"""

import asyncio
import contextlib
import errno
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Iterable
from pathlib import Path
from typing import Protocol, TypeVar

import msgspec

from common.asyncio_tasks import run_as_task
from common.clock import Clock
from common.errors import NodeRemoved, ShoalError, Unavailable, describe_error
from common.model.node import NodeDescription
from common.protocol.dispatcher import (
    Assign,
    FromAgent,
    Hello,
    LogChunk,
    LogEnd,
    LogRequest,
    Redirect,
    Refused,
    SessionUpdate,
    ToAgent,
    WarningsChanged,
    Welcome,
)
from common.protocol.endpoint_table import NetworkChange
from common.protocol.exec import ExecRequest, FromAgentExec
from common.protocol.local_volumes import VolumeReply, VolumeRequest, VolumesChanged
from common.protocol.network_attachments import AttachFailed, FromAgentAttach
from common.protocol.node_resources import ResourceReport
from common.protocol.overlay_probes import PathCheck, PathReport
from common.protocol.shortages import ShortageReport
from common.protocol.task_usage import UsageReport
from common.protocol.timeouts import CONNECT_S, WORK_S, retry_backoff
from common.waiting import wait_for_event
from common.wire.message_stream import Stream, StreamClosed
from worker.agent.exec_runner import ExecRunner
from worker.agent.executor import Executor
from worker.agent.image_peers import ImagePeerLookup
from worker.agent.log_publisher import LogSender
from worker.agent.manager_picker import ManagerPicker
from worker.agent.node_tasks import NodeTasks
from worker.agent.polling import POLL_MAX_S
from worker.agent.route_gate import RouteGate
from worker.agent.session import (
    Handler,
    IncompatibleLeader,
    ManagerUnresponsive,
    Session,
    SessionEnded,
)
from worker.agent.task_api_sockets import TaskApiSockets
from worker.agent.task_manager import Evictions
from worker.agent.task_secrets import TaskSecrets
from worker.images.spare_images import SpareImageKeeper
from worker.network.controller.standalone_attachments import StandaloneAttachments
from worker.pressure.resource_reporter import ResourceReporter
from worker.pressure.shortage_log import ShortageLog
from worker.prune_protection import resources_used_by_tasks
from worker.volumes.cluster_volumes import ClusterVolumes
from worker.volumes.request_handler import VolumeRequestHandler

log = logging.getLogger(__name__)

M = TypeVar("M", bound=ToAgent)

# After this many timeouts without a connection, each further attempt gets twice as much time as the
# one before, up to `WORK_S`, because this machine may be slow.
TIMEOUTS_MAX = 4
DESCRIBE_S = 5.0  # at most twice this time passes between two checks of the node's description
# A changed node description needs a new session. This waits while clients use the present session,
# for a shell in a container for example, but at most this many seconds. Backups, restores and moves
# end by themselves, so they may take longer.
HOLD_S = 3600.0
REDIRECTS_MAX = 3  # follow at most this many redirects from manager to manager without a wait
# While no packet gets through, attempts cost the managers nothing. They begin at least this often,
# so that the node is back as soon as its network is.
CUT_OFF_S = 0.5


class Networks(Protocol):
    """The methods of the node's networks that the agent uses."""

    @property
    def attachments(self) -> StandaloneAttachments: ...

    async def open_tunnel(self) -> None: ...

    async def join(
        self,
        node_id: str,
        node_index: int,
        node_pool: str,
        address: str,
        data_path_port: int,
        *,
        behind_nat: bool = False,
    ) -> None: ...

    async def apply(self, change: NetworkChange) -> None: ...

    def digest(self) -> str: ...

    def dns_listed_services(self) -> tuple[str, ...] | None: ...

    async def moved(self, timeout_s: float) -> None: ...


class Proxy(Protocol):
    """The methods of the node's proxy that the agent uses."""

    lags: bool  # the value for `Applied.proxy_lags`

    async def run(self) -> None: ...

    async def apply_assignment(self, assign: Assign) -> None: ...


class NodeAndManagerAddresses(Protocol):
    """Where this node and its managers are. Other nodes connect to `address` (HOST:PORT).

    `data_address` is for overlay traffic. With `behind_nat`, it belongs to a router.
    """

    @property
    def address(self) -> str: ...
    @property
    def data_address(self) -> str: ...
    @property
    def behind_nat(self) -> bool: ...
    @property
    def manager_addresses(self) -> list[str]: ...


class Membership(Protocol):
    """The agent's link to its cluster (`node/membership/cluster_membership.py`)."""

    @property
    def state(self) -> NodeAndManagerAddresses: ...
    async def connect(self, address: str) -> Stream: ...
    def on_role(self, update: SessionUpdate | Welcome) -> None: ...
    def on_duplicate_node(self, reason: str) -> None: ...

    def set_release_mismatch(self, reason: str) -> None: ...


class AgentEnvironment(msgspec.Struct, frozen=True, kw_only=True):
    """The machine on which the agent runs. For `task_db` and `boot_id`, see `NodeTasks`."""

    describe: Callable[[], Awaitable[NodeDescription]]
    task_db: Path
    boot_id: str
    clock: Clock
    rng: random.Random
    evictions: Evictions | None = None


class AgentComponents(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of the node that the agent runs, or to which it passes the leader's messages."""

    networks: Networks
    paths: Callable[[PathCheck], Awaitable[PathReport]] | None  # checks the overlay's data path
    files: TaskSecrets
    volumes: ClusterVolumes
    local_volumes: VolumeRequestHandler
    holders: ImagePeerLookup  # finds nodes from which this one can get image layers
    spares: SpareImageKeeper
    proxy: Proxy
    sockets: TaskApiSockets
    resources: ResourceReporter | None = None
    shortages: ShortageLog | None = None


class _NewSessionNeeded(Exception):
    """Ends the session with a manager, so that the agent opens a new one.

    The new session sends the node's changed description, or connects to another manager.
    """


class Agent:
    """Runs the tasks that managers assign to this node."""

    def __init__(
        self,
        membership: Membership,
        host: AgentEnvironment,
        executor: Executor,
        components: AgentComponents,
        *,
        gate: RouteGate,
    ) -> None:
        self._membership = membership
        self._host = host
        self._executor = executor
        self._networks, self._paths = components.networks, components.paths
        self.volumes, self._local_volumes = components.volumes, components.local_volumes
        self._files, self.holders = components.files, components.holders
        self.spares = components.spares
        self._proxy, self._sockets = components.proxy, components.sockets
        self._resources = components.resources
        self._shortages = components.shortages
        self._remotes = ManagerPicker(membership.state.manager_addresses, host.rng)
        self._timeouts = 0  # attempts that timed out since the last successful connection
        self._silent: set[str] = set()  # managers from which the last attempt got no answer
        self._moved = asyncio.Event()  # set if this node's address has changed since the last hello
        self._backoff = retry_backoff(host.rng)
        self._tasks = NodeTasks(
            executor,
            host.task_db,
            host.clock,
            host.boot_id,
            starts=0,
            gate=gate,
            has_leader=lambda: self._has_session,
            evictions=host.evictions,
        )
        self.unfinished_tasks = self._tasks.unfinished
        self.find_task = self._tasks.find
        self._described = NodeDescription()
        self._manager = ""
        self._has_session = False
        self._hints: list[str] = []  # addresses of managers to try next
        self._hinted = asyncio.Event()
        self._heartbeat_s = DESCRIBE_S
        self._handlers: dict[type, Handler] = {}  # by the kind of message

    def add_handler(self, kind: type[M], handler: Callable[[M], Awaitable[FromAgent]]) -> None:
        """Let `handler` answer the leader's messages of `kind`, which the agent does not read.

        While it works on one message, further ones of that kind are dropped, unless they have a
        `request_id`: the leader waits for the answer to each of those.
        """
        self._handlers[kind] = handler

    async def run(self) -> None:
        """Run the tasks of this node until cancelled. After that, their containers continue to run.

        If the node is removed from the cluster, this returns after all tasks have been removed.
        """
        try:
            async with asyncio.TaskGroup() as group:
                await self._networks.open_tunnel()
                await self._tasks.resume_stored_tasks(group)
                others = [
                    group.create_task(self.volumes.run(), name="cluster volumes"),
                    group.create_task(self._proxy.run(), name="proxy"),
                    group.create_task(self.spares.run(), name="spare images"),
                    group.create_task(
                        self._sockets.run(self._executor.task_ids), name="API sockets"
                    ),
                ]
                if self._resources is not None:
                    self._resources.sample()  # for the first hello
                    others.append(group.create_task(self._resources.run(), name="resources"))
                await self.volumes.wait_for_plugins()
                await self._sessions()
                await self._tasks.remove_all()
                for other in others:
                    other.cancel()
        finally:
            await self._tasks.close()

    # Sessions with managers

    async def _sessions(self) -> None:
        """Open sessions with managers until the node is removed from the cluster."""
        # number of redirects in a row, and the leader to connect to next
        redirects, leader, address = 0, None, None
        while True:
            self._remotes.set_addresses(self._membership.state.manager_addresses)
            hint = self._take_hint()
            # This node's own manager always answers, but may be the last to hear of the leader.
            address = hint or leader or self._remotes.pick(_now(), rather_not=address)
            began = _now()
            answer = None if address is None else await run_as_task(self._one_session(address))
            if isinstance(answer, Refused) and answer.removed:
                log.error("this node is no longer in the cluster: %s", answer.reason)
                return
            if isinstance(answer, Refused) and answer.is_twin:
                self._membership.on_duplicate_node(answer.reason)
            leader = self._leader(answer)
            redirects = redirects + 1 if leader else 0
            if leader is None or redirects > REDIRECTS_MAX:
                # A manager redirects nodes if it is not the leader. If no leader was found that
                # way, the managers are probably electing one, which does not take long.
                electing = isinstance(answer, Redirect)
                most_s = POLL_MAX_S if electing else None
                if address in self._silent:
                    wait_s = max(began + self._backoff.next_delay_s(CUT_OFF_S) - _now(), 0.0)
                else:
                    wait_s = self._backoff.next_delay_s(most_s)
                await wait_for_event(self._hinted, wait_s)
                self._hinted.clear()

    def _take_hint(self) -> str | None:
        """Return the next hinted manager. Silent ones come last, as hints may be sent again."""
        self._hints.sort(key=lambda address: address not in self._silent)
        return self._hints.pop() if self._hints else None

    @property
    def leader_address(self) -> str:
        """The address of the manager with which the agent has a session now, or ""."""
        return self._manager if self._has_session else ""

    def reconnect(self) -> None:
        """Open a new session at once, because this node's address has changed."""
        self._backoff.reset()
        self._moved.set()
        self._hinted.set()

    async def fence_volumes(self, volumes: Collection[str]) -> list[str]:
        """Stop the tasks that mount one of `volumes` for good, and return their names.

        Raises Unavailable.
        """
        tasks = self._tasks.unfinished()
        if tasks is None:
            raise Unavailable("the daemon has only just started; try again in a moment")
        node = await self._host.describe()
        users = [
            task
            for task in tasks
            if not resources_used_by_tasks([task], node).volumes.isdisjoint(volumes)
        ]
        await self._tasks.stop_for_good([task.id for task in users])
        return [task.name for task in users]

    def try_managers(self, addresses: Iterable[str], *, leave: bool = False) -> str:
        """Make the agent try the managers at `addresses` next, unless it has a session.

        With `leave`, the agent ends an existing session first, even if clients use it. Returns the
        address of the manager with which the agent has a session now, or "".
        """
        if leave or not self._has_session:
            self._hints = list(addresses)
            if self._hints:
                self._hinted.set()
        return self.leader_address

    def _leader(self, answer: Redirect | Refused | None) -> str | None:
        """Return the leader's address from a manager's answer.

        Returns None if the manager named no leader, or one that has just failed.
        """
        if not isinstance(answer, Redirect) or answer.leader is None:
            return None
        address = answer.leader.address
        if address in self._silent:
            return address  # the fault may have been in this node's network
        return None if self._remotes.has_failed_recently(address, _now()) else address

    async def _one_session(self, address: str) -> Redirect | Refused | None:
        """Run one session with the manager at `address`.

        Returns the message with which the manager ended the session, if there was one.
        """
        limit_s = min(CONNECT_S * 2 ** max(self._timeouts - TIMEOUTS_MAX + 1, 0), WORK_S)
        was_silent = address in self._silent
        self._silent.discard(address)
        try:
            async with asyncio.timeout(limit_s):
                stream = await self._membership.connect(address)
            self._timeouts = 0
        except NodeRemoved as error:  # the node was removed while it was offline
            return Refused(reason=str(error), removed=True)
        except (ShoalError, OSError, TimeoutError) as error:
            if isinstance(error, TimeoutError) and limit_s < WORK_S:  # or the power would overflow
                self._timeouts += 1
            if _is_unanswered(error):
                self._silent.add(address)
            if not (was_silent and address in self._silent):
                log.info("cannot reach manager %s: %s", address, describe_error(error))
            self._remotes.record_failure(address, _now())
            return None
        try:
            return await self._talk_to(address, stream)
        finally:
            await stream.close()

    async def _talk_to(self, address: str, stream: Stream) -> Redirect | Refused | None:
        self._described, self._manager = await self._host.describe(), address
        session = Session(stream, self, self._tasks.reporter, self._host.rng, self._handlers)
        local, stack = self._local_volumes, contextlib.ExitStack()
        try:
            self._moved.clear()
            hello = Hello(
                description=self._described,
                address=self._membership.state.data_address,
                boot_id=self._host.boot_id,
                listener=self._membership.state.address,
                digest=self._networks.digest(),
                volume_report=stack.enter_context(local.report_session()),
                checks_paths=self._paths is not None,
                drains=self._executor.drains,
                resources=self._resources.latest if self._resources else None,
            )
            # Run the session in an asyncio task of its own. Otherwise, if `stream.close` times out
            # after a failed session, Python could report a cancellation instead of the timeout.
            await run_as_task(session.run(hello))
        except _NewSessionNeeded:
            self._backoff.reset()
        except IncompatibleLeader as error:
            self._membership.set_release_mismatch(str(error))
        except SessionEnded as end:
            log.info("manager %s ended the session: %s", address, end.answer)
            return end.answer
        except (msgspec.MsgspecError, ShoalError, OSError, TimeoutError) as error:
            log.info("session with manager %s ended: %s", address, describe_error(error))
            # A leader closes the session of a node that was frozen, and waits for the next one.
            is_closed = isinstance(error, StreamClosed) and not isinstance(
                error, ManagerUnresponsive
            )
            if not (is_closed and self._has_session):
                self._remotes.record_failure(address, _now())
        finally:
            self._has_session = False
            stack.close()
        return None

    # Methods that sessions call

    async def on_welcome(self, welcome: Welcome) -> None:
        self._remotes.record_success(self._manager)
        self._membership.set_release_mismatch("")
        self._has_session, self._hints = True, []
        try:
            await self._networks.join(
                welcome.node_id,
                welcome.node_index,
                welcome.node_pool,
                self._membership.state.data_address,
                welcome.data_path_port,
                behind_nat=self._membership.state.behind_nat,
            )
        finally:
            # Report the welcome only now, because the code that waits for it uses the cluster's
            # networks at once.
            self.on_session_update(welcome)

    async def sync_attachments(self, send: Callable[[FromAgentAttach], Awaitable[None]]) -> None:
        await self._networks.attachments.run(send)

    def on_attach_failed(self, message: AttachFailed) -> None:
        self._networks.attachments.on_attach_failed(message)

    def on_session_update(self, update: SessionUpdate | Welcome) -> None:
        self._heartbeat_s = update.heartbeat_s
        self._remotes.set_addresses(manager.address for manager in update.managers)
        self._membership.on_role(update)

    async def apply_assignment(self, assign: Assign) -> None:
        await self._networks.apply(assign.network)
        self._networks.attachments.on_table_change()
        self._tasks.apply_assignment(assign)
        self._files.apply_assignment(assign, self._tasks.all())
        await self._proxy.apply_assignment(assign)
        self._backoff.reset()

    async def watch_for_reconnect(
        self,
        requests: Callable[[], set[type]],
        send: Callable[[WarningsChanged], Awaitable[None]],
    ) -> None:
        """Raise _NewSessionNeeded when the agent needs a new session.

        It needs one if there is another manager to try, or if the node's description has changed.
        While clients use the session, a changed description has to wait; see `HOLD_S`.
        Changed warnings go to `send`, and need no new session.
        """
        told_at = _now()  # last time when the managers had the current description
        while True:
            # Managers refuse a node that opens sessions too often (`RATE_COUNT` in `liveness.py`).
            await asyncio.sleep(min(self._heartbeat_s, DESCRIBE_S))
            await self._networks.moved(DESCRIBE_S)
            described = await self._host.describe()
            now = _now()
            warnings = described.warnings
            if warnings != self._described.warnings:
                await send(WarningsChanged(warnings=warnings))
                self._described = msgspec.structs.replace(self._described, warnings=warnings)
            if described == self._described:
                told_at = now
            waits = VolumeRequest in requests() or (requests() and now - told_at < HOLD_S)
            if self._hints or (told_at < now and not waits):
                raise _NewSessionNeeded

    async def watch_address(self) -> None:
        await self._moved.wait()
        raise _NewSessionNeeded

    def state_digests(self) -> tuple[str, str]:
        return self._networks.digest(), self._tasks.digest

    def dns_listed_services(self) -> tuple[str, ...] | None:
        return self._networks.dns_listed_services()

    def is_proxy_lagging(self) -> bool:
        return self._proxy.lags

    def log_sender(
        self, request: LogRequest, send: Callable[[LogChunk | LogEnd], Awaitable[None]]
    ) -> LogSender:
        return LogSender(request, self._executor, self._tasks.wait_started, send)

    async def usage_report(self, task_ids: tuple[str, ...]) -> UsageReport:
        tasks = await self._tasks.usage(task_ids)
        return UsageReport(at_ns=int(_now() * 1e9), tasks=tasks)

    async def report_resources(
        self, hello: Hello, send: Callable[[ResourceReport], Awaitable[None]]
    ) -> None:
        if self._resources is not None:
            await self._resources.send_changes(hello.resources, send)

    async def report_shortages(self, send: Callable[[ShortageReport], Awaitable[None]]) -> None:
        if self._shortages is not None:
            await self._shortages.report(self._host.clock, send)

    async def check_connectivity(
        self, check: PathCheck, send: Callable[[PathReport], Awaitable[None]]
    ) -> None:
        if self._paths is not None:
            await send(await self._paths(check))

    def exec_runner(
        self, request: ExecRequest, send: Callable[[FromAgentExec], Awaitable[None]]
    ) -> ExecRunner:
        return ExecRunner(request, self._executor.exec, send)

    async def report_volumes(self, send: Callable[[VolumesChanged], Awaitable[None]]) -> None:
        await self._local_volumes.report_changes(send)

    async def handle_volume_request(
        self, request: VolumeRequest, send: Callable[[VolumeReply], Awaitable[None]]
    ) -> None:
        await self._local_volumes.serve(request, send)


def _is_unanswered(error: Exception) -> bool:
    """Whether an attempt to connect has failed in the network, and was not refused."""
    cause = error.__cause__ if isinstance(error, ShoalError) else error
    no_route = isinstance(cause, OSError) and cause.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH)
    return no_route or isinstance(cause, TimeoutError)


def _now() -> float:
    return asyncio.get_running_loop().time()
