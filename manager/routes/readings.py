"""Copies what the monitor knows, so that checks can read it in a thread."""

import dataclasses
from collections.abc import Sequence

from common.model.service import Service
from common.protocol.problem import HttpsProblem
from manager.routes.monitor import RouteMonitor
from manager.routes.probes import ProbeReadings
from manager.routes.status import RouteStatus
from manager.routes.traffic_history import TrafficHistory
from manager.store.view import View


@dataclasses.dataclass(frozen=True)
class RouteReadings:
    """The probes and the traffic of `services` at one moment."""

    whole: View  # also has what the caller may not see, such as the proxy
    services: Sequence[Service]
    watched: Sequence[RouteStatus]  # their routes and published ports whose responses are judged
    pages: ProbeReadings[RouteStatus]
    proxies: ProbeReadings[bool]
    visits: ProbeReadings[HttpsProblem | None]
    traffic: TrafficHistory


def read_routes(
    monitor: RouteMonitor, whole: View, services: Sequence[Service], *, is_hurried: bool = False
) -> RouteReadings:
    """With `is_hurried`, the caller cannot wait for the end of a request, so its silence counts."""
    return RouteReadings(
        whole,
        services,
        monitor.watched_pages(whole, services),
        monitor.pages.read(with_silence=is_hurried),
        monitor.proxies.read(with_silence=is_hurried),
        monitor.visits.read(),
        monitor.traffic.copy(),
    )
