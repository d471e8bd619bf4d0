"""Names the releases that start beside their old tasks, but that their front cannot check.

It reads the rehearsal of a deployment, which has the new specs and the old tasks. Does no I/O.
"""

from collections.abc import Iterator

from common.model.extension_labels import ROUTE
from common.model.service import Service
from common.model.stack import StackSpec
from manager.deployments.service_order import is_one_time_job
from manager.orchestrator import update
from manager.store.view import View
from manager.verdicts import fronts


def warnings(wanted: View, asked: StackSpec) -> Iterator[str]:
    services = [each for spec in asked.services for each in wanted.find(Service, name=spec.name)]
    for service in services:
        if ROUTE in service.spec.labels or service.spec.mode.is_job:
            continue
        if not (update.is_start_first(service) and fronts.has_outdated_tasks(wanted, service)):
            continue
        reason = _obstacle(wanted, service, services)
        if reason and fronts.routed_dependents(wanted, service):
            yield (
                f"the release of {service.spec.name} is not checked before its old tasks stop, "
                f"because {reason}"
            )


def _obstacle(view: View, service: Service, deployed: list[Service]) -> str:
    if not update.keeps_old_task_on_failure(service):
        return "its failure_action is continue"
    for job in (other for other in deployed if is_one_time_job(other.spec)):
        if service in fronts.with_dependencies(view, job):
            return f"{job.spec.name} runs only after it"
    return ""
