"""Plans the steps of a deployment, and gives their services the new specs."""

import datetime as dt
from collections.abc import Collection

from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.deployment import Deployment, DeploymentStep
from common.model.network import Network
from common.model.secret import Config, Secret
from common.model.service import Service, ServiceSpec
from common.model.stack import StackObjectChange, StackSpec
from common.model.task import Task
from common.readiness_verdict import VerdictState
from manager.api import stack_stop, stacks
from manager.api.stacks import StackChanges
from manager.deployments import dependent_restarts, replica_counts, service_order, volume_renewal
from manager.deployments.contents import DeploymentContents, matches_task_spec, spec_image
from manager.orchestrator import dependencies, service_conflicts, update
from manager.orchestrator.cron_jobs import start_next_run
from manager.queries import pull_credentials
from manager.queries.stacks import StackObject, is_being_removed, stack_objects
from manager.specs import revisions
from manager.store.view import Tx, View
from manager.verdicts import crash_loops, progress

# In the order of their removal
_KINDS: dict[str, type[StackObject]] = {
    "service": Service,
    "network": Network,
    "secret": Secret,
    "config": Config,
}


def plan_steps(
    view: Tx,
    asked: StackSpec,
    stack: StackSpec,
    parts: StackChanges,
    latest: Deployment | None,
    *,
    runs: bool,
    start: bool = False,
    renews_volumes: Collection[str] = (),
    rollback_to: int = 0,
    only_variables: bool = False,
) -> list[DeploymentStep]:
    """Return a step for each service in `asked`. All of them are held.

    `stack` has their complete specs, and `parts` the differences to `view`. Without `runs`, no
    one-time service runs, and no service waits for another one.
    """
    old = {one.spec.name: one for one in stack_objects(view, stack.name, Service)}
    complete = {spec.name: spec for spec in stack.services}
    specs = [complete[spec.name] for spec in asked.services]
    differs = dependent_restarts.effective_changes(parts)
    changed = {part.name for part in differs if part.kind == "service"}
    renewed = {
        spec.name: volumes
        for spec in specs
        if spec.name in renews_volumes
        if (volumes := volume_renewal.renewable_volumes(old.get(spec.name)))
    }
    for spec in specs if rollback_to else ():
        if volumes := volume_renewal.left_by_rollback(view, rollback_to, old.get(spec.name)):
            renewed[spec.name] = volumes
    changed |= renewed.keys()
    started = {name for name, service in old.items() if _has_started(view, service)}
    # What the last deployment has left undone is still to do, even if no spec differs by now.
    held = [step for step in latest.steps if step.is_pending] if latest is not None else []
    done = started - {step.name for step in held}
    one_time = {
        spec.name
        for spec in specs
        if runs and service_order.is_one_time_job(spec) and (differs or spec.name not in done)
    }
    if only_variables:
        one_time = {
            name
            for name in one_time
            if name not in done or _runs_for_variables(old[name], complete[name], changed)
        }
    changing = changed | {name for step in held for name in step.awaits}
    # Stopped services take their turns like changed ones, so that none starts before a held one.
    starting = {each.spec.name for each in stack_stop.find_stopped(view, asked) if start}
    changing |= {name for name in starting if not old[name].spec.mode.is_job}
    awaits = service_order.prerequisites(
        specs, old, changed=changing, runs=one_time, started=started
    )
    # If nothing else differs, the crashing services are all that the deployment is about.
    unchanged = old.keys() - changed if differs else set()
    crashing = {name for name in unchanged if _is_crashing(view, old[name], view.now)}
    before = {
        step.name: latest.number if step.is_ready else step.before
        for step in (latest.steps if latest is not None else ())
        if latest is not None
    }
    return [
        replace(
            _seen(DeploymentStep(name=spec.name), old.get(spec.name)),
            is_changed=spec.name in changed,
            is_one_time=spec.name in one_time,
            was_crashing=spec.name in crashing,
            starts=spec.name in starting,
            renewed_volumes=renewed.get(spec.name, ()),
            awaits=awaits[spec.name] if runs else (),
            before=before.get(spec.name, 0) if spec.name in old else 0,
            auth=asked.credentials.get(spec.name),
        )
        for spec in specs
    ]


