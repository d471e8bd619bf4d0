"""A monitor for diagnoses that need no answers of routes."""

from manager.routes.monitor import RouteMonitor
from tests.support.fakes.memory_proposer import LoopClock, memory_store


def idle_monitor() -> RouteMonitor:
    """Return a monitor that has no results, and sends no probes."""
    return RouteMonitor(memory_store(), LoopClock(), "")
