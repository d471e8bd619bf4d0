"""Lets a partial deployment carry on the work of the one that it overtakes. Does no I/O.

A stack has one running deployment, so that one has to have all unfinished steps. A carried step
keeps the rights of its own sender, and goes back only if that sender has asked for it.
`manager/access/reserved_names.py` says when the overtaking role adds its limits.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from common.model.deployment import RUNNING, Deployment, DeploymentStep
from common.model.network import NetworkSpec
from common.model.secret import ConfigSpec, SecretSpec
from common.model.service import ServiceSpec
from common.model.stack import StackObjectChange, StackSpec
from manager.deployments import contents, pinned_versions
from manager.deployments.contents import DeploymentContents, Sender
from manager.store.node_version_checks import cluster_supports
from manager.store.view import View

S = TypeVar("S", ServiceSpec, NetworkSpec, SecretSpec, ConfigSpec)


class Carried(NamedTuple):
    steps: tuple[DeploymentStep, ...]
    desired: DeploymentContents  # of the new deployment, with what these steps need


def sender_of(deployment: Deployment, name: str = "") -> Sender:
    """Return who has asked for the step `name`, or for the deployment itself."""
    return contents.unpack(deployment).carried.get(name) or Sender(
        by=deployment.by,
        via=deployment.via,
        limited_to=deployment.limited_to,
        rollback_on_failure=deployment.rollback_on_failure,
    )


def returning_steps(failed: Deployment) -> tuple[DeploymentStep, ...]:
    """Return the steps that an automatic rollback takes back."""
    return tuple(step for step in failed.steps if sender_of(failed, step.name).rollback_on_failure)


def carry_on(
    before: View,
    wanted: View,
    earlier: Sequence[Deployment],
    asked: StackSpec,
    desired: DeploymentContents,
) -> Carried:
    """Return what the deployment of `asked` takes over. `wanted` is the result of its rehearsal."""
    if asked.left_out is None or not earlier or earlier[0].state != RUNNING:
        return Carried((), desired)
    # An older leader would apply each step with the rights of the last sender.
    if not cluster_supports(before, "carried_steps"):
        return Carried((), desired)
    running, stored = earlier[0], contents.unpack(earlier[0])
    steps = _unfinished_steps(running, {spec.name for spec in asked.services})
    names = {step.name for step in steps}
    held = {step.name for step in steps if step.is_pending}
    specs = {spec.name: spec for spec in desired.stack.services}
    for spec in (spec for spec in stored.stack.services if spec.name in held):
        is_new = spec.name not in specs  # only a service that exists can keep a version
        specs[spec.name] = spec if is_new else pinned_versions.pin_replaced(before, wanted, spec)
    sent = {(part.kind, part.name) for part in desired.parts}
    leaving = [
        part
        for part in stored.parts
        if part.action == "remove" and (part.kind, part.name) not in sent
        if any(step.is_pending for step in running.steps)  # the last step removes them
    ]
    changes = (part for part in stored.parts if part.kind == "service" and part.name in names)
    stack = replace(desired.stack, services=tuple(specs[name] for name in sorted(specs)))

    def merged(own: Iterable[str] | None, overtaken: Iterable[str] | None) -> tuple[str, ...]:
        kept = (name for name in own or () if name not in held)
        return (*kept, *(name for name in overtaken or () if name in held))

    return Carried(
        steps,
        replace(
            desired,
            stack=_without(stack, leaving),
            parts=(*desired.parts, *changes, *leaving),
            unnumbered=merged(desired.unnumbered, stored.unnumbered),
            keep_scale=merged(desired.keep_scale, stored.keep_scale),
            carried={step.name: sender_of(running, step.name) for step in steps},
        ),
    )


def _unfinished_steps(running: Deployment, covered: Collection[str]) -> tuple[DeploymentStep, ...]:
    """Return those that are held or awaited, and the changes that may still have to go back.

    Any other update goes on by itself, and its outcome is not that of the new deployment.
    """
    others = [step for step in running.steps if step.name not in covered]
    names = {name for step in others if step.is_pending for name in (step.name, *step.awaits)}
    names.update(
        step.name for step in returning_steps(running) if step.is_changed or step.is_one_time
    )
    return tuple(step for step in others if step.name in names)


def _without(stack: StackSpec, leaving: Iterable[StackObjectChange]) -> StackSpec:
    gone = {(part.kind, part.name) for part in leaving}

    def staying(kind: str, specs: Iterable[S]) -> tuple[S, ...]:
        return tuple(spec for spec in specs if (kind, spec.name) not in gone)

    return replace(
        stack,
        services=staying("service", stack.services),
        networks=staying("network", stack.networks),
        secrets=staying("secret", stack.secrets),
        configs=staying("config", stack.configs),
    )
