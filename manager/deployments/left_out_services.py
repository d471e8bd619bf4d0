"""Keeps the services that `stack deploy STACK SERVICE` leaves out as they are. Does no I/O."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from common.errors import Conflict
from common.model import project_mounts
from common.model.deployment import Deployment, DeploymentStep
from common.model.service import Service
from common.model.stack import StackSpec
from manager.deployments import history, project_files
from manager.queries.stacks import stack_objects
from manager.store.view import View


def find(view: View, spec: StackSpec) -> list[Service]:
    """Return the deployed services that `spec` leaves out; none if it is a whole stack."""
    if spec.left_out is None:
        return []
    covered = {service.name.lower() for service in spec.services}
    deployed = stack_objects(view, spec.name, Service)
    return [service for service in deployed if service.spec.name.lower() not in covered]


def has_any(view: View, spec: StackSpec) -> bool:
    """Whether `spec` leaves out a service, also one that the last deployment has yet to create."""
    if spec.left_out is None:
        return False
    steps = (step for last in history.list_deployments(view, spec.name)[:1] for step in last.steps)
    coming = {step.name for step in steps if step.is_pending}
    return bool(find(view, spec) or coming - {service.name for service in spec.services})


def last_steps(
    view: View, spec: StackSpec, earlier: Sequence[Deployment]
) -> tuple[DeploymentStep, ...]:
    """Return `Deployment.left_out` for `spec`. `earlier` has the newest deployment first."""
    steps = {step.name: step for past in reversed(earlier) for step in past.all_steps}
    names = sorted(service.spec.name for service in find(view, spec))
    return tuple(replace(steps[name], auth=None) for name in names if name in steps)


def check_shared_files(view: View, spec: StackSpec) -> None:
    """Raise Conflict if `spec` changes project files that a left-out service cannot keep.

    A volume has the files of the task that started last, so that service would undo the change.
    It can keep an earlier copy, but all mounts of a path must have the same number of secrets.
    """
    mounts = [
        (service.spec.name, mount)
        for service in find(view, spec)
        for mount in project_mounts.from_spec(service.spec.task_template.container_spec)
    ]
    if not mounts:
        return
    changed = project_files.changed_volume_files(view, spec)
    in_volumes = {
        name: mount.source
        for name, mount in mounts
        if mount.kind == "volume" and changed.get(mount.source)
    }
    _refuse(spec.name, in_volumes, "have changed, in a volume that is shared with")
    secrets = {
        mount.source: mount.secrets
        for service in spec.services
        for mount in project_mounts.from_spec(service.task_template.container_spec)
    }
    resized = {
        name: mount.source
        for name, mount in mounts
        if secrets.get(mount.source, mount.secrets) != mount.secrets
    }
    _refuse(spec.name, resized, "have changed too much in size to keep the earlier ones for")


def _refuse(stack: str, paths_by_service: Mapping[str, str], reason: str) -> None:
    if paths_by_service:
        paths = ", ".join(sorted(set(paths_by_service.values())))
        names = " and ".join(sorted(name.removeprefix(f"{stack}_") for name in paths_by_service))
        raise Conflict(
            f"files of {paths} {reason} {names}; add {names} to the services that you deploy"
        )
