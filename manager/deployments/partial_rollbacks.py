"""Limits the automatic rollback of a partial deployment to its own services. Does no I/O."""

import itertools
from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from common.model import project_mounts
from common.model.deployment import OVERTAKEN, Deployment, DeploymentStep
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from common.model.stack_inputs import HeldVariable, lines_in_use, stored_lines
from manager.deployments import carried_steps, contents
from manager.deployments.history import last_successful, sets_variables
from manager.orchestrator.dependencies import dependency_names
from manager.queries.stacks import stack_objects
from manager.specs import local_volumes, revisions
from manager.store.view import View


def target_among_failures(view: View, history: Sequence[Deployment]) -> int:
    """Return the number to go back to, if the services have worked only where others have failed.

    Return 0 for the usual target. The newest deployment of `history` is the one to undo.
    """
    failed, *earlier = history
    if not _is_partial(failed):
        return 0
    returning = carried_steps.returning_steps(failed)
    lacking = {step.name for step in returning if step.is_changed}
    if usual := last_successful(history):
        lacking -= {step.name for step in usual.all_steps}
        earlier = [past for past in earlier if past.number > usual.number]
    names = {step.name for step in returning}
    with_them = (
        past for past in earlier if any(_is_long_running(step, lacking) for step in past.steps)
    )
    return next((past.number for past in with_them if _has_worked_for(view, past, names)), 0)


def _is_partial(deployment: Deployment) -> bool:
    # Those of release 0.8.0 have no mark.
    return contents.unpack(deployment).is_partial or bool(deployment.left_out)


def _is_long_running(step: DeploymentStep, names: Collection[str]) -> bool:
    return step.name in names and not step.is_one_time


def _has_worked_for(view: View, past: Deployment, names: Collection[str]) -> bool:
    # If no other service is to blame, their own pages may have failed, which no proof covers.
    if all(step.is_ready for step in past.steps if step.name not in names):
        return False
    return all(_is_proven(view, step) for step in past.steps if _is_long_running(step, names))


def _is_proven(view: View, step: DeploymentStep) -> bool:
    service = view.get(Service, step.service_id)
    if service is None or step.is_pending:
        return False
    known = (*service.revisions, revisions.current_revision(service))
    return any(revision.proven_at for revision in known if revision.number == step.revision)


def narrow(
    view: View, whole: StackSpec, history: Sequence[Deployment], target: Deployment
) -> StackSpec:
    """Return the part of the rollback `whole` that undoes the newest deployment of `history`."""
    failed = replace(history[0], steps=carried_steps.returning_steps(history[0]))
    if not _is_partial(failed):
        return whole
    working = _working_services(view, failed, history[1:], whole)
    # A stopped one needs a step, which starts it.
    own = {step.name for step in failed.steps if step.starts or step.name not in working}
    present = contents.snapshot_stack(view, whole.name).services
    shared = own & (_shared_dependencies(failed, present, whole) | working)
    services = tuple(spec for spec in whole.services if spec.name in own - shared)
    files = files_of(services)
    files.update((part.kind, part.name) for part in contents.unpack(failed).parts)
    attached = {each.target for spec in services for each in spec.task_template.networks}
    # The compose file and the variables keep what was deployed for the others meanwhile.
    since = (past for past in history[1:] if past.number > target.number)
    last = next((past for past in since if not _has_tried(past, own - shared)), target)
    setter = _overtaken_setter(history, last, own)
    stack = contents.unpack(last).stack
    if setter is not None:
        stack = _with_held_variables(setter, stack, own - shared)
    return replace(
        stack,
        services=(*services, *(spec for spec in present if spec.name in shared)),
        left_out=tuple(spec for spec in present if spec.name not in own),
        networks=tuple(network for network in whole.networks if network.name in attached),
        secrets=tuple(secret for secret in whole.secrets if ("secret", secret.name) in files),
        configs=tuple(config for config in whole.configs if ("config", config.name) in files),
        credentials={name: login for name, login in whole.credentials.items() if name in own},
    )


def _overtaken_setter(
    history: Sequence[Deployment], last: Deployment, own: Collection[str]
) -> Deployment | None:
    """Return the `stack env` after `last` whose values have not failed, and are used by others."""
    found = None
    previous = last
    for past in (past for past in reversed(history[1:]) if past.number > last.number):
        if past.state != OVERTAKEN or not sets_variables(past, previous):
            break
        if any(step.is_changed and step.name not in own for step in past.steps):
            found = past
        previous = past
    return found


