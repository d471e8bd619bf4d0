"""Stops many containers at once, but a task's sidecars before it, as they would lose its tunnel."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from worker.engine.config.namespaces import parse_container_mode
from worker.engine.model.container import Container


async def stop_all(
    containers: Sequence[Container], stop: Callable[[Container], Awaitable[None]]
) -> None:
    async def stop_group(owner: Container, sidecars: list[Container]) -> None:
        await asyncio.gather(*map(stop, sidecars))
        if owner.has_process or not sidecars:  # it may have ended meanwhile
            await stop(owner)

    await asyncio.gather(*(stop_group(*group) for group in _groups(containers)))


def longest_stop_s(
    containers: Sequence[Container], timeout_s: Callable[[Container], float]
) -> float:
    """Return how long `stop_all` takes if each container needs its whole `timeout_s`."""
    times = (
        timeout_s(owner) + max(map(timeout_s, sidecars), default=0.0)
        for owner, sidecars in _groups(containers)
    )
    return max(times, default=0.0)


def _groups(containers: Sequence[Container]) -> list[tuple[Container, list[Container]]]:
    """Return each container that is no sidecar of one of the others, with its own sidecars."""
    groups = {container.id: (container, list[Container]()) for container in containers}
    for container in containers:
        owner_id = parse_container_mode(container.host_config.network_mode)
        if container.task_id and owner_id in groups:
            groups[owner_id][1].append(container)
            del groups[container.id]
    return list(groups.values())
