"""Finds the files that nodes have kept out of the anonymous volumes of a service. Does no I/O."""

from collections.abc import Iterator
from typing import NamedTuple

from common.model.audit import sanitize_audit_text
from common.model.remedy import OR, Remedy, command
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import FAILED_RELEASE, SET_ASIDE, VolumeRecord
from common.volumes.anonymous_volumes import HELD_PREFIX
from manager.diagnosis import machine_advice
from manager.diagnosis.advice import format_names
from manager.store.view import View
from manager.verdicts import last_writes
from manager.volume_rules import records
from manager.volume_rules.nodes_with_copies import node_name_for_copy


class SetAsideFiles(NamedTuple):
    text: str  # follows the name of the service
    remedy: Remedy


def warnings(view: View, service: Service) -> Iterator[str]:
    """Yield what a deployment says about them, and about an image's files that were held back."""
    tasks = view.find(Task, service_id=service.id) if service.anonymous_volumes else []
    started = [task for task in tasks if task.status.state in (TaskState.RUNNING, TaskState.FAILED)]
    latest = max(started, key=lambda task: task.created_at, default=None)
    lines = latest.status.kept_files if latest is not None else ()
    if paths := [line.removeprefix(HELD_PREFIX) for line in lines if line.startswith(HELD_PREFIX)]:
        yield (
            f"{service.spec.name} does not get the image's change of "
            f"{', '.join(map(sanitize_audit_text, paths))}, which may belong to a database that a "
            "task has written. Keep data out of the image with .dockerignore, and other files out "
            "of the database's directory"
        )
    name = service.spec.name
    see_why = str("see: " + command("why", name))
    if paths := last_writes.open_paths(tasks):
        yield (
            f"the old task of {name} is still stopping. If it writes to "
            f"{', '.join(map(sanitize_audit_text, paths))}, the new one will restart on those "
            f"files, and its own are set aside; then {see_why}"
        )
    for files in of_service(view, service):
        yield f"{name} {files.text}; {see_why}"


def of_service(view: View, service: Service) -> Iterator[SetAsideFiles]:
    """Yield the volumes that may have data, and that of a release that still fails."""
    for volume in service.anonymous_volumes:
        copies = sorted(view.find(VolumeRecord, origin=volume.name), key=lambda r: r.created_at)
        aside = [one for one in copies if one.id.startswith(volume.name + SET_ASIDE)]
        if aside := list(filter(records.existing_copies, aside)):
            # Release 0.8.0 may have left thousands, so only the latest gets a text of its own.
            earlier = format_names(one.id for one in reversed(aside[:-1]))
            what = (
                f"has kept its old task's files in {volume.target}, and set aside those that a new "
                "task wrote meanwhile"
            )
            yield from _describe(view, aside[-1], what, earlier)
        for record in copies:
            if record.id == volume.name + FAILED_RELEASE and _has_failed_attempt(view, service):
                what = (
                    "runs without the files that the last failed attempt has written to "
                    f"{volume.target}"
                )
                yield from _describe(view, record, what)


def _has_failed_attempt(view: View, service: Service) -> bool:
    """Say whether a task has ended that was to replace one that still runs."""
    tasks = view.find(Task, service_id=service.id)
    running = [task.created_at for task in tasks if task.status.state is TaskState.RUNNING]
    ended = [task.created_at for task in tasks if task.status.state.has_ended]
    return bool(running and ended) and max(ended) > min(running)


def _describe(
    view: View, record: VolumeRecord, what: str, earlier: str = ""
) -> Iterator[SetAsideFiles]:
    more = f", and earlier ones in {earlier}" if earlier else ""
    for copy in records.existing_copies(record):
        node = node_name_for_copy(view, copy)
        mount = f"{record.id}:/files:ro"
        listing = command("run", "--rm", "-v", mount, "busybox", "ls", "-lR", "/files")
        yield SetAsideFiles(
            f"{what}; they are in volume {record.id} on {node}{more}",
            f"to list them, run on {node}: "
            + machine_advice.on_machine(node, listing)
            + OR
            + "if you need none of them: "
            + command("volume", "rm", "--node", node, record.id),
        )
