"""Finds the volumes that a plain Redis has left at a removal of its stack. Does no I/O.

Nobody has asked for such a dump, and the next deployment does not load it. Only the stack's history
shows whose volume it was. If that does not reach back far enough, the volume is like any other.
"""

import datetime as dt
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from common.docker import image_reference
from common.model.deployment import Deployment
from common.model.extension_labels import VOLUMES
from common.model.service import ServiceSpec
from common.model.volume import VolumeRecord
from manager.deployments import contents, history
from manager.specs import local_volumes
from manager.store.view import View
from manager.volume_rules import consumers, records

# Any other image may bring its own settings, which no spec shows.
_STOCK_IMAGES = ("library/redis", "valkey/valkey")


class _Lifetime(NamedTuple):
    """The time before a removal in which each deployment had a service as a plain Redis."""

    since: dt.datetime
    until: dt.datetime
    was_ready: bool


class _Dump(NamedTuple):
    volume: str
    was_ready: bool  # otherwise its server may never have saved anything


def is_dump(view: View, stack: str, volume: str) -> bool:
    """Say whether the removed `stack` has only the dump of a plain Redis in `volume`."""
    deployments = history.list_suspended(view, stack)
    # The history may have lost the beginning of the last service, but its volume is the newest.
    names = _plain_services(deployments[0]) if deployments else []
    last = [record.id for name in names for record in _left_by(view, name)[-1:]]
    known = (dump.volume for dumps in _dumps(view, deployments) for dump in dumps)
    return volume in last or volume in known


def outdated(view: View, stack: str) -> list[str]:
    """Return the dumps of the removed `stack` that are older than one of a working server."""
    found: list[str] = []
    for dumps in _dumps(view, history.list_suspended(view, stack)):
        last = max((index for index, dump in enumerate(dumps) if dump.was_ready), default=0)
        found += (dump.volume for dump in dumps[:last])
    return sorted(found)


def _dumps(view: View, deployments: Sequence[Deployment]) -> Iterator[list[_Dump]]:
    """Yield the dumps of each service, the oldest first. `deployments` are newest first."""
    dumps: dict[str, list[_Dump]] = {}
    until = dt.datetime.max.replace(tzinfo=dt.UTC)
    for index, past in enumerate(deployments):
        for name in _plain_services(past):
            life = _lifetime(deployments[index:], name, until)
            own = [one for one in _left_by(view, name) if life.since <= one.created_at < life.until]
            if len(own) == 1:  # of several, nothing shows which one has the dump
                dumps.setdefault(name, []).append(_Dump(own[0].id, life.was_ready))
        until = past.created_at
    return (newest_first[::-1] for newest_first in dumps.values())


def _plain_services(past: Deployment) -> list[str]:
    """Return the name of each plain Redis that was removed with the stack after `past`."""
    removed = contents.unpack(past).at_removal
    return [spec.name for spec in removed.services if _is_plain(spec)] if removed else []


def _is_plain(spec: ServiceSpec) -> bool:
    container = spec.task_template.container_spec
    if container is None or not local_volumes.may_be_cache(spec) or VOLUMES in spec.labels:
        return False
    return image_reference.parse(container.image).path in _STOCK_IMAGES


def _lifetime(deployments: Sequence[Deployment], name: str, until: dt.datetime) -> _Lifetime:
    """Return the lifetime of the last service called `name`, as far as `deployments` show it."""
    steps = [
        (past, step)
        for past in deployments
        for step in past.steps
        if step.name == name and step.service_id
    ]
    life = _Lifetime(until, until, was_ready=False)
    for past, step in steps:
        specs = contents.unpack(past).stack.services
        is_plain = any(spec.name == name and _is_plain(spec) for spec in specs)
        if step.service_id != steps[0][1].service_id or not is_plain:
            break
        life = _Lifetime(past.created_at, until, life.was_ready or step.is_ready)
    return life


def _left_by(view: View, service: str) -> list[VolumeRecord]:
    """Return the unused anonymous volumes of the services with this name, the oldest first."""
    found = view.find(VolumeRecord, anonymous_of=service.lower())
    existing = filter(records.existing_copies, found)
    unused = (record for record in existing if not consumers.services_mounting(view, record.id))
    return sorted(unused, key=lambda record: record.created_at)
