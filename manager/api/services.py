"""Reads, creates, changes and removes services."""

import datetime as dt
from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet

import msgspec
from msgspec.structs import replace

from common.clock import Clock
from common.cpu_offload import run_cpu_bound
from common.docker.list_filters import has_label, id_matches
from common.errors import Invalid, NotFound, NotSupported
from common.ids import IdGenerator
from common.model import extension_labels
from common.model.access_control import AccessRole
from common.model.base import Model
from common.model.caller_context import non_admin_caller
from common.model.image import RegistryAuth
from common.model.node import Node, NodeState
from common.model.service import (
    JobStatus,
    ReplicatedService,
    Revision,
    Service,
    ServiceMode,
    ServiceSpec,
    UpdateConfig,
    UpdateStatus,
)
from common.model.task import Task, TaskState
from manager.access.authorization import authorize_new_names
from manager.access.label_permissions import without_sources
from manager.api import admission, ingress_network, service_warnings, sidecar_checks
from manager.api.list_filters import Filters, Test, apply_filters, parse_filter_choice
from manager.audit.storage import current_author
from manager.deployments import (
    data_losses,
    removed_stacks,
    version_changes,
    volume_claims,
    volume_renewal,
)
from manager.deployments.one_off_jobs import check_no_conflicting_run
from manager.orchestrator import update, way_back
from manager.orchestrator.cron_jobs import start_next_run
from manager.orchestrator.job_time_limit import was_aborted
from manager.orchestrator.service_conflicts import check_no_conflicts
from manager.queries import plain_paths, pull_credentials, visibility
from manager.queries.lookup import check_version, resolve
from manager.routes import protection_warnings, validation
from manager.specs import defaults, extensions, revisions
from manager.specs.backup_job_names import backup_job_name, restore_job_name
from manager.specs.local_volumes import max_concurrent_tasks, volume_mounts
from manager.store.node_version_checks import cluster_supports
from manager.store.store import Store, Tx, View
from manager.volume_rules import replica_changes

PREDEFINED = ("bridge", "host", "none", "null")
_STEPS_A_VOLUME = 200
_FAILED = revisions.FAILED_UPDATE


class ServiceStatus(Model, frozen=True, kw_only=True):
    """The numbers of a service's tasks: running, wanted and completed."""

    running_tasks: int = msgspec.field(default_factory=int)
    desired_tasks: int = msgspec.field(default_factory=int)
    completed_tasks: int = msgspec.field(default_factory=int)