def _with_held_variables(
    setter: Deployment, before: StackSpec, returning: Collection[str]
) -> StackSpec:
    """Return the stack of `setter`, in which the `returning` keep the values of `before`."""
    stack = contents.unpack(setter).stack
    old, new = before.inputs, stack.inputs
    if old is None or new is None:
        return before
    names = (name for name in returning if _has_tried(setter, [name]))
    keys = sorted(name.removeprefix(f"{stack.name}_") for name in names)
    held = [line for line in new.held if line.service not in keys]
    for key in keys:
        used, stored = lines_in_use(key, old), stored_lines(key, new)
        for path, name in sorted(used | stored):
            unset = HeldVariable(service=key, path=path, name=name, is_unset=True)
            if (line := used.get((path, name), unset)) != stored.get((path, name), unset):
                held.append(line)
    untrusted = {line.name for line in held}.intersection(old.untrusted).union(new.untrusted)
    return replace(stack, inputs=replace(new, held=tuple(held), untrusted=tuple(sorted(untrusted))))


def _shared_dependencies(
    failed: Deployment, present: Sequence[ServiceSpec], whole: StackSpec
) -> set[str]:
    """Return the dependencies that `failed` has found as they are, and that other services need."""
    own = {step.name for step in failed.steps}
    of_own = _needed_by((spec for spec in present if spec.name in own), present)
    of_others = _needed_by((spec for spec in present if spec.name not in own), present)
    returning = {spec.name for spec in whole.services} - of_own
    return {step.name for step in failed.steps if not step.is_changed} & (of_others - returning)


def _working_services(
    view: View, failed: Deployment, earlier: Sequence[Deployment], whole: StackSpec
) -> set[str]:
    """Return the services with data that `failed` has found working, and what only they brought.

    The target may have an older release, which must not start on the data of the present one.
    Any dependency may have data. A job has none, and goes back with the code that it belongs to.
    """
    # A correction answers for the changes of the deployments that it has overtaken.
    overtaken = itertools.takewhile(lambda past: past.state == OVERTAKEN, earlier)
    applied = (step for past in overtaken for step in past.steps if not step.is_pending)
    inherited = {step.name for step in applied if step.is_changed}
    found = [step for step in failed.steps if not step.is_changed and step.name not in inherited]
    own = {step.name for step in failed.steps}
    asked = contents.unpack(failed).stack.services
    needed = _needed_by((spec for spec in asked if spec.name in own), asked)
    proven = {step.name for step in found if _is_proven(view, step)}
    kept = proven & (needed | _blameless_with_data(view, failed, proven))
    working = [spec for spec in asked if spec.name in kept and not spec.mode.is_job]
    brought = _needed_by(working, asked) - {spec.name for spec in whole.services}
    return {spec.name for spec in working} | (brought & {step.name for step in found})


def _blameless_with_data(view: View, failed: Deployment, proven: set[str]) -> set[str]:
    """Return the services with data that are not suspected of having failed the deployment."""
    own = {step.name for step in failed.steps}
    services = [each for step in failed.steps if (each := view.get(Service, step.service_id))]
    stateful = {each.spec.name for each in services if local_volumes.is_stateful(each)}
    writing = {each.spec.name for each in services if local_volumes.writes_data(each)}
    jobs = {each.spec.name for each in services if each.spec.mode.is_job}
    completed = jobs & {step.name for step in failed.steps if step.is_ready and not step.is_changed}
    # No proof covers pages or later crashes, so an app with uploads can be to blame after all.
    suspects = (own - proven - completed) or (own - stateful) or own
    return (stateful | writing) - suspects


def _needed_by(users: Iterable[ServiceSpec], present: Sequence[ServiceSpec]) -> set[str]:
    unseen = {spec.name.lower(): spec for spec in present}
    queue = list(users)
    while queue:
        queue += [unseen.pop(name) for name in dependency_names(queue.pop()) if name in unseen]
    return {spec.name for spec in present if spec.name.lower() not in unseen}


def _has_tried(deployment: Deployment, names: Collection[str]) -> bool:
    return any(step.is_changed and step.name in names for step in deployment.steps)


def dropped_services(view: View, spec: StackSpec) -> list[Service]:
    """Return the failed deployment's services that the target lacks. `spec` is from `narrow`."""
    staying = {service.name for service in (*spec.services, *(spec.left_out or ()))}
    deployed = stack_objects(view, spec.name, Service)
    return [service for service in deployed if service.spec.name not in staying]


def files_of(services: Iterable[ServiceSpec]) -> set[tuple[str, str]]:
    """Return the kind and the name of each secret and config that `services` use."""
    files: set[tuple[str, str]] = set()
    for container in filter(None, (spec.task_template.container_spec for spec in services)):
        files.update(("secret", reference.secret_name) for reference in container.secrets)
        files.update(("config", reference.config_name) for reference in container.configs)
        mounts = project_mounts.from_spec(container)
        files.update(("secret", name) for mount in mounts for name in mount.secrets)
    return files
