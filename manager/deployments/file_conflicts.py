"""Finds the edits of a project that volumes have not taken, and passes on who wins. Does no I/O."""

import shlex
from collections.abc import Iterable

from msgspec.structs import replace

from common.model import project_mounts
from common.model.audit import sanitize_audit_text
from common.model.node import Node
from common.model.project_mounts import (
    ConflictChoice,
    FileConflict,
    ProjectMount,
    is_within,
)
from common.model.secret import Secret
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from common.model.task import Task, TaskState
from common.volumes.anonymous_volumes import EDIT_PREFIX
from manager.deployments import volume_renewal
from manager.queries.stacks import stack_objects
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.view import View

_HAS_RUN = (TaskState.RUNNING, TaskState.COMPLETE, TaskState.FAILED, TaskState.SHUTDOWN)


def of_service(view: View, service: Service) -> list[FileConflict]:
    """Return the conflicts that the tasks of `service` have found at their start."""
    if not _mounts(service.spec):
        return []
    conflicts: set[FileConflict] = set()
    for task in _reporting_tasks(view, service):
        mounts = project_mounts.from_spec(task.spec.container_spec)
        conflicts.update(project_mounts.from_conflict_report(task.status.kept_files, mounts))
    return sorted(conflicts, key=lambda conflict: (conflict.unnamed, conflict))


def _reporting_tasks(view: View, service: Service) -> list[Task]:
    """Return the running tasks, or else the last that ran: a stop does not end a conflict."""
    started = [t for t in view.find(Task, service_id=service.id) if t.status.state in _HAS_RUN]
    running = [t for t in started if t.status.state is TaskState.RUNNING and t.desired_state.to_run]
    return running or sorted(started, key=lambda task: task.created_at)[-1:]


def declined_files(view: View, stack_name: str) -> set[str]:
    """Return the deployed files that are known to be in no volume, by their project's names."""
    reports: dict[str, list[set[str]]] = {}  # of each task that mounts a path
    for service in stack_objects(view, stack_name, Service):
        mounts = _mounts(service.spec)
        if not mounts:
            continue
        tasks = _reporting_tasks(view, service) if _has_reported(view, service) else []
        for lines in [task.status.kept_files for task in tasks] or [()]:
            conflicts = project_mounts.from_conflict_report(lines, mounts)
            names = {conflict.project_path for conflict in conflicts if not conflict.unnamed}
            for path in {mount.source for mount in mounts if mount.source}:
                reports.setdefault(path, []).append(names)
    named = {name for each in reports.values() for names in each for name in names}
    return {
        name
        for name in named
        if all(
            name in names for path in reports if is_within(name, path) for names in reports[path]
        )
    }


def warnings(view: View, stack_name: str) -> list[str]:
    """Return a warning for each conflict of a stack."""
    services = stack_objects(view, stack_name, Service)
    texts = (text for service in services for text in service_warnings(view, service))
    return list(dict.fromkeys(texts))


def service_warnings(view: View, service: Service) -> list[str]:
    """Return a warning for each conflict of `service`."""
    return _image_file_warnings(view, service) + [
        f"{describe(conflict)}; to choose a side, deploy with "
        f"--conflict {shlex.quote(flag_value(conflict, 'project'))} or "
        f"--conflict {shlex.quote(flag_value(conflict, 'volume'))}"
        for conflict in of_service(view, service)
    ]


def _image_file_warnings(view: View, service: Service) -> list[str]:
    paths = {
        sanitize_audit_text(line.removeprefix(EDIT_PREFIX))
        for task in (_reporting_tasks(view, service) if service.anonymous_volumes else ())
        for line in task.status.kept_files
        if line.startswith(EDIT_PREFIX)
    }
    if not paths:
        return []
    return [
        f"{service.spec.name} keeps {', '.join(sorted(paths))} as an earlier task has changed it, "
        "and does not get the image's version. If the volume has no data, remove the VOLUME from "
        "the image, or write `shoal.volumes: anywhere` in deploy.labels; or start once without "
        f"all written files: {volume_renewal.command(service)}"
    ]


