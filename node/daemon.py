"""The daemon of one machine: its worker, its membership of a cluster, and the HTTP API.

start   lock, API sockets, worker (adopts running containers), cluster membership, API
stop    API, membership (a leader hands over first), worker

Containers keep running when the daemon stops, unless the machine shuts down or Shoal is
uninstalled.
"""

import asyncio
import contextlib
import logging
import random
import socket
import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec
from aiohttp import web

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.config import JOIN_ATTEMPTS_FILE, SWARM_DIRECTORY, DaemonConfig
from common.disk import lookup
from common.errors import Forbidden, NotManager
from common.host.memory_tuning import freeze_gc
from common.ids import IdGenerator
from common.model.access_control import Caller
from common.protocol.usage_history import RouteTraffic
from common.to_process import run_in_process
from common.wire.message_stream import Stream
from node.api.access.authentication import IDENTIFY
from node.daemon_directories import (
    check_dirs_unchanged,
    daemon_lock,
    make_directories,
    pair_state_and_run_dirs,
)
from node.host.daemon_limits import HEAD_LIMIT
from node.host.systemd import (
    add_to_fd_store,
    extend_timeout,
    is_host_shutting_down,
    notify_ready,
    remove_from_fd_store,
    runs_under_systemd,
)
from node.listeners.api_sockets import open_sockets
from node.listeners.authenticated_connection import serve_authenticated
from node.listeners.client_limits import metered_task_client
from node.listeners.http_connection import serve_http
from node.listeners.leader_proxy import LEADER_WAIT_S, caller_header, forward_to_leader
from node.listeners.persistent_sockets import (
    PersistentSocket,
    SocketFile,
    as_persistent_socket,
    daemon_socket_files,
    inherit_sockets,
)
from node.listeners.remote_access import RemoteAccessListener
from node.listeners.tls_transport import server_ssl_context
from node.membership.local_state import LocalNodeState
from node.validate_new_settings import check_new_settings
from node.worker import Worker
from worker.builder.build_service import BuildService
from worker.engine.engine import Engine
from worker.images.image_service import ImageService
from worker.network.controller.controller import NetworkController
from worker.prune_protection import ResourcesUsedByTasks

if TYPE_CHECKING:
    from manager.component_types import MakeComponents
    from manager.manager import Manager
    from node.membership.swarm_lifecycle import Swarm
    from worker.proxy.statistics import RouteCounters

log = logging.getLogger(__name__)

GOODBYE_S = 1.0  # when the daemon stops, it waits this long for open responses
# When the daemon also stops its containers, it asks systemd for the time that they may take, plus
# this many seconds.
LEAVE_S = 45.0