class Services:
    """Reads, creates, changes and removes services. Hides services that are being removed."""

    def __init__(self, store: Store, ids: IdGenerator, clock: Clock) -> None:
        self._store = store
        self._ids = ids
        self._clock = clock

    def list(self, filters: Filters) -> Sequence[Service]:
        """Return the services that pass the filters. Raises Invalid for a wrong filter."""
        return apply_filters(_live(self._store.view()), filters, _TESTS)

    def get(self, ref: str) -> Service:
        """Return the service with this name, id or start of an id.

        Raises NotFound, or Invalid if several match.
        """
        return find_service(self._store.view(), ref)

    def describe(self, service: Service) -> Service:
        """Return `service` as clients see it: with its address on the ingress network."""
        return ingress_network.with_virtual_ip(self._store.view(), service)

    def with_defaults(self, service: Service) -> Service:
        """Return `service` with the default values that apply where its spec has none."""
        return defaults.with_defaults(service)

    def warnings(self, id: str) -> Sequence[str]:
        """Return warnings for the user who has just created or changed the service."""
        view = self._store.view()
        service = view.get(Service, id)
        return service_warnings.collect_warnings(view, service) if service is not None else ()

    def exposure_warnings(self, before: View, ids: Sequence[str]) -> Sequence[str]:
        """Return what these services' routes have lost since `before`, and their plain paths."""
        view = self._store.view()
        services = list(filter(None, (view.get(Service, id) for id in ids)))
        lost = protection_warnings.warnings(before, view, services)
        return [*lost, *plain_paths.warnings(view, services)]

    async def compute_warnings(self, service: Service, before: View) -> Sequence[str]:
        """Return the warnings of a change. With many volumes, calculate them in a thread."""
        mounts = volume_mounts(service.spec.task_template)
        volumes = sum(
            max_concurrent_tasks(service) if "{{" in mount.source else 1 for mount in mounts
        )
        return await run_cpu_bound(
            volumes * _STEPS_A_VOLUME,
            lambda: [
                *self.warnings(service.id),
                *self.exposure_warnings(before, [service.id]),
                *volume_renewal.warnings(before, None, [service]),
            ],
        )

    def history(self, ref: str) -> Sequence[tuple[Revision, ServiceSpec]]:
        """Return the revisions of a service, newest first.

        Raises NotFound, or Invalid if several services match.
        """
        found, caller = revisions.history(self.get(ref)), non_admin_caller()
        if caller is None or caller.role is AccessRole.DEPLOY:
            return found
        return [(revision, without_sources(spec)) for revision, spec in found]

    def task_counts(self, services: Iterable[Service] | None = None) -> dict[str, ServiceStatus]:
        """Return the task counts of `services`, or of all services, by service id."""
        view = self._store.view()
        down = {node.id for node in view.find(Node) if node.status.state is NodeState.DOWN}
        return {
            service.id: count_service_tasks(service, view.find(Task, service_id=service.id), down)
            for service in (_live(view) if services is None else services)
        }

    async def create(self, spec: ServiceSpec, auth: RegistryAuth | None = None) -> Service:
        """Create a service. Without a name, it gets a random one, as with Docker.

        `auth` are the credentials for pulling its image. Raises Invalid, NotSupported, NotFound
        (such as a missing network), or Conflict (name or port in use).
        """
        id, write = await self.prepare_create(spec, auth)
        await self._store.update(write)
        return self._read_back(id)

    async def prepare_create(
        self, spec: ServiceSpec, auth: RegistryAuth | None = None
    ) -> tuple[str, Callable[[Tx], None]]:
        """Return the id of a new service, and the transaction that creates it.

        This method and the transaction raise the errors of `create`.
        """
        if not spec.name:
            taken = {service.spec.name for service in _live(self._store.view())}
            spec = msgspec.structs.replace(spec, name=self._ids.new_name(taken))
        spec = await admission.admit_service(spec)
        id = self._ids.new()

        def write(tx: Tx) -> None:
            authorize_new_names(tx, [(Service, spec)])
            created = store_new_service(tx, id, spec, self._clock.now(), auth)
            check_no_conflicts(tx, created)
            sidecar_checks.check_pairs(tx, created)

        return id, write

    async def update(
        self,
        ref: str,
        version: int,
        spec: ServiceSpec,
        rollback: str = "",
        rollback_to: int | None = None,
        auth: RegistryAuth | None = None,
        auth_from: str = "",
    ) -> Service:
        """Change a service: give it a new spec, or return to an earlier one.

        `rollback` = "previous" returns to the previous spec, and `rollback_to` to the revision with
        this number. `version` is the version of the service that the caller has read. Raises
        Conflict if the spec has changed since then. Other changes, which the cluster itself makes,
        do not matter.

        `auth` are the credentials for pulling the image. Without them, `auth_from` says which
        existing credentials apply: those of the current spec ("spec"), or those of the previous one
        ("previous-spec"). Also raises the errors of `create`.
        """
        write = await self.prepare_update(
            ref, version, spec, rollback, rollback_to, auth, auth_from
        )
        return self._read_back(await self._store.update(write))

    async def prepare_update(
        self,
        ref: str,
        version: int,
        spec: ServiceSpec,
        rollback: str = "",
        rollback_to: int | None = None,
        auth: RegistryAuth | None = None,
        auth_from: str = "",
    ) -> Callable[[Tx], str]:
        """Return the transaction with which `update` changes the service.

        The transaction returns the service's id. This method and the transaction raise the errors
        of `update`.
        """
        if rollback not in ("", "previous"):
            raise Invalid(f"rollback = {rollback!r} is not known; use previous or none")
        if auth_from not in pull_credentials.SOURCES:
            raise Invalid(
                f"registryAuthFrom = {auth_from!r} is not known; use spec or previous-spec"
            )
        if rollback and rollback_to is not None:
            raise Invalid("rollback and rollbackTo cannot be combined; give one of them")
        back = bool(rollback) or rollback_to is not None
        if not back:
            spec = await admission.admit_service(spec)

        def write(tx: Tx) -> str:
            service = find_service(tx, ref)
            check_version(f"service {service.spec.name}", service, version)
            now = self._clock.now()
            if back:
                changed = _rolled_back(tx, service, rollback_to, now)
                check_no_conflicting_run(tx, service, changed)
                changed = _run_again(changed, now, forced=False)
                _store_change(tx, service, _with_credentials(changed, service, auth, auth_from))
            else:
                changed = store_service_update(tx, service, spec, now, auth, auth_from)
            check_no_conflicts(tx, changed)
            sidecar_checks.check_pairs(tx, changed)
            return service.id

        return write

    async def remove(self, ref: str) -> None:
        """Remove a service. Users no longer see it, and its tasks are stopped afterwards."""

        def write(tx: Tx) -> None:
            service = find_service(tx, ref)
            validation.check_proxy_removal(tx, service)
            mark_service_removed(tx, service)
            removed_stacks.retire_if_empty(tx, service.spec.labels.get(extension_labels.STACK, ""))

        await self._store.update(write)

    def _read_back(self, id: str) -> Service:
        service = self._store.view().get(Service, id)
        if service is None:  # another client removed the service just after its creation
            raise NotFound(f"service {id} not found")
        return service