def _runs_for_variables(job: Service, spec: ServiceSpec, changed: Collection[str]) -> bool:
    """Whether a finished one-time service has to run again for a change of variables."""
    if job.run_skipped:  # its code is older than the data, unless a variable chooses another image
        return spec_image(spec) != spec_image(job.spec)
    # A service that is replaced may lose what the job has set up in it.
    concerned = {spec.name.lower(), *dependencies.dependency_names(spec)}
    return any(name.lower() in concerned for name in changed)


def _is_crashing(view: View, service: Service, now: dt.datetime) -> bool:
    if service.spec.mode.is_job:
        return False
    tasks = progress.evaluate_service(view, service, None).tasks
    return crash_loops.is_crashing(service, tasks, now)


def _has_started(view: View, service: Service) -> bool:
    tasks = view.find(Task, service_id=service.id)
    if service_order.is_one_time_job(service.spec):
        return dependencies.has_completed_all_tasks(service, tasks)
    return not tasks or any(not task.waits_for for task in tasks)


def _seen(step: DeploymentStep, service: Service | None) -> DeploymentStep:
    if service is None:
        return step
    return replace(step, service_id=service.id, revision=revisions.current_revision(service).number)


def no_op_step(service: Service, now: dt.datetime) -> DeploymentStep:
    """Return a step that has left `service` as it is."""
    return _seen(DeploymentStep(name=service.spec.name, applied_at=now), service)


def is_converged(view: View, service: Service, now: dt.datetime) -> bool:
    """Whether a deployment that changes nothing has nothing to do or to wait for in `service`."""
    if service_order.is_one_time_job(service.spec):
        return _has_started(view, service)
    return (
        service.spec.mode.is_job
        or progress.evaluate_service(view, service, now).verdict is VerdictState.READY
    )


def apply_specs(
    tx: Tx,
    ids: IdGenerator,
    deployment: Deployment,
    desired: DeploymentContents,
    names: Collection[str],
    now: dt.datetime,
) -> Deployment:
    """Give the services `names` their specs, and return `deployment` with their new steps.

    What has left the stack is removed with the last service, or when its successor needs that.
    Raises the errors of `Stacks.deploy`.
    """
    # Also if scaled while held.
    stack = replica_counts.with_current_replicas(tx, desired.stack, desired.keep_scale)
    specs, names = {spec.name: spec for spec in stack.services}, set(names)
    due = [step for step in deployment.steps if step.name in names]
    is_last = all(step.name in names for step in deployment.steps if step.is_pending)
    leaving = [
        found
        for kind, type_ in _KINDS.items()
        for part in desired.parts
        if (part.kind, part.action) == (kind, "remove")
        and (found := tx.get(type_, part.id)) is not None
        and not is_being_removed(found)
    ]
    routed = {
        s.name for s in deployment.steps if s.is_pending and service_order.is_routed(specs[s.name])
    }
    for part in leaving:
        if isinstance(part, Service) and (
            is_last
            or (routed and routed <= names and service_order.publishes_proxy_port(part.spec))
            or any(
                service_order.replaces_service(specs[s.name], part.spec, is_created=not s.revision)
                for s in due
            )
        ):
            stacks.remove_stack_object(tx, part)
    restarting = {part.name for part in desired.parts if part.restarts_with}
    written = {
        step.name: _put(
            tx,
            ids,
            step,
            specs[step.name],
            now,
            deployment=deployment,
            restarts=step.name in restarting,
        )
        for step in due
    }
    service_conflicts.check_no_conflicts(tx, *written.values())
    for part in leaving if is_last else ():
        if not isinstance(part, Service):
            stacks.remove_stack_object(tx, part)
    steps = (
        replace(_seen(step, written[step.name]), applied_at=now, auth=None)
        if step.name in written
        else step
        for step in deployment.steps
    )
    return replace(deployment, steps=tuple(steps))


