"""Keeps the services that `stack deploy STACK SERVICE` leaves out as they are. Does no I/O."""

from collections.abc import Sequence

from msgspec.structs import replace

from common.errors import Conflict
from common.model import project_mounts
from common.model.deployment import Deployment, DeploymentStep
from common.model.secret import Secret
from common.model.service import Service
from common.model.stack import StackSpec
from manager.queries.stacks import stack_objects
from manager.store.view import View


def find(view: View, spec: StackSpec) -> list[Service]:
    """Return the deployed services that `spec` leaves out; none if it is a whole stack."""
    if spec.left_out is None:
        return []
    covered = {service.name.lower() for service in spec.services}
    deployed = stack_objects(view, spec.name, Service)
    return [service for service in deployed if service.spec.name.lower() not in covered]


def last_steps(
    view: View, spec: StackSpec, earlier: Sequence[Deployment]
) -> tuple[DeploymentStep, ...]:
    """Return `Deployment.left_out` for `spec`. `earlier` has the newest deployment first."""
    steps = {step.name: step for past in reversed(earlier) for step in past.all_steps}
    names = sorted(service.spec.name for service in find(view, spec))
    return tuple(replace(steps[name], auth=None) for name in names if name in steps)


def check_shared_volumes(view: View, spec: StackSpec) -> None:
    """Raise Conflict if `spec` changes the project's files in a volume of a left-out service.

    A volume has the files of the task that started last, so that service would undo the change.
    """
    sent = {one.name: one.data for one in spec.secrets if one.name not in spec.kept_secrets}

    def is_changed(name: str) -> bool:
        stored = view.find(Secret, name=name) if name in sent else ()
        return any(secret.spec.data != sent[name] for secret in stored)

    paths = {
        service.spec.name: mount.source
        for service in find(view, spec)
        for mount in project_mounts.from_spec(service.spec.task_template.container_spec)
        if mount.kind == "volume" and any(map(is_changed, mount.secrets))
    }
    if paths:
        names = " and ".join(sorted(name.removeprefix(f"{spec.name}_") for name in paths))
        raise Conflict(
            f"files of {', '.join(sorted(set(paths.values())))} have changed, in a volume that is "
            f"shared with {names}; add {names} to the services that you deploy"
        )
