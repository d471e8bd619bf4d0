"""Protects the objects that held services of a running deployment name. Does no I/O.

Such a service looks them up only when it gets its spec, with the rights of its sender.
Until then, no stored service shows that it will use them.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from common.model.access_control import Caller, common_stacks
from common.model.audit import sanitize_audit_text
from common.model.caller_context import non_admin_caller
from common.model.deployment import RUNNING, Deployment, DeploymentStep
from common.model.network import Network
from common.model.secret import Config, Secret
from common.model.service import ServiceSpec
from common.model.stack import StackObjectChange
from common.model.task import ContainerSpec
from manager.access import label_references
from manager.deployments import contents
from manager.deployments.contents import DeploymentContents
from manager.queries.stacks import StackObject
from manager.store.view import View

Name = tuple[type[StackObject], str]  # in lower case


def protected_names(view: View, caller: Caller) -> Iterator[Name]:
    """Yield the names in the held services of senders who have rights that `caller` lacks."""
    for deployment in (one for one in view.all(Deployment) if one.state == RUNNING):
        if not (held := {step.name for step in deployment.steps if step.is_pending}):
            continue
        stored = contents.unpack(deployment)
        for spec in (spec for spec in stored.stack.services if spec.name in held):
            stacks = (stored.carried.get(spec.name) or deployment).limited_to
            if stacks is None or not caller.can_access_all(stacks):
                yield from _names(spec)


def with_callers_limits(
    desired: DeploymentContents,
    carried: Iterable[DeploymentStep],
    parts: Iterable[StackObjectChange],
) -> DeploymentContents:
    """Let a role answer for the held `carried` steps whose objects it changes by `parts`."""
    if (role := non_admin_caller()) is None:
        return desired
    held = {step.name for step in carried if step.is_pending}
    changed = {(part.kind, part.name.lower()) for part in parts if part.action != "keep"}
    senders = dict(desired.carried)
    for spec in (spec for spec in desired.stack.services if spec.name in held):
        if any((kind.__name__.lower(), name) in changed for kind, name in _names(spec)):
            limits = common_stacks(role.stacks, senders[spec.name].limited_to or role.stacks)
            senders[spec.name] = replace(
                senders[spec.name],
                by=sanitize_audit_text(role.name),
                via=role.via,
                limited_to=limits or (desired.stack.name,),
            )
    return replace(desired, carried=senders)


def _names(spec: ServiceSpec) -> Iterator[Name]:
    """A pinned version counts, too: if somebody removes it, the name means the current one."""
    container = spec.task_template.container_spec or ContainerSpec()
    yield from ((Secret, one.secret_name.lower()) for one in container.secrets)
    yield from ((Config, one.config_name.lower()) for one in container.configs)
    yield from ((Network, one.target.lower()) for one in spec.task_template.networks)
    for late in label_references.find_label_references(spec):
        if late.label in label_references.POWERFUL:
            yield from ((late.kind, name) for name in late.candidates)
