"""Lets a rollback skip specs that have never worked. Does no I/O.

A deployment stores all services, but its success says nothing about those that it has left out, or
that were stopped, had no replicas or were crashing before. It does judge all pages of the stack, so
a release that runs and answers with errors is in no verified deployment.
"""

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from common.model.deployment import Deployment, DeploymentStep
from common.model.network import ON_EVERY_NODE, Network
from common.model.secret import Config, Secret
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from manager.deployments import contents, pinned_versions
from manager.deployments.history import list_deployments
from manager.deployments.partial_rollbacks import files_of
from manager.orchestrator.dependencies import dependency_names
from manager.orchestrator.secret_versions import with_version_ids
from manager.queries.stacks import stack_objects
from manager.specs import revisions
from manager.store.view import View

_Part = tuple[str, str]  # the kind and name of a service, network, secret or config
_KINDS: dict[str, type[Network | Secret | Config]] = {
    "network": Network,
    "secret": Secret,
    "config": Config,
}


def with_proven_specs(view: View, target: Deployment, stack: StackSpec) -> StackSpec:
    """Return the `stack` of `target`, in which specs that have never worked are replaced."""
    replacements = _usable_replacements(view, target, stack)
    current_files = set(target.files).difference(pinned_versions.pinned_ids(stack))

    def proven(spec: ServiceSpec) -> ServiceSpec:
        if (other := replacements.get(spec.name)) is None:
            return spec
        copy = pinned_versions.pin_service(view, contents.by_name(view, other), other)
        return replace(_without_pins(copy, current_files), mode=spec.mode)

    return replace(stack, services=tuple(map(proven, stack.services)))


def warnings(before: View, rollback: Deployment) -> Iterator[str]:
    """Name the services to which `rollback` gives another spec than its target has."""
    deployments = list_deployments(before, rollback.stack)
    for target in (one for one in deployments if one.number == rollback.rollback_to):
        replacements = _usable_replacements(before, target, contents.unpack(target).stack)
        for name in (step.name for step in rollback.steps if step.name in replacements):
            yield (
                f"{name} gets a spec that has worked, instead of that of deployment "
                f"{target.number}; see: shoal service history {name}"
            )


def _usable_replacements(
    view: View, target: Deployment, stack: StackSpec
) -> dict[str, ServiceSpec]:
    """Return the specs that replace those of `stack`, by name."""
    steps = {step.name: step for step in target.steps}
    modes = {spec.name: spec.mode.name for spec in stack.services}
    found = {
        service.spec.name: other
        for service in stack_objects(view, target.stack, Service)
        if service.spec.name in modes
        if (other := _replacement(view, service, target, steps.get(service.spec.name)))
        if other.mode.name == modes[service.spec.name]
    }
    if not found:
        return {}
    present = _parts(contents.snapshot_stack(view, target.stack))
    kept = _parts(contents.unpack(target).stack)
    return {name: spec for name, spec in found.items() if _needs(view, spec, present) <= kept}


def _replacement(
    view: View, service: Service, target: Deployment, step: DeploymentStep | None
) -> ServiceSpec | None:
    """Return the nearest spec that has worked, unless the one that `target` has for it has."""
    if step is not None and not target.has_served:
        return None  # who names a failed deployment asks for its own specs
    then = (step and step.applied_at) or target.created_at
    listed = (revisions.current_revision(service), *reversed(service.revisions))
    had = next((revision for revision in listed if revision.at <= then), None)
    if had is None or had.proven_at:
        return None
    known = revisions.history(service)
    [spec] = (spec for revision, spec in known if revision.number == had.number)
    proven = [pair for pair in known if pair[0].proven_at]
    if not proven or any(_vouches_for(other, spec, step) for _, other in proven):
        return None
    if earlier := [other for revision, other in proven if revision.number < had.number]:
        return earlier[0]
    # Revisions of release 0.8.0 have no marks, so a missing one alone shows no failure.
    return proven[-1][1] if _was_left_unready(view, service, target) else None


def _vouches_for(proven: ServiceSpec, spec: ServiceSpec, step: DeploymentStep | None) -> bool:
    """Whether `spec` counts as having worked, because `proven` has."""
    if step is None or step.was_crashing:
        return revisions.has_same_tasks(spec, proven)
    # The other services have got the same variables and secrets, so only new code is in doubt.
    return contents.spec_image(spec) == contents.spec_image(proven)


def _without_pins(copy: ServiceSpec, ids: Collection[str]) -> ServiceSpec:
    """A pin would hide a current version of the target from `contents.rollback_spec`."""
    return with_version_ids(
        copy,
        lambda reference: "" if reference.secret_id in ids else reference.secret_id,
        lambda reference: "" if reference.config_id in ids else reference.config_id,
    )


def _needs(view: View, spec: ServiceSpec, present: set[_Part]) -> set[_Part]:
    """Return the objects that `spec` uses, and that the rollback's target must contain.

    `present` has the parts of the stack, which a rollback may remove.
    """
    copy = contents.by_name(view, spec)
    networks = (each.target for each in copy.task_template.networks)
    used = files_of([copy]) | {("network", name) for name in networks if name not in ON_EVERY_NODE}
    gone = {(kind, name) for kind, name in used if not view.find(_KINDS[kind], name=name.lower())}
    used |= {("service", name) for name in dependency_names(copy)}
    return (used & present) | gone


def _parts(stack: StackSpec) -> set[_Part]:
    return {
        *(("service", each.name.lower()) for each in stack.services),
        *(("network", each.name) for each in stack.networks),
        *(("secret", each.name) for each in stack.secrets),
        *(("config", each.name) for each in stack.configs),
    }


def _was_left_unready(view: View, service: Service, target: Deployment) -> bool:
    """Whether the last deployment of `service` up to `target` has ended without it working."""
    earlier = (one for one in list_deployments(view, target.stack) if one.number <= target.number)
    steps = (step for one in earlier for step in one.steps if step.service_id == service.id)
    last = next(steps, None)
    return last is not None and (last.was_crashing or not last.is_ready)
