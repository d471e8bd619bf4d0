"""Keeps the earlier specs of a service, for `service history` and `rollback --to`.

Each change of the spec starts a new revision. The only exception is a change of the numbers in
`mode`, such as the replicas: a service that is scaled often would soon have no useful history.
Earlier specs are stored compressed in the service: at most 10, with at most 32 KiB together. So the
service remains small, which is important because it is written with each change and in each
snapshot. The revision to which a rollback would go is always kept.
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
    no new revision. One that runs the same tasks as a proven one is proven, too.
    """
    if replace(spec, mode=service.spec.mode) == service.spec:
        return replace(service, spec=spec)
    old = current_revision(service)
    kept = (*service.revisions, replace(old, packed=_pack(service.spec)))
    proven_at = old.proven_at if has_same_tasks(spec, service.spec) else None
    new = replace(old, number=old.number + 1, at=now, cause=cause, by=by, proven_at=proven_at)
    return replace(service, spec=spec, revision=new, revisions=_newest(kept, new))


def with_restored_revision(
    service: Service, spec: ServiceSpec, cause: str, now: dt.datetime, by: str = ""
) -> Service:
    """Do the same as `with_new_revision` for a rollback, which keeps what is known about `spec`."""
    changed = with_new_revision(service, spec, cause, now, by)
    for source, earlier in history(service):
        if is_same_release(earlier, spec):
            restored = replace(
                current_revision(changed),
                proven_at=source.proven_at,
                has_default_order=source.has_default_order,
            )
            return replace(changed, revision=restored)
    return changed


def has_same_tasks(one: ServiceSpec, other: ServiceSpec) -> bool:
    return (one.task_template, one.endpoint_spec) == (other.task_template, other.endpoint_spec)


def is_same_release(one: ServiceSpec, other: ServiceSpec) -> bool:
    """Whether the specs differ at most in replicas, forced restarts and versions of secrets."""
    if replace(one, task_template=other.task_template, mode=other.mode) != other:
        return False
    return comparable_task_spec(one.task_template) == comparable_task_spec(other.task_template)


def is_proven(service: Service) -> bool:
    """Whether the current revision of `service` is known to have worked."""
    return service.revision is not None and service.revision.proven_at is not None


def last_proven(service: Service) -> tuple[Revision, ServiceSpec] | None:
    """Return the newest proven revision before the current one, with its spec."""
    found = next((one for one in reversed(service.revisions) if one.proven_at), None)
    return (found, _unpack(found)) if found else None


def with_proof(service: Service, number: int, now: dt.datetime) -> Service:
    """Return `service` with its revision `number` marked as proven."""
    return _map(service, lambda one: replace(one, proven_at=now) if one.number == number else one)


def without_proof(service: Service) -> Service:
    """Take back the proof of the current revision, also from those with which it shares that."""
    at = current_revision(service).proven_at
    return _map(service, lambda one: replace(one, proven_at=None) if one.proven_at == at else one)


def _map(service: Service, change: Callable[[Revision], Revision]) -> Service:
    earlier = tuple(map(change, service.revisions))
    return replace(service, revision=change(current_revision(service)), revisions=earlier)


def map_previous_specs(service: Service, change: Callable[[ServiceSpec], ServiceSpec]) -> Service:
    """Return `service` with `change` applied to the spec of each earlier revision."""
    kept = (replace(one, packed=_pack(change(_unpack(one)))) for one in service.revisions)
    return replace(service, revisions=_newest(tuple(kept), current_revision(service)))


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
    found = [current_revision(service)]
    for one in reversed(service.revisions):
        if not is_same_release(_unpack(one), service.spec) or found[0].cause == FAILED_UPDATE:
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


def _newest(earlier: tuple[Revision, ...], current: Revision) -> tuple[Revision, ...]:
    """Return the revisions to keep. One whose proof may fall with the current is no way back."""
    proven = (one for one in reversed(earlier) if one.proven_at not in (None, current.proven_at))
    way_back = next(proven, None)
    kept = list(earlier)
    for one in earlier:
        if len(kept) <= KEPT and sum(len(each.packed) for each in kept) <= KEPT_BYTES:
            break
        if one is not way_back:
            kept.remove(one)
    return tuple(kept)
