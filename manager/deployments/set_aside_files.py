"""Finds the volumes into which nodes have put the files of tasks that overlapped. Does no I/O."""

from collections.abc import Iterator
from typing import NamedTuple

from common.model.remedy import Remedy, command
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import FAILED_RELEASE, SET_ASIDE, VolumeRecord
from manager.store.view import View
from manager.volume_rules import records
from manager.volume_rules.nodes_with_copies import node_name_for_copy


class SetAsideFiles(NamedTuple):
    text: str  # follows the name of the service
    remedy: Remedy


def of_service(view: View, service: Service) -> Iterator[SetAsideFiles]:
    """Yield the latest volume that may have data, and that of a release that still fails."""
    for volume in service.anonymous_volumes:
        copies = sorted(view.find(VolumeRecord, origin=volume.name), key=lambda r: r.created_at)
        for record in [one for one in copies if one.id.startswith(volume.name + SET_ASIDE)][-1:]:
            yield from _describe(view, record, f"files that a task has written to {volume.target}")
        for record in copies:
            if record.id == volume.name + FAILED_RELEASE and _has_failed_attempt(view, service):
                what = f"the files that the last failed attempt has written to {volume.target}"
                yield from _describe(view, record, what)


def _has_failed_attempt(view: View, service: Service) -> bool:
    """Say whether a task has ended that was to replace one that still runs."""
    tasks = view.find(Task, service_id=service.id)
    running = [task.created_at for task in tasks if task.status.state is TaskState.RUNNING]
    ended = [task.created_at for task in tasks if task.status.state.has_ended]
    return bool(running and ended) and max(ended) > min(running)


def _describe(view: View, record: VolumeRecord, what: str) -> Iterator[SetAsideFiles]:
    for copy in records.existing_copies(record):
        node = node_name_for_copy(view, copy)
        yield SetAsideFiles(
            f"runs without {what}; they are in volume {record.id} on {node}",
            "if you need none of them: " + command("volume", "rm", "--node", node, record.id),
        )
