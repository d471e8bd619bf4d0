"""Checks that the diagnosis has no error for a service that the judge calls ready."""

import pytest

from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task
from common.readiness_verdict import VerdictState
from manager.api.services import count_service_tasks
from manager.diagnosis import volume_problems
from manager.diagnosis.placement_analyzer import PlacementAnalyzer
from manager.diagnosis.service_problems import check_service
from manager.store.store import Store, View
from manager.verdicts import progress
from manager.volume_rules import data_risks

SAMPLE = 50  # after every so many log entries, the judge is asked although nobody waits


def errors_of(view: View, service: Service) -> list[str]:
    """Leave out the standing errors about files and backups: the service runs in spite of them."""
    down = {node.id for node in view.all(Node) if node.status.state is NodeState.DOWN}
    tasks = view.find(Task, service_id=service.id)
    found = check_service(
        PlacementAnalyzer(view), service, tasks, count_service_tasks(service, tasks, down), []
    )
    if not (errors := [one for one in found if one.severity == "error"]):
        return []
    backups = (
        volume_problems.check_backup_coverage(service),
        volume_problems.check_backup_job(view, service),
    )
    standing = {
        one.text for one in (*data_risks.find_volume_hazards(view, service), *backups) if one
    }
    return [f"{one.name}: {one.text} {one.reasons}" for one in errors if one.text not in standing]


def record_false_successes(patch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that collects them. An exception would only look like a crashed manager."""
    found: list[str] = []
    of_service, apply = progress.evaluate_service, Store.apply

    def judge(view, service, now, *more, **named):
        result = of_service(view, service, now, *more, **named)
        # Without a time, it is the diagnosis that asks.
        if now is not None and result.verdict is VerdictState.READY:
            found.extend(errors_of(view, service))
        return result

    def apply_and_judge(store, index, data):
        apply(store, index, data)
        if index % SAMPLE == 0:
            view = store.view()
            for service in view.all(Service):
                if progress.evaluate_service(view, service, None).verdict is VerdictState.READY:
                    found.extend(errors_of(view, service))

    patch.setattr(progress, "evaluate_service", judge)
    patch.setattr(Store, "apply", apply_and_judge)
    return found