def describe(conflict: FileConflict) -> str:
    path = sanitize_audit_text(conflict.project_path)
    if conflict.unnamed:
        return f"{path}: the project's changes of {conflict.unnamed} more files are not applied"
    return (
        f"{path}: the project's change is not applied, because the application has written or "
        "deleted this file in the volume"
    )


def flag_value(conflict: FileConflict, side: project_mounts.Side) -> str:
    """Return the value of `--conflict` that lets `side` win."""
    return f"{conflict.project_path}={side}"


def carry_choices(view: View, spec: StackSpec, *, is_rollback: bool) -> StackSpec:
    """Return `spec` with the choices that its tasks need, and with `ProjectMount.is_extended`.

    Raises Conflict if a node is too old for a choice.
    """
    archives = _Archives(view, spec)
    services = []
    for service_spec in spec.services:
        mounts = _mounts(service_spec)
        completed = tuple(
            replace(
                mount,
                choices=_choices(view, service_spec.name, mount, archives, is_rollback),
                is_extended=archives.is_extended(mount),
            )
            for mount in mounts
        )
        if completed == mounts:
            services.append(service_spec)
        else:
            services.append(_with_mounts(service_spec, completed))
    return replace(spec, services=tuple(services))


class _Archives:
    """The archives of a deployment, beside the stored ones."""

    def __init__(self, view: View, spec: StackSpec) -> None:
        self._view = view
        self._sent = {s.name: s.data for s in spec.secrets if s.name not in spec.kept_secrets}

    def _stored(self, name: str) -> bytes:
        return next((secret.spec.data for secret in self._view.find(Secret, name=name)), b"")

    def _wanted(self, name: str) -> bytes:
        if name in self._sent:
            return self._sent[name]
        return self._stored(name)

    def is_extended(self, mount: ProjectMount) -> bool:
        if not mount.secrets:
            return False
        return project_mounts.is_extended_archive(self._wanted(mount.secrets[0]))

    def differ(self, deployed: ProjectMount, mount: ProjectMount) -> bool:
        if deployed.secrets != mount.secrets or deployed.removed != mount.removed:
            return True
        return any(self._wanted(name) != self._stored(name) for name in mount.secrets)


def _choices(
    view: View, service_name: str, mount: ProjectMount, archives: _Archives, is_rollback: bool
) -> tuple[ConflictChoice, ...]:
    """Return the new choices that can have an effect, or else those that replace no task."""
    service = next(iter(view.find(Service, name=service_name)), None)
    deployed_mounts = _mounts(service.spec) if service else ()
    deployed = next((m for m in deployed_mounts if m.target == mount.target), None)
    earlier = deployed.choices if deployed else ()
    new = tuple(choice for choice in mount.choices if choice not in earlier and not is_rollback)
    if service is None or deployed is None or archives.differ(deployed, mount):
        return new
    if new and not _has_reported(view, service):
        return new
    if new and _ends_conflict(new, mount, of_service(view, service)):
        return new
    return earlier


def _has_reported(view: View, service: Service) -> bool:
    """Whether the known conflicts are up to date. After a failed update, older tasks may run."""
    return not any(
        is_task_outdated(service, task, view.get(Node, task.node_id))
        for task in _reporting_tasks(view, service)
    )


def _ends_conflict(
    choices: Iterable[ConflictChoice], mount: ProjectMount, conflicts: list[FileConflict]
) -> bool:
    return any(
        conflict.unnamed or is_within(conflict.path, choice.path)
        for choice in choices
        for conflict in conflicts
        if conflict.source == (mount.source or project_mounts.normalize_target(mount.target))
    )


def _mounts(spec: ServiceSpec) -> tuple[ProjectMount, ...]:
    return project_mounts.from_spec(spec.task_template.container_spec)


def _with_mounts(spec: ServiceSpec, mounts: Iterable[ProjectMount]) -> ServiceSpec:
    container = spec.task_template.container_spec
    assert container is not None
    labels = container.labels | {project_mounts.LABEL: project_mounts.to_label(mounts)}
    template = replace(spec.task_template, container_spec=replace(container, labels=labels))
    return replace(spec, task_template=template)