class Daemon:
    """Starts and stops all parts of the daemon, and gives the HTTP API access to them."""

    def __init__(
        self,
        *,
        config: DaemonConfig,
        version: str,
        clock: Clock,
        rng: random.Random,
        make_app: Callable[..., web.Application],
        make_parts: "MakeComponents",
    ) -> None:
        self.config = config
        self.version = version
        self.clock = clock
        self.ids = IdGenerator(rng)
        self._worker = Worker(config, clock, rng)
        self._rng = rng
        self._make_app = make_app
        self._make_parts = make_parts
        self._swarm: Swarm | None = None
        self._runner: web.AppRunner | None = None
        self._has_runner = asyncio.Event()
        self.access = RemoteAccessListener(config, clock, self._serve_access, self._worker.machine)
        self._halting = False  # whether to stop the containers when this daemon stops
        self._removing = False  # whether to remove the cluster's networks when this daemon stops
        self._unix: list[PersistentSocket] = []  # the API's Unix sockets
        # Copies of the API's Unix sockets, for the next daemon that starts in this process.
        self.kept_sockets: list[PersistentSocket] = []

    @property
    def engine(self) -> Engine:
        return self._worker.engine

    @property
    def images(self) -> ImageService:
        return self._worker.images

    @property
    def builds(self) -> BuildService:
        return self._worker.builds

    @property
    def networks(self) -> NetworkController:
        return self._worker.networks

    @property
    def disk_warnings(self) -> tuple[str, ...]:
        return self._worker.disk.warnings

    def task_references(self) -> ResourcesUsedByTasks:
        return self._worker.task_needs()

    async def _route_traffic(self) -> list[RouteTraffic]:
        return [
            RouteTraffic(
                route=one.route,
                requests=sum(one.responses.values()),
                errors=one.responses["5xx"],
                latency_s=one.latency_s,
                maintenance=one.maintenance,
            )
            for one in await self.route_counters()
        ]

    async def route_counters(self) -> "list[RouteCounters]":
        read = self._worker.route_counters
        return await read() if read is not None else []

    @property
    def swarm(self) -> LocalNodeState:
        return self._swarm or LocalNodeState()

    def load_swarm(self) -> "Swarm":
        """Return the object that manages this daemon's membership of a cluster.

        It is loaded on first use, because it takes 4 MB of memory.
        """
        if self._swarm is None:
            from node.agent_factory import make_agent
            from node.api.cluster.events import relay_cluster_events

            # The commands are loaded now, because an upgrade may replace their files later.
            from node.membership import create_cluster, join_cluster, leave_cluster, recover_cluster  # noqa: F401
            from node.membership.cluster_membership import MembershipDeps
            from node.membership.credentials.identity import IdentityFiles
            from node.membership.peer_api.image_replication import ImageReplicator
            from node.membership.swarm_lifecycle import Swarm
            from worker.agent.usage_history import UsageHistory
            from worker.pressure.leak_detector import LeakDetector

            freeze_gc()
            deps = MembershipDeps(
                config=self.config,
                files=IdentityFiles(self.config.state_dir),
                clock=self.clock,
                ids=self.ids,
                rng=self._rng,
                make_agent=lambda membership: make_agent(
                    self._worker, self.config, self.version, self.clock, self._rng, membership
                ),
                make_api=lambda: self._make_app(self, forwarded=True),
                serve_api=self._serve_task,
                make_parts=self._make_parts,
                machine=self._worker.machine,
                read_layer=self._worker.images.serve_layer,
                make_image_holder=lambda client, node_id: ImageReplicator(
                    images=self.images,
                    users=self.engine.references.image_users,
                    client=client,
                    node_id=node_id,
                    clock=self.clock,
                    rng=self._rng,
                ),
                read_volume=self._worker.volume_offers.stream_volume,
                usage=UsageHistory(
                    self.engine.statistics.container_usages,
                    self.clock,
                    self.config.state_dir / "usage-history",
                    LeakDetector(self._worker.shortages.set_growth).add,
                ),
                traffic=self._route_traffic,
                relay=lambda manager: relay_cluster_events(manager, self.engine.events),
                serve_access=self.access.run,
            )
            self._swarm = Swarm(deps, self._worker.remove_cluster_state)
        return self._swarm

    @property
    def manager(self) -> "Manager | None":
        return self.swarm.member.manager if self.swarm.member else None

    async def forward(
        self, request: web.Request, wait_s: float = LEADER_WAIT_S
    ) -> web.StreamResponse:
        """Forward `request` to the leading manager and stream its answer back.

        Waits up to `wait_s` seconds for a leader. Raises ShoalError, such as NotManager if this
        node is not a manager any more.
        """
        member = self.swarm.member
        sender = self.manager or self.swarm.paused_manager
        if member is None or sender is None:
            raise NotManager("this node stopped being a manager; ask another manager")
        return await forward_to_leader(member.trust.client, sender, request, wait_s)

    async def stream_to_leader(self, path: str) -> Stream:
        """Open a stream to `path` of the leading manager's API.

        Raises ShoalError, such as NotManager if this node is not a manager any more.
        """
        member = self.swarm.member
        if member is None or member.manager is None:
            raise NotManager("this node stopped being a manager; ask another manager")
        address = member.manager.leader_address or member.manager.address
        return await member.trust.client.open_stream(
            address, f"/forward{path}", headers=caller_header()
        )

    async def _serve_task(self, connection: socket.socket, identify: Callable[[], Caller]) -> None:
        """Serve the API on a task's connection, with the rights that `identify` returns."""
        try:
            await self._has_runner.wait()  # the manager starts before the API
        except asyncio.CancelledError:
            connection.close()
            raise
        assert self._runner is not None
        assert self._runner.server is not None
        try:
            client = metered_task_client(identify())
        except Forbidden:  # its rights have just changed
            connection.close()
            return
        await serve_authenticated(connection, self._runner.server, {IDENTIFY: identify}, client)

    def stop_containers_on_exit(self, *, uninstall: bool) -> None:
        """Make this daemon stop all containers when it ends, as at a shutdown of the machine.

        With `uninstall`, it also removes the cluster's networks.
        """
        self._halting = True
        self._removing |= uninstall

    async def check_settings(self, new: DaemonConfig) -> None:
        """Raise ShoalError if the daemon could not start with the settings `new`.

        Addresses at which this daemon listens count as free.
        """
        if self.engine.list():
            await read_in_thread(check_dirs_unchanged, new, self.config)
        member = self.swarm.member
        await run_in_process(
            check_new_settings,
            msgspec.to_builtins(new, enc_hook=str),
            msgspec.to_builtins(self.config, enc_hook=str),
            [f"unix://{each.socket.getsockname()}" for each in self._unix],
            member.state.listen if member else "",
            self.access.address,
        )

    def retain_sockets(self) -> None:
        """Copy the API's Unix sockets to `kept_sockets`, which stay open when this daemon ends."""
        self.kept_sockets = [each._replace(socket=each.socket.dup()) for each in self._unix]

    def close_retained_sockets(self) -> None:
        """Close the copies in `kept_sockets`, because no other daemon starts in this process."""
        while self.kept_sockets:
            self.kept_sockets.pop().socket.close()

    async def run(self, stopping: asyncio.Event, unlock_key: str = "") -> None:
        """Run the daemon until `stopping` is set. Raises ShoalError if it cannot start.

        After a reload, `unlock_key` is the key that this manager had before.
        """
        make_directories(self.config)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(daemon_lock(self.config.state_dir))
            await run_in_thread_shielded(pair_state_and_run_dirs, self.config)
            tls = self.access.own_context = server_ssl_context(self.config)
            sockets = self._open_sockets(secure=tls is not None)
            stack.callback(self._remove_files, daemon_socket_files(self._unix))
            for listening in sockets:
                stack.callback(listening.close)
            await stack.enter_async_context(self._worker.open())
            stack.push_async_callback(self._close_swarm)
            state_dir = self.config.state_dir
            if any(lookup.exists(state_dir / one) for one in (SWARM_DIRECTORY, JOIN_ATTEMPTS_FILE)):
                await self.load_swarm().start(unlock_key)
                self._log_kept_listen_address()
            runner = web.AppRunner(
                self._make_app(self),
                access_log=None,
                handle_signals=False,
                shutdown_timeout=GOODBYE_S,
                max_line_size=HEAD_LIMIT,
                max_field_size=HEAD_LIMIT,
            )
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            self._runner = runner
            self._has_runner.set()
            for listening in sockets:
                context = None if listening.family is socket.AF_UNIX else tls
                stack.callback(
                    (
                        await serve_http(listening, context, runner, self.access.identify_client)
                    ).close
                )
            if self.config.metrics_addr:
                # Imported here to save memory in daemons that serve no metrics.
                from node.metrics.collector import serve_metrics

                await stack.enter_async_context(serve_metrics(self, self.config.metrics_addr))
            log.info("started", extra={"hosts": ",".join(self.config.api_hosts)})
            notify_ready()
            await stopping.wait()
            self._halting = self._halting or await read_in_thread(is_host_shutting_down)
            log.info("stopping", extra={"containers": self._halting})

    async def _serve_access(self, listening: socket.socket, tls: ssl.SSLContext) -> asyncio.Server:
        await self._has_runner.wait()  # the manager starts before the API
        assert self._runner is not None
        return await serve_http(listening, tls, self._runner, self.access.identify_client)

    def _log_kept_listen_address(self) -> None:
        """Log where this node accepts other nodes, if that differs from the daemon's settings.

        Without `listen_addr`, a node keeps its address, because the other nodes know it.
        """
        member, default = self.swarm.member, f"0.0.0.0:{self.config.listen_port}"
        if member and not self.config.listen_addr and member.state.listen != default:
            log.info(
                "this node keeps its listen address, which the cluster knows; to change it, set "
                "listen_addr",
                extra={"address": member.state.listen, "default": default},
            )

    def _open_sockets(self, *, secure: bool) -> list[socket.socket]:
        """Open the API's sockets, and have systemd keep the Unix ones for the next daemon.

        Raises Invalid, Conflict.
        """
        given, config = inherit_sockets(), self.config
        sockets = open_sockets(config.api_hosts, config.socket_group, secure=secure, given=given)
        for each in given:
            if each.socket not in sockets:
                remove_from_fd_store(each.name)
        names = {each.socket: each for each in given}
        unix = [each for each in sockets if each.family is socket.AF_UNIX]
        self._unix = [names.get(each) or as_persistent_socket(each) for each in unix]
        for each in self._unix:
            if each.is_daemon_owned:
                add_to_fd_store(*each)
        return sockets

    def _remove_files(self, files: list[SocketFile]) -> None:
        """Remove the files of the API's Unix sockets, unless the next daemon may use the sockets.

        With systemd, it is unknown here whether there will be another daemon.
        """
        if not self.kept_sockets and not runs_under_systemd():
            for file in files:
                file.remove()

    async def _close_swarm(self) -> None:
        """Close the connections to the cluster. With `_halting`, also stop all containers.

        The managers are told before the containers stop, so that the tasks start on other nodes at
        once. With `_removing`, remove the cluster's networks from this machine, too.
        """
        if self._halting:
            extend_timeout(self.engine.max_stop_timeout_s + LEAVE_S)
        is_announced = False
        if self._swarm is not None and self._halting:
            is_announced = await self._swarm.on_host_shutdown()
        elif self._swarm is not None:
            await self._swarm.on_daemon_stop()
        if self._halting:
            await self.engine.stop_for_shutdown()
        if self._swarm is not None and is_announced:
            await self._swarm.on_containers_stopped()
        if self._removing:
            await self.networks.leave()
