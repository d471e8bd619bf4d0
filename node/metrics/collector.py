"""Collects all metrics of one daemon, and can serve them at a separate port."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Protocol

from aiohttp import web

from common.asyncio_tasks import read_in_thread
from common.clock import Clock
from common.config import DaemonConfig
from common.errors import NotLeader
from node.host.address import bind_tcp, split_host_port
from node.listeners.connection_cap import CappedConnection, new_connection_limiter
from node.membership.local_state import LocalNodeState
from node.metrics import engine_metrics
from node.metrics.prometheus_text import CONTENT_TYPE, Metric, gauge, render
from node.metrics.proxy_metrics import route_metrics
from worker.engine.engine import Engine
from worker.network.controller.controller import NetworkController

if TYPE_CHECKING:
    from manager.manager import Manager
    from worker.proxy.statistics import RouteCounters

DEFAULT_PORT = 9323  # the port that Docker's documentation uses
KEEP_S = 1.0  # requests within this time get the same text, so that they cannot overload the daemon


class MetricsSource(Protocol):
    """The parts of the daemon that have metrics."""

    @property
    def config(self) -> DaemonConfig: ...
    @property
    def version(self) -> str: ...
    @property
    def clock(self) -> Clock: ...
    @property
    def engine(self) -> Engine: ...
    @property
    def networks(self) -> NetworkController: ...
    @property
    def manager(self) -> "Manager | None": ...
    @property
    def swarm(self) -> LocalNodeState: ...
    async def route_counters(self) -> "list[RouteCounters]": ...


class MetricsCollector:
    """Creates the text for Prometheus. Simultaneous requests share one text."""

    def __init__(self, daemon: MetricsSource) -> None:
        self._daemon = daemon
        self._lock = asyncio.Lock()
        self._text = b""
        # Time when the last text was created, by the event loop's clock.
        self._made_at = float("-inf")

    async def prometheus_text(self) -> bytes:
        """Return all metrics in Prometheus' text format."""
        async with self._lock:
            if asyncio.get_running_loop().time() - self._made_at > KEEP_S:
                self._text = render([metric async for metric in self._metrics()])
                self._made_at = asyncio.get_running_loop().time()
            return self._text

    async def _metrics(self) -> AsyncIterator[Metric]:
        daemon = self._daemon
        node_id = daemon.swarm.node_id
        for metric in engine_metrics.engine_metrics(daemon.engine, daemon.version, node_id):
            yield metric
        for metric in await read_in_thread(
            lambda: list(engine_metrics.machine_metrics(daemon.config.state_dir))
        ):
            yield metric
        usages = await daemon.engine.statistics.container_usages()
        for metric in engine_metrics.container_metrics(usages, daemon.engine):
            yield metric
        refused = await daemon.networks.dropped_packet_count()
        for metric in engine_metrics.network_drift_metrics(daemon.networks, refused):
            yield metric
        for metric in route_metrics(await daemon.route_counters()):
            yield metric
        for metric in self._membership():
            yield metric
        if daemon.manager is not None:
            # Imported here, so that workers do not load the manager's code.
            from node.metrics.backup_metrics import backup_metrics
            from node.metrics.certificate_metrics import certificate_metrics
            from node.metrics.cluster_metrics import cluster_metrics

            for metric in certificate_metrics(daemon.manager.store.view(), daemon.clock.now()):
                yield metric
            for metric in backup_metrics(daemon.manager.store.view()):
                yield metric
            with contextlib.suppress(NotLeader):  # this manager does not lead yet, or not any more
                async for metric in cluster_metrics(daemon.manager):
                    yield metric

    def _membership(self) -> Iterator[Metric]:
        swarm, clock = self._daemon.swarm, self._daemon.clock
        yield gauge("swarm_node_manager", "Whether this node is a manager.", int(swarm.is_manager))
        member = swarm.member
        if member is None:
            return
        yield gauge(
            "swarm_node_info",
            "The node and its cluster.",
            1,
            swarm_id=member.state.cluster_id,
            node_id=member.state.node_id,
        )
        yield gauge(
            "shoal_certificate_expires_timestamp_seconds",
            "When the certificate of this node ends, in seconds since 1970.",
            member.trust.certificate.not_after.timestamp(),
        )
        copies = member.copies
        if copies is not None and copies.checked_at is not None:
            yield gauge(
                "shoal_backup_age_seconds",
                "Age of the newest backup on this manager's disk that could be read back.",
                int((clock.now() - copies.checked_at).total_seconds()),
            )


async def metrics_response(collector: MetricsCollector) -> web.Response:
    """Return the answer to GET /metrics."""
    return web.Response(
        body=await collector.prometheus_text(), headers={"Content-Type": CONTENT_TYPE}
    )


@contextlib.asynccontextmanager
async def serve_metrics(daemon: MetricsSource, address: str) -> AsyncIterator[None]:
    """Serve GET /metrics, and nothing else, at `address` (HOST:PORT). Raises Invalid."""
    host, port = split_host_port(address, DEFAULT_PORT, "metrics_addr")
    collector = MetricsCollector(daemon)

    async def metrics(_: web.Request) -> web.Response:
        return await metrics_response(collector)

    app = web.Application()
    app.router.add_get("/metrics", metrics)
    runner = web.AppRunner(app, access_log=None, handle_signals=False, shutdown_timeout=1.0)
    await runner.setup()
    try:
        listening = await read_in_thread(bind_tcp, host, port, may_be_late=True)
        server, cap = runner.server, new_connection_limiter()
        assert server is not None, "the runner has been set up"
        accepting = await asyncio.get_running_loop().create_server(
            lambda: CappedConnection(cap, lambda _: server()), sock=listening
        )
        with contextlib.closing(accepting):
            yield
    finally:
        await runner.cleanup()