def find_service(view: View, ref: str) -> Service:
    """Return the service with this name, id or start of an id, unless it is being removed.

    Raises NotFound, Invalid.
    """
    if (found := view.get(Service, ref)) is not None and not found.pending_delete:
        return found
    return resolve(
        "service", ref, filter(visibility.is_visible, _live(view)), lambda one: (one.spec.name,)
    )


def mark_service_removed(tx: Tx, service: Service) -> None:
    """Mark a service as removed, and the jobs that the cluster created for its backups and runs.

    These jobs would otherwise keep the networks, secrets and configs of a stack in use.
    """
    name = service.spec.name
    tx.put(replace(service, pending_delete=True))
    for run in tx.find(Service, run_of=name):
        tx.put(replace(run, pending_delete=True))
    for job_name in (backup_job_name(name), restore_job_name(name)):
        for job in tx.find(Service, name=job_name.lower()):
            if job.spec.labels.get(extension_labels.BACKUP_OF) == name:
                tx.put(replace(job, pending_delete=True))


def store_new_service(
    tx: Tx, id: str, spec: ServiceSpec, now: dt.datetime, auth: RegistryAuth | None = None
) -> Service:
    """Store a new service with a checked spec. `auth` are the credentials for pulling its image.

    Raises Invalid, NotFound (such as a missing network) and Conflict.
    """
    full = admission.resolve_spec(tx, spec)
    first = revisions.initial_revision(current_author(), now)
    made = Service(
        id=id, spec=full, created_at=now, job_status=_first_run(full, now), revision=first
    )
    made = _with_order_origin(tx, made, spec)
    _check_volumes(tx, None, made)
    return tx.put(made if auth is None else pull_credentials.with_credentials(made, auth))


def store_service_update(
    tx: Tx,
    service: Service,
    spec: ServiceSpec,
    now: dt.datetime,
    auth: RegistryAuth | None = None,
    auth_from: str = "",
) -> Service:
    """Change the spec of `service`, and store the credentials for pulling its image.

    If `spec` changes nothing, this still stores the credentials. It also clears the status of a
    paused update or a completed rollback.

    For `auth` and `auth_from`, see `Services.update`. Raises the errors of `store_new_service`, and
    NotSupported for fields that cannot change.
    """
    changed = _updated(tx, service, spec, now)
    check_no_conflicting_run(tx, service, changed)
    if changed is not service:
        forced = service.spec.task_template.force_update != spec.task_template.force_update
        changed = _run_again(changed, now, forced=forced)
    changed = _with_order_origin(tx, changed, spec)
    return _store_change(tx, service, _with_credentials(changed, service, auth, auth_from))


def _with_order_origin(tx: Tx, service: Service, sent: ServiceSpec) -> Service:
    """Note whether `sent` has named the stored order. Docker's clients expect one in any case."""
    stored = service.spec.update_config or UpdateConfig()
    is_default = bool(stored.order) and not (sent.update_config or stored).order
    revision = revisions.current_revision(service)
    if is_default == revision.has_default_order or not cluster_supports(tx, "default_order"):
        return service
    return replace(service, revision=replace(revision, has_default_order=is_default))


def _store_change(tx: Tx, old: Service, new: Service) -> Service:
    _check_volumes(tx, old, new)
    stored = tx.put(new)
    replica_changes.gather_at_home(tx, stored)
    return stored


