"""Describes a kill for lack of memory: what the victim held, and what had grown. Does no I/O."""

import datetime as dt
from collections.abc import Mapping
from typing import NamedTuple

from common.model.alert import Consumer, Shortage, ShortageKind
from worker.engine.model.container import BUILD, Container
from worker.pressure.memory_limits import HEADROOM, Growth, Machine

_BACKUP_NAMES = "shoal-"  # the containers of builds have random names


class Kill(NamedTuple):
    container: Container
    process: str
    at_own_limit: bool
    has_slot: bool


class Measurement(NamedTuple):
    """The machine and its running containers at one moment. The mappings are by container id."""

    machine: Machine
    containers: Mapping[str, Container]
    used: Mapping[str, int]  # in RAM
    with_swap: Mapping[str, int]
    growth: Growth  # of `with_swap`


def describe_kill(
    kill: Kill, earlier: Measurement, later: Measurement, at: dt.datetime
) -> Shortage:
    """Return the shortage of a kill that happened between two measurements."""
    container = kill.container
    before = earlier.growth.before(container.id)
    if kill.at_own_limit:
        kind = ShortageKind.TASK_MEMORY
        victim = _consumer(container, before, container.host_config.memory)
        grower: Consumer | None = victim
    else:
        kind = ShortageKind.NODE_MEMORY
        victim = _consumer(container, before, _held_at_kill(kill, earlier, later))
        grower = _grower(victim, container.id, earlier, later)
    return Shortage(kind=kind, at=at, victim=victim, process=kill.process, grower=grower)


def _held_at_kill(kill: Kill, earlier: Measurement, later: Measurement) -> int:
    """Estimate what a container held when it was killed; it may have grown unseen.

    The machine was full, so the victim had what was available both before and after.
    """
    sizes = [each.with_swap.get(kill.container.id, 0) for each in (earlier, later)]
    if not kill.has_slot:
        return max(sizes)
    room = min(sizes[0] + earlier.machine.available, sizes[1] + later.machine.available)
    return max(*sizes, room - HEADROOM)


def _grower(
    victim: Consumer, victim_id: str, earlier: Measurement, later: Measurement
) -> Consumer | None:
    """Return what has grown last: the victim, or another container."""
    grower = later.growth.grower
    is_another = grower is not None and grower.id != victim_id
    # What the victim grew before another container became the grower is not the cause.
    unseen = victim.now - earlier.with_swap.get(victim_id, 0)
    growth = unseen if is_another else victim.now - victim.before
    if growth >= later.machine.step:
        return victim
    if grower is None:
        return None
    return _consumer(later.containers[grower.id], grower.before, later.with_swap[grower.id])


def _consumer(container: Container, before: int, now: int) -> Consumer:
    labels = container.config.labels or {}
    if container.task_id:
        return Consumer(
            name=labels.get("com.docker.swarm.service.name", container.name),
            service_id=labels.get("com.docker.swarm.service.id", ""),
            task_id=container.task_id,
            before=before,
            now=now,
        )
    name = container.name
    if container.owner == BUILD:
        name = "a backup" if container.name.startswith(_BACKUP_NAMES) else "a build"
    return Consumer(name=name, before=before, now=now)
