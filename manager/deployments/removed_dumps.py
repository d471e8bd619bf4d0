"""Finds the volumes that a plain Redis has left at a removal of its stack. Does no I/O.

Nobody has asked for such a dump, and the next deployment does not load it. Only the stack's history
shows whose volume it was. If that does not reach back far enough, the volume is like any other.
"""

import datetime as dt
from collections.abc import Iterator, Sequence

from common.model.deployment import Deployment
from common.model.extension_labels import VOLUMES
from common.model.service import ServiceSpec
from common.model.volume import VolumeRecord
from manager.deployments import contents, history
from manager.specs import local_volumes
from manager.store.view import View
from manager.volume_rules import consumers


def is_dump(view: View, stack: str, volume: str) -> bool:
    """Say whether the removed `stack` has only the dump of a plain Redis in `volume`."""
    deployments = history.list_suspended(view, stack)
    # The history may have lost the beginning of the last service, but its volume is the newest.
    names = _plain_services(deployments[0]) if deployments else []
    last = [record.id for name in names for record in _left_by(view, name)[-1:]]
    return volume in last or any(volume in dumps for dumps in _dumps(view, deployments))


def outdated(view: View, stack: str) -> list[str]:
    """Return the dumps of the removed `stack`, except the last one of each service."""
    deployments = history.list_suspended(view, stack)
    return sorted(volume for dumps in _dumps(view, deployments) for volume in dumps[:-1])


def _dumps(view: View, deployments: Sequence[Deployment]) -> Iterator[list[str]]:
    """Yield the dumps of each service, the oldest first. `deployments` are newest first."""
    lifetimes: dict[str, list[tuple[dt.datetime, dt.datetime]]] = {}
    until = dt.datetime.max.replace(tzinfo=dt.UTC)
    for index, past in enumerate(deployments):
        for name in _plain_services(past):
            since = _first_seen(deployments[index:], name) or until
            lifetimes.setdefault(name, []).append((since, until))
        until = past.created_at
    for name, spans in lifetimes.items():
        yield [
            record.id
            for record in _left_by(view, name)
            if any(since <= record.created_at < until for since, until in spans)
        ]


def _plain_services(past: Deployment) -> list[str]:
    """Return the name of each plain Redis that was removed with the stack after `past`."""
    removed = contents.unpack(past).at_removal
    return [spec.name for spec in removed.services if _is_plain(spec)] if removed else []


def _is_plain(spec: ServiceSpec) -> bool:
    return local_volumes.may_be_cache(spec) and VOLUMES not in spec.labels


def _first_seen(deployments: Sequence[Deployment], name: str) -> dt.datetime | None:
    """Return when the first of `deployments` began that had the last service called `name`."""
    seen = [
        (step.service_id, past.created_at)
        for past in deployments
        for step in past.steps
        if step.name == name and step.service_id
    ]
    return min((began for id, began in seen if id == seen[0][0]), default=None)


def _left_by(view: View, service: str) -> list[VolumeRecord]:
    """Return the unused anonymous volumes of the services with this name, the oldest first."""
    found = view.find(VolumeRecord, anonymous_of=service.lower())
    unused = (record for record in found if not consumers.services_mounting(view, record.id))
    return sorted(unused, key=lambda record: record.created_at)
