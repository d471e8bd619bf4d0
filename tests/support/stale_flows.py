"""Spares tests the wait for the next sweep of conntrack."""

from worker.network.controller.controller import NetworkController


async def flush_stale_flows(networks: NetworkController) -> None:
    """Make conntrack forget stale connections now. Otherwise, that happens in a moment."""
    await networks._sweeper.sweep()