def _check_volumes(tx: Tx, old: Service | None, new: Service) -> None:
    volume_claims.claim_volumes(tx, old, new)
    replica_changes.check_database_scale(tx, old, new)


def _with_credentials(
    changed: Service, before: Service, auth: RegistryAuth | None, source: str
) -> Service:
    if auth is None:
        # The stored login may be an admin's, which opens the repositories of all stacks.
        may_move = non_admin_caller() is None
        return pull_credentials.inherit(changed, before, source, may_move=may_move)
    return pull_credentials.with_credentials(changed, auth)


def _live(view: View) -> Iterable[Service]:
    return [service for service in view.find(Service) if not service.pending_delete]


def _updated(tx: Tx, service: Service, spec: ServiceSpec, now: dt.datetime) -> Service:
    full = admission.resolve_spec(tx, _with_current_scale(service, spec), service.id)
    if full.name != service.spec.name:
        raise NotSupported(
            f"renaming services is not supported: {service.spec.name} to {full.name}; "
            "create a new service"
        )
    if full.mode.name != service.spec.mode.name:
        raise NotSupported(
            f"service mode change is not allowed ({service.spec.mode.name} to {full.mode.name}); "
            "remove the service first, or give the new one another name"
        )
    if full == service.spec:
        # Clear the status of a paused update, so that the update continues. Also clear the status
        # of a rollback, because the user has now asked for the current spec: clients would report
        # the end of the rollback as a failure of this request.
        state = service.update_status.state if service.update_status is not None else ""
        over = "paused" in state or state.startswith("rollback")
        if service.spec.mode.is_job:
            return service
        # Clients compare the spec with the previous one to see whether their change had an effect.
        is_undone = state == "rollback_started"  # never go back to the spec that was rolled back
        previous = service.spec if is_undone else way_back.rollback_target(service, full)
        status = None if over else service.update_status
        return replace(service, update_status=status, previous_spec=previous)
    changed = revisions.with_new_revision(service, full, "update", now, current_author())
    return replace(
        changed,
        previous_spec=way_back.rollback_target(service, full),
        update_status=service.update_status if update.keeps_update_status(service, full) else None,
    )


def _rolled_back(tx: Tx, service: Service, to: int | None, now: dt.datetime) -> Service:
    """Return `service` with a rollback to its previous spec, or to that of revision `to`.

    The spec is checked like a new one. For example, its networks may have been removed by now, and
    its ports may be in use.
    """
    spec = _spec_before(service) if to is None else revisions.spec_at_revision(service, to)
    full = admission.resolve_spec(tx, revisions.rollback_spec(service, spec), service.id)
    if (stack := version_changes.as_stack(tx, full)) is not None:
        version_changes.check_service_rollback(tx, stack)
        data_losses.check_service_rollback(tx, service, stack)
    cause = "rollback" if to is None else f"rollback to {to}"
    changed = revisions.with_restored_revision(service, full, cause, now, current_author())
    changed = replace(changed, previous_spec=service.spec)
    if service.spec.mode.is_job:
        return changed
    status = UpdateStatus(
        state="rollback_started", started_at=now, message="manually requested rollback"
    )
    return replace(changed, update_status=status)


def _spec_before(service: Service) -> ServiceSpec:
    """Return the spec to roll back to. Raises Invalid if there is none.

    This is usually `previous_spec`. But an update that changed nothing has set `previous_spec` to
    the current spec. In this case, return the spec of the last revision that differs from the
    current one and has not failed.
    """
    name = service.spec.name
    if service.previous_spec not in (None, service.spec):
        return service.previous_spec
    if service.previous_spec is not None and (found := _last_kept(service, _FAILED)):
        return found[1]
    text = f"service {name} does not have a previous spec to roll back to"
    if revisions.current_revision(service).cause == _FAILED:
        text += ": its failed update is rolled back already"
    if found := _last_kept(service, _FAILED, "rollback"):
        text += (
            f"; `service history {name}` lists earlier ones, and `service rollback --to "
            f"{found[0].number} {name}` brings back the last one that was not rolled back"
        )
    raise Invalid(text)


