"""Names the releases that start beside their old tasks, but that their front cannot check.

It reads the rehearsal of a deployment, which has the new specs and the old tasks. Does no I/O.
"""

from collections.abc import Iterator

from common.model.extension_labels import ROUTE
from common.model.node import Node
from common.model.service import Service
from common.model.stack import StackSpec
from common.model.task import Task
from manager.deployments.service_order import is_one_time_job
from manager.orchestrator import update
from manager.queries.nodes import hostname_or_id
from manager.store.node_version_checks import node_supports
from manager.store.view import View
from manager.verdicts import fronts


def warnings(wanted: View, asked: StackSpec, *, is_plan: bool = False) -> Iterator[str]:
    """A plan also has the doubts that a deployment settles. See `front_proofs.gap_warnings`."""
    services = [each for spec in asked.services for each in wanted.find(Service, name=spec.name)]
    for service in services:
        if ROUTE in service.spec.labels or service.spec.mode.is_job:
            continue
        if not (update.is_start_first(service) and fronts.has_outdated_tasks(wanted, service)):
            continue
        routed = fronts.routed_dependents(wanted, service)
        if routed and (reason := _obstacle(wanted, service, services)):
            yield (
                f"the release of {service.spec.name} is not checked before its old tasks stop, "
                f"because {reason}"
            )
        elif is_plan and (node := next(_older_nodes(wanted, routed), "")):
            yield (
                f"the check of {service.spec.name} misses a broken release if its front reuses "
                f"connections, because node {node} has an older release of Shoal"
            )


def _older_nodes(view: View, routed: list[Service]) -> Iterator[str]:
    """Yield the nodes of these fronts that cannot make them connect to a new task."""
    for task in (each for front in routed for each in view.find(Task, service_id=front.id)):
        node = view.get(Node, task.node_id) if task.status.is_up else None
        if node is not None and not node_supports(node, "front_connections"):
            yield hostname_or_id(node)


def _obstacle(view: View, service: Service, deployed: list[Service]) -> str:
    if not update.keeps_old_task_on_failure(service):
        return "its failure_action is continue"
    for job in (other for other in deployed if is_one_time_job(other.spec)):
        if service in fronts.with_dependencies(view, job):
            return f"{job.spec.name} runs only after it"
    return ""
