"""Describes what the cluster has learned from running a service. A first plan has none of it."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from common.byte_sizes import format_bytes
from common.health import health_rules
from common.model import extension_labels
from common.model.caller_context import non_admin_caller
from common.model.extension_labels import STACK
from common.model.service import Service
from common.model.task import Task
from common.model.volume import DatabaseFiles
from common.volumes.service_kind import writable_directories
from manager.api.volume_homes import VolumeHomeInfo
from manager.deployments.version_changes import recorded_databases
from manager.inspection.decision import Decision, label_override
from manager.routes import baselines
from manager.scheduler.awaited_ports import ports_after_a_change
from manager.scheduler.task_sizes import TaskSize
from manager.specs import local_volumes
from manager.store.view import View
from manager.volume_rules import records


def learned_values(
    view: View,
    service: Service,
    homes: Mapping[str, Sequence[VolumeHomeInfo]],
    databases: Mapping[str, Sequence[DatabaseFiles]],
    size: TaskSize,
) -> Iterator[Decision]:
    """`homes` and `databases` are by the names of their volumes."""
    for volume in local_volumes.volume_record_names(service):
        yield from _homes(view, service, volume, homes[volume])
        known = databases.get(volume) or recorded_databases(view, volume)
        yield from _data_versions(service, volume, known)
    yield from _kept_files(service)
    tasks = [task for task in view.find(Task, service_id=service.id) if task.status.is_up]
    if any(task.health_rule == health_rules.WORKER for task in tasks):
        value = "its image's counts only once it has passed"
        source = "guessed: a worker with its own command"
        yield Decision("health check", value, source, "healthcheck.disable: true")
    if ports := _awaited_ports(view, tasks):
        value = ", ".join(map(str, ports))
        source = "its tasks listen there"
        yield Decision("awaited ports", value, source, "healthcheck.test: COMMAND")
    if answers := baselines.stored_answers(view, service.id):
        source = f"has answered since {max(answers.values()):%Y-%m-%d}"
        yield Decision("must answer", ", ".join(sorted(answers)), source, "--no-compare")
    if size.memory:
        value = f"{format_bytes(size.memory)} of memory"
        if size.image:
            value += f", an image of {format_bytes(size.image)}"
        yield Decision("size", value, "measured: its largest task")
    if service.credentials:
        value = ", ".join(login.repository for login in service.credentials)
        yield Decision("registry login", value, "stored with the service", "--with-registry-auth")
    if service.stopped_at is not None:
        start = f"shoal stack start {service.spec.labels.get(STACK)} {service.spec.name}"
        yield Decision("stopped", f"since {service.stopped_at:%Y-%m-%d}", "stack stop", start)
    if service.run_skipped:
        yield Decision("last run", "skipped", "a rollback runs no job")


def _homes(
    view: View, service: Service, volume: str, homes: Sequence[VolumeHomeInfo]
) -> Iterator[Decision]:
    record = records.get(view, volume)
    for home in homes:
        if home.service_id != service.id:
            continue
        waits = home.policy == local_volumes.HOME
        value = f"{home.node}; without it, tasks {'wait' if waits else 'start empty'}"
        can_move = not record.is_bind_mount and non_admin_caller() is None
        override = f"shoal volume move {volume} NODE" if can_move else ""
        subject = volume.partition(":")[2] if record.is_bind_mount else volume
        yield Decision("home", value, "that node has the files", override, subject)


def _data_versions(
    service: Service, volume: str, databases: Sequence[DatabaseFiles]
) -> Iterator[Decision]:
    label = extension_labels.DATA_VERSION
    override = label_override(label, "VERSION")
    for files in databases:
        if files.service != service.spec.name:
            continue
        value = f"{files.program} {files.version}"
        if files.distribution:
            value += f" on {files.distribution}"
        stated = service.spec.labels.get(label, "").strip()
        if stated not in ("", files.version, f"{files.version}-{files.distribution}"):
            value += f"; its label also allows {stated}"
        yield Decision("data version", value, f"it has run on {volume}", override)


def _kept_files(service: Service) -> Iterator[Decision]:
    container = service.spec.task_template.container_spec
    override = label_override(extension_labels.VOLUMES, local_volumes.ANYWHERE)
    if container is not None and writable_directories(container):
        override = ""  # the label would also let tasks start without these
    for volume in service.anonymous_volumes:
        value = volume.name if volume.is_mounted else f"{volume.name}, only for a rollback"
        source = "no task has written to it" if volume.is_unwritten else "guessed: it may hold data"
        yield Decision("anonymous volume", value, source, override, volume.target)
    if service.hostname and container is not None and not container.hostname:
        source = "its files may bear that name"
        yield Decision("host name", service.hostname, source, "hostname: NAME")


def _awaited_ports(view: View, tasks: Sequence[Task]) -> tuple[int, ...]:
    """Ask the scheduler's rule about a task of the next release."""
    # Nodes neither watch nor await the ports of a task with a health check.
    task = next((task for task in reversed(tasks) if task.status.listening_ports), None)
    if task is None:
        return ()
    changed = replace(task.spec, force_update=task.spec.force_update + 1)
    return ports_after_a_change(view, replace(task, id="", spec=changed, spec_version=None))
