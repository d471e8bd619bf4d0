"""Keeps the earlier specs of a service, for `service history` and `rollback --to`.

Each change of the spec starts a new revision. The only exception is a change of the numbers in
`mode`, such as the replicas: a service that is scaled often would soon have no useful history.
Earlier specs are stored compressed in the service: at most 10, with at most 32 KiB together. So the
service remains small, which is important because it is written with each change and in each
snapshot.
"""

import datetime as dt
import functools
import zlib
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from common.errors import Invalid
from common.model.service import Revision, Service, ServiceSpec
from common.model.task import TaskSpec
from manager.specs import extensions

FAILED_UPDATE = "rollback of a failed update"  # cause of a revision, given by the orchestrator
KEPT = 10
KEPT_BYTES = 32 * 1024

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(ServiceSpec)


def initial_revision(by: str, now: dt.datetime) -> Revision | None:
    """Return the revision to store in a new service."""
    return Revision(number=1, at=now, cause="create", by=by) if by else None


def with_new_revision(
    service: Service, spec: ServiceSpec, cause: str, now: dt.datetime, by: str = ""
) -> Service:
    """Return `service` with the new `spec`, and store the old one as a revision.

    `cause` describes the change, such as "update". If only the number of replicas changes, there is
    no new revision.
    """
    if replace(spec, mode=service.spec.mode) == service.spec:
        return replace(service, spec=spec)
    old = current_revision(service)
    kept = (*service.revisions, replace(old, packed=_pack(service.spec)))
    number = Revision(number=old.number + 1, at=now, cause=cause, by=by)
    return replace(service, spec=spec, revision=number, revisions=_newest(kept))


def map_previous_specs(service: Service, change: Callable[[ServiceSpec], ServiceSpec]) -> Service:
    """Return `service` with `change` applied to the spec of each earlier revision."""
    kept = (replace(one, packed=_pack(change(_unpack(one)))) for one in service.revisions)
    return replace(service, revisions=_newest(tuple(kept)))


def current_revision(service: Service) -> Revision:
    """Return the current revision of `service`."""
    if service.revision is not None:
        return service.revision
    return Revision(number=1, at=service.created_at, cause="create")


def history(service: Service) -> list[tuple[Revision, ServiceSpec]]:
    """Return the current revision and the earlier ones with their specs, newest first."""
    earlier = [(one, _unpack(one)) for one in service.revisions]
    return [(current_revision(service), service.spec), *reversed(earlier)]


def since_last_change(service: Service) -> list[Revision]:
    """Return the revisions since the last change of `service`, oldest first.

    Forced restarts, and new versions of secrets and configs, do not count as changes.
    """
    wanted, found = comparable_task_spec(service.spec.task_template), [current_revision(service)]
    for one in reversed(service.revisions):
        spec = _unpack(one)
        rest = replace(spec, task_template=service.spec.task_template, mode=service.spec.mode)
        is_same = rest == service.spec and comparable_task_spec(spec.task_template) == wanted
        if not is_same or found[0].cause == FAILED_UPDATE:
            break
        found.insert(0, one)
    return found


def comparable_task_spec(spec: TaskSpec) -> TaskSpec:
    """Return `spec` without its count of forced restarts, and the ids of secrets and configs."""
    if (container := spec.container_spec) is not None:
        container = replace(
            container,
            secrets=tuple(replace(one, secret_id="") for one in container.secrets),
            configs=tuple(replace(one, config_id="") for one in container.configs),
        )
    return replace(spec, container_spec=container, force_update=0)


def spec_before_update(service: Service) -> ServiceSpec | None:
    """Return the spec from before the last update or rollback, or None if it is not known."""
    status = service.update_status
    if service.previous_spec is None and status is not None and "rollback" in status.state:
        # After the rollback of a failed update, only the revisions have the failed spec.
        return _unpack(service.revisions[-1]) if service.revisions else None
    return service.previous_spec


def spec_at_revision(service: Service, number: int) -> ServiceSpec:
    """Return the spec of an earlier revision. Raises Invalid."""
    name, now = service.spec.name, current_revision(service).number
    if number == now:
        raise Invalid(f"service {name} is in revision {number} already; name an earlier one")
    for one in service.revisions:
        if one.number == number:
            return _unpack(one)
    kept = ", ".join(str(one.number) for one in service.revisions) or "none"
    raise Invalid(f"service {name} has no earlier revision {number}; kept: {kept}")


def rollback_spec(service: Service, spec: ServiceSpec) -> ServiceSpec:
    """Return the spec that `service` gets when it is rolled back to the earlier `spec`.

    If `spec` is autoscaled, the service keeps its current number of replicas, because the load may
    have changed.
    """
    if extensions.parse_stored(spec).autoscale is None:
        return spec
    return replace(spec, mode=service.spec.mode)


def _pack(spec: ServiceSpec) -> bytes:
    return zlib.compress(_encoder.encode(spec))


def _unpack(revision: Revision) -> ServiceSpec:
    return _decode(revision.packed)


@functools.lru_cache(maxsize=64)  # a rollback compares each task with the same spec
def _decode(packed: bytes) -> ServiceSpec:
    return _decoder.decode(zlib.decompress(packed))


def _newest(kept: tuple[Revision, ...]) -> tuple[Revision, ...]:
    kept = kept[-KEPT:]
    while sum(len(one.packed) for one in kept) > KEPT_BYTES:
        kept = kept[1:]
    return kept
