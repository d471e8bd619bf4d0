"""Tells the scheduler how the tasks from a compose file differ from Swarm's. Does no I/O."""

from collections.abc import Sequence

from common.model.service import ServiceSpec
from common.model.task import Task
from manager.deployments.health_rule import choose_health_rule
from manager.queries import kept_files
from manager.queries.held_specs import held_specs
from manager.scheduler.stack_rules import StackRules
from manager.store.node_version_checks import cluster_supports
from manager.store.view import View
from manager.volume_rules import stale_dumps


class ComposeRules(StackRules):
    def health_rule(self, view: View, task: Task) -> str:
        return choose_health_rule(view, task)

    def keeps_volumes(self, view: View, task: Task) -> bool:
        return kept_files.task_keeps_volumes(view, task)

    def has_stale_dump(self, view: View, task: Task, node_id: str) -> bool:
        is_possible = cluster_supports(view, "written_volumes") and self.keeps_volumes(view, task)
        return is_possible and stale_dumps.has_stale_dump(view, task, node_id)

    def restarted_task(self, view: View, task: Task) -> Task | None:
        return kept_files.find_restarted_task(view, task)

    def stays_with_files(self, spec: ServiceSpec) -> bool:
        return kept_files.stays_with_files(spec)

    def coming_specs(self, view: View, stack: str) -> Sequence[ServiceSpec]:
        return held_specs(view, stack)