def _put(
    tx: Tx,
    ids: IdGenerator,
    step: DeploymentStep,
    spec: ServiceSpec,
    now: dt.datetime,
    *,
    deployment: Deployment,
    restarts: bool,
) -> Service:
    is_rollback = bool(deployment.rollback_to)
    old = tx.get(Service, step.service_id)
    # As `docker compose up` does, start again what has failed for good.
    force = (
        old is not None
        and (not step.is_changed or matches_task_spec(tx, old, spec))
        and _has_failed(tx, replace(old, stopped_at=None) if step.starts else old, now)
    )
    if old is not None:
        volumes = volume_renewal.volumes_after_step(tx, ids, deployment, step, old)
        if volumes != old.anonymous_volumes:
            old = tx.put(replace(old, anonymous_volumes=volumes))
            force = True
    service = stacks.put_service(tx, ids, spec, old, now, step.auth, force=force or restarts)
    if step.starts:
        service = stack_stop.start_service(tx, service)
    elif old is None and is_rollback:
        service = stack_stop.stop_with_stack(tx, service)
    if update.is_paused(service):  # only the replicas have changed
        service = tx.put(replace(service, update_status=None))
    if is_rollback:
        revision = service.revision
        if old is not None and revision is not None and revision != old.revision:
            # By this cause, `service refresh` knows that it must not bring the image back.
            service = tx.put(replace(service, revision=replace(revision, cause="rollback")))
        return skip_job(tx, service)
    if old is not None and old.run_skipped and not step.is_one_time:
        return skip_job(tx, service)
    is_unchanged = old is not None and old.spec == service.spec
    return rerun_job(tx, service, now) if step.is_one_time and is_unchanged else service


def rehearse_restarts(copy: Tx, ids: IdGenerator, parts: StackChanges) -> None:
    """Restart the services that `parts` name for that, so that a plan shows their new tasks."""
    for part in parts:
        if part.restarts_with and (service := copy.get(Service, part.id)) is not None:
            stacks.put_service(copy, ids, service.spec, service, copy.now, None, force=True)


def apply_registry_auth(tx: Tx, deployment: Deployment, asked: StackSpec) -> Deployment:
    """Give the logins in `asked` to the written services, and return them in the held steps."""

    def give(step: DeploymentStep) -> DeploymentStep:
        if (auth := asked.credentials.get(step.name)) is None:
            return step
        if step.is_pending:
            return replace(step, auth=auth)
        if (service := tx.get(Service, step.service_id)) is not None:
            tx.put(pull_credentials.with_credentials(service, auth))
        return step

    return replace(deployment, steps=tuple(map(give, deployment.steps)))


def rerun_job(tx: Tx, service: Service, now: dt.datetime) -> Service:
    """Start another run of `service`, if it is a one-time service."""
    if service.job_status is None or not service_order.is_one_time_job(service.spec):
        return service
    status = start_next_run(service.job_status, now, None)
    return tx.put(replace(service, job_status=status, run_skipped=False))


def _has_failed(view: View, service: Service, now: dt.datetime) -> bool:
    if service.spec.mode.is_job:
        return False
    ended = progress.tasks_not_restarted(progress.evaluate_service(view, service, now).tasks)
    return any(progress.is_exit_a_failure(service, task) for task in ended)


def skip_job(tx: Tx, service: Service) -> Service:
    """Keep `service` from running, if it is a one-time service that still has work to do."""
    if not service_order.is_one_time_job(service.spec) or _has_started(tx, service):
        return service
    return tx.put(replace(service, run_skipped=True))


def with_stored_ids(view: View, parts: StackChanges) -> StackChanges:
    """Return the `parts` of a rehearsal with the ids in `view`. A held new service has none."""

    def stored(part: StackObjectChange) -> StackObjectChange:
        if part.action == "remove" or part.kind not in _KINDS:
            return part
        found = view.find(_KINDS[part.kind], name=part.name)
        return replace(part, id=found[0].id if found else "")

    return tuple(map(stored, parts))
