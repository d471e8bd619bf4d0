"""Finds moves and restores that have failed or that no task shows, and files set aside."""

import shlex
from collections.abc import Iterator

from common.model.node import Node, NodeState, Role
from common.model.remedy import OR, Words, command, shell_command
from common.model.service import Service
from common.model.task import Task
from common.model.volume_move_result import VolumeOutcome
from common.protocol.problem import Problem
from common.reason_codes import Reason
from manager.diagnosis import machine_advice, set_aside_files
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.queries.nodes import hostname_or_id, replacement_node
from manager.store.view import View
from manager.volume_operations import change_types, outcomes


def volume_change_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    view = snapshot.view
    for outcome in filter(outcomes.is_unreported_failure, view.find(VolumeOutcome)):
        yield from _failed(view, outcome)
    for service in view.all(Service):
        for files in set_aside_files.of_service(view, service):
            yield Problem.for_service(service, files.text, files.remedy, severity="warning")
        if (stored := service.volume_move) is None:
            continue
        tasks = view.find(Task, service_id=service.id)
        if not any(task.status.reason is Reason.VOLUME_MOVING for task in tasks):
            yield _running(view, service, change_types.from_stored(stored))


def stalled_change_remedy(view: View, change: change_types.Change) -> Words:
    """Say how to get past the error of a change that the cluster keeps trying to finish."""
    id = change.source if change.state == change_types.SETTING_ASIDE else change.destination
    node = view.get(Node, id)
    if node is None or node.status.state is not NodeState.DOWN:
        return f"correct the cause of this error; the {change.noun} then continues"
    demote = command("node", "demote", id) + "; " if node.role is Role.MANAGER else ""
    removal = demote + command("node", "rm", "--force", id)
    if replacement_node(view, id, hostname_or_id(node)) is not None:
        return f"remove the earlier entry of {hostname_or_id(node)}: " + removal
    start = machine_advice.start_machines(hostname_or_id(node), hostname_or_id(node))
    return start + OR + "remove it, if it is lost for good: " + removal


def _failed(view: View, outcome: VolumeOutcome) -> Iterator[Problem]:
    volume = outcome.volumes[0]
    services = [one for name in outcome.services for one in view.find(Service, name=name.lower())]
    subjects = [("service", one.id, one.spec.name) for one in services]
    words = shlex.split(outcome.command)  # the cluster has stored it with `shlex.join`
    again = "try again: " + shell_command(*words) if words else "repeat the command"
    for kind, id, name in subjects or [("volume", outcome.id, volume)]:
        yield Problem(
            severity="warning",
            kind=kind,
            id=id,
            name=name,
            text=f"the {outcome.title} has failed",
            since=outcome.created_at,
            reasons=(outcome.error,),
            remedy=again + OR + "leave it at that: " + command("volume", "cancel", volume),
        )


def _running(view: View, service: Service, change: change_types.Change) -> Problem:
    is_hidden, volume = service.id == change.id, change.volume_names[0]
    return Problem(
        severity="warning",
        kind="volume" if is_hidden else "service",
        id=service.id,
        name=volume if is_hidden else service.spec.name,
        text=f"the {change.noun} of volume {volume} has not ended",
        reasons=(change.error,) if change.error else (),
        remedy=stalled_change_remedy(view, change)
        if change.error
        else "wait for it: " + command("volume", "wait", volume),
    )