def _last_kept(service: Service, *rollbacks: str) -> tuple[Revision, ServiceSpec] | None:
    """Return the newest revision that differs from the current one, and that no rollback undid.

    `rollbacks` are the causes of the rollbacks that count. A rollback undoes all revisions since
    the one that it restores: there are several if an update followed a paused one. Proven
    revisions come first.
    """
    kept = list(_kept_revisions(service, rollbacks))
    return next((one for one in kept if one[0].proven_at), kept[0] if kept else None)


def _kept_revisions(
    service: Service, rollbacks: Sequence[str]
) -> Iterator[tuple[Revision, ServiceSpec]]:
    restored: ServiceSpec | None = None
    for revision, stored in revisions.history(service):
        spec = replace(stored, mode=service.spec.mode)
        if restored not in (None, spec):
            continue
        if spec != service.spec:
            yield revision, stored
        restored = spec if revision.cause in rollbacks else None


def _first_run(spec: ServiceSpec, now: dt.datetime) -> JobStatus | None:
    """Return the field `job_status` of a new service with this spec.

    A job starts its first run at once, unless it has a schedule. If the service is not a job, the
    field is None.
    """
    if not spec.mode.is_job:
        return None
    scheduled = extensions.parse_stored(spec).schedule is not None
    return JobStatus() if scheduled else JobStatus(last_execution=now)


def _run_again(service: Service, now: dt.datetime, *, forced: bool) -> Service:
    """Return the changed `service`. If it is a job, start a new run.

    A job with a schedule waits for its next time, unless the user forces a run.
    """
    status = service.job_status
    if status is None:
        return service
    status = replace(status, next_execution=None)
    schedule = extensions.parse_stored(service.spec).schedule
    if schedule is None or forced:
        status = start_next_run(status, now, schedule)
    return replace(service, job_status=status, run_skipped=False)


def _with_current_scale(service: Service, spec: ServiceSpec) -> ServiceSpec:
    """Return `spec`, but let an autoscaled service keep its current number of replicas.

    If `spec` has a number of replicas, this number applies.
    """
    mode = spec.mode.replicated
    unsaid = spec.mode.name == "replicated" and (mode is None or mode.replicas is None)
    if not unsaid or extensions.parse_stored(spec).autoscale is None:
        return spec
    replicas = defaults.replicas(service.spec)
    return replace(spec, mode=ServiceMode(replicated=ReplicatedService(replicas=replicas)))


def count_service_tasks(
    service: Service, tasks: Iterable[Task], down: AbstractSet[str]
) -> ServiceStatus:
    """Count the tasks of `service`. Tasks on nodes in `down` do not count as running."""
    mode = service.spec.mode
    run = service.job_status.job_iteration if service.job_status is not None else None
    of_run = [task for task in tasks if task.job_iteration == run]
    wanted = [task for task in of_run if task.desired_state.to_run]
    running = sum(task.status.is_up and task.node_id not in down for task in wanted)
    completed = sum(
        task.status.state is task.desired_state is TaskState.COMPLETE for task in wanted
    )
    # Count nodes instead of tasks, because a node may have an old and a new task.
    desired = len({task.node_id for task in wanted})
    if service.run_skipped or service.stopped_at:
        desired = 0
    elif mode.replicated_job is not None:
        desired = mode.replicated_job.max_concurrent or 0
    elif mode.global_job is not None:
        # Clients add the completed tasks to this number, so a failure has to stay in it.
        desired = len({task.node_id for task in (*wanted, *filter(_has_failed, of_run))})
        desired -= completed
    elif mode.name == "replicated":
        desired = defaults.replicas(service.spec)
    return ServiceStatus(running_tasks=running, desired_tasks=desired, completed_tasks=completed)


def _has_failed(task: Task) -> bool:
    return task.status.state in (TaskState.FAILED, TaskState.REJECTED) or was_aborted(task)


def _has_mode(service: Service, value: str) -> bool:
    modes = ("replicated", "global", "replicated-job", "global-job")
    return service.spec.mode.name == parse_filter_choice("mode", value, modes)


def _has_runtime(service: Service, value: str) -> bool:
    return (service.spec.task_template.runtime or "container") == value


_TESTS: dict[str, Test[Service]] = {
    "id": lambda service, value: id_matches(value, service.id),
    "name": lambda service, value: service.spec.name.startswith(value),
    "label": lambda service, value: has_label(service.spec.labels, value),
    "mode": _has_mode,
    "runtime": _has_runtime,
}
