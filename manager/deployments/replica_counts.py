"""Lets `service scale` outlive the deployments that name no number of replicas. Does no I/O."""

from collections.abc import Collection

from msgspec.structs import replace

from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from manager.deployments import contents, history
from manager.deployments.contents import DeploymentContents
from manager.specs import extensions
from manager.store.view import View


def services_omitting_replicas(stack: StackSpec) -> tuple[str, ...]:
    """Return the services for which `stack` names no number."""
    return _with_replicas(stack, None)


def stored_unset_replicas(stored: DeploymentContents) -> tuple[str, ...]:
    if stored.unnumbered is None:  # release 0.4.0 has stored the default in place of no number
        return _with_replicas(stored.stack, 1)
    return stored.unnumbered


def services_keeping_scale(view: View, stack: str, names: Collection[str]) -> tuple[str, ...]:
    """Return those of `names` for which the last deployment has named no number either."""
    deployments = history.list_deployments(view, stack)
    before = {n for last in deployments[:1] for n in stored_unset_replicas(contents.unpack(last))}
    removed = set(history.services_still_removed(view, stack))
    for past in deployments if removed else ():
        stored = contents.unpack(past)
        before |= removed.intersection(stored_unset_replicas(stored))
        removed -= {spec.name for spec in stored.stack.services}
    return tuple(name for name in names if name in before)


def with_current_replicas(view: View, stack: StackSpec, names: Collection[str]) -> StackSpec:
    """Give the services `names` the numbers that they have now."""
    names = set(names)
    removed = history.services_still_removed(view, stack.name) if names else {}

    def scaled(spec: ServiceSpec) -> ServiceSpec:
        found = view.find(Service, name=spec.name.lower()) if spec.name in names else []
        if found and found[0].spec.mode.name == "replicated":
            return replace(spec, mode=found[0].spec.mode)
        last = removed[spec.name].spec if spec.name in names & removed.keys() else None
        # Scripts scale to 0 before a removal, and expect the next deployment to start everything.
        if last and not found and last.mode.replicated and last.mode.replicated.replicas:
            return replace(spec, mode=last.mode)
        return spec

    return replace(stack, services=tuple(map(scaled, stack.services)))


def warnings(stored: DeploymentContents) -> list[str]:
    return [
        f"{name} stays scaled to 0; to start it, run: shoal service scale {name}=1"
        for name in _with_replicas(stored.stack, 0)
        if name in (stored.unnumbered or ())
    ]


def _with_replicas(stack: StackSpec, count: int | None) -> tuple[str, ...]:
    return tuple(
        spec.name
        for spec in stack.services
        if spec.mode.name == "replicated"
        and (spec.mode.replicated and spec.mode.replicated.replicas) == count
        and extensions.parse_stored(spec).autoscale is None
    )
