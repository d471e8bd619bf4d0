"""Chooses the specs that `stack env` starts from. Does no I/O.

It repeats a deployment that has not succeeded, because the variable may be what that has lacked.
But it undoes no repair, and no rollback of a release.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from common.model.deployment import SUCCEEDED, Deployment
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from manager.deployments import contents, history, pinned_versions
from manager.queries.stacks import stack_objects
from manager.specs import revisions
from manager.store.view import View


def pending_specs(view: View, deployments: Sequence[Deployment]) -> tuple[ServiceSpec, ...]:
    """Return the services with which to repeat the newest deployment, unless it has succeeded."""
    if not deployments or deployments[0].state == SUCCEEDED:
        return ()
    last = deployments[0]
    present = _services(view, last.stack)
    repeated = {step.name for step in last.steps if step.is_pending}
    repeated.update(name for name, service in present.items() if _has_rolled_itself_back(service))
    repeated -= _given_up(view, deployments)
    return tuple(
        spec if spec.name in repeated else contents.by_name(view, present[spec.name].spec)
        for spec in contents.unpack(last).stack.services
        if spec.name in repeated or spec.name in present
    )


def with_pinned_versions(view: View, spec: StackSpec) -> StackSpec:
    """Only a checkout gives a service the secrets and configs that it was left without."""
    deployments = history.list_deployments(view, spec.name) if spec.checkout is None else []
    if not deployments:
        return spec
    copy = contents.unpack(deployments[0]).stack
    present, given_up = _services(view, spec.name), _given_up(view, deployments)
    services = tuple(
        pinned_versions.pin_service(view, stored, present[stored.name].spec)
        if stored.name in given_up and stored.name in present
        else stored
        for stored in copy.services
    )
    copy = replace(copy, services=services)
    return pinned_versions.inherit_unless_rotated(view, spec, copy, deployments[0].files)


def _given_up(view: View, deployments: Sequence[Deployment]) -> set[str]:
    """Return the services whose release has rolled itself back, and those that wait for it.

    Other variables alone are no release: the stack has stored them, so its services get them.
    """
    last = deployments[0]
    present = _services(view, last.stack)
    names = {
        spec.name
        for spec in contents.unpack(last).stack.services
        if spec.name in present and _has_rolled_itself_back(present[spec.name])
        if contents.spec_image(spec) != contents.spec_image(present[spec.name].spec)
        or not history.differs_only_in_variables(deployments)
    }
    held = [step for step in last.steps if step.is_pending]
    while behind := {step.name for step in held if not names.isdisjoint(step.awaits)} - names:
        names |= behind
    return names


def _services(view: View, stack: str) -> dict[str, Service]:
    return {service.spec.name: service for service in stack_objects(view, stack, Service)}


def _has_rolled_itself_back(service: Service) -> bool:
    return revisions.since_last_change(service)[0].cause == revisions.FAILED_UPDATE
