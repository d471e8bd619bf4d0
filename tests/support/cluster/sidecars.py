"""Checks that sidecars have run only in the network namespace of a running owner."""

from collections.abc import Iterator

from tests.support.cluster.cluster import SimulatedCluster


def escapes(cluster: SimulatedCluster, sidecar: str, owner: str) -> Iterator[str]:
    """Yield a text for each process of the service `sidecar` that could have passed `owner`."""
    for process in cluster.started:
        if process.service != sidecar:
            continue
        other = process.network_owner
        if process.sandbox is not None or other is None or other.service != owner:
            yield f"{process} has a network of its own"
        elif process.is_running and not other.is_running:
            yield f"{process} still runs without {other}"
        elif process.has_seen_owner_stop:
            yield f"{other} got its stop signal before {process} had ended"
