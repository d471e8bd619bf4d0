"""Follows `restart: true` in `depends_on`: new tasks of a dependency mean new ones for its users.

As in Compose, a deployment restarts only the direct dependents, and a crash restarts nothing.
"""

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from common.compose.stack_labels import GAINED_LABELS, restart_triggers
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.stack import StackObjectChange
from common.model.task import Task
from manager.deployments import contents, history
from manager.specs.outdated_tasks import is_task_outdated
from manager.specs.revisions import has_same_tasks
from manager.store.view import View


def with_restarts(
    after: View,
    stack: str,
    before: Mapping[str, Service],
    parts: Sequence[StackObjectChange],
    starting: Collection[str],
) -> tuple[StackObjectChange, ...]:
    """Return the `parts` of a rehearsal, with `restarts_with` for each service that is due.

    `after` has the new specs and the old tasks. `before` has the old services, by their ids.
    `starting` has the ids of the stopped services that the deployment starts.
    """
    pairs = {
        part.name: (before[part.id], new)
        for part in parts
        if part.kind == "service" and part.action != "remove" and part.id in before
        if (new := after.get(Service, part.id)) is not None
    }

    def extend(part: StackObjectChange) -> StackObjectChange:
        if part.kind != "service" or part.name not in pairs:
            return part
        service = pairs[part.name][1]
        triggers = restart_triggers(service.spec.labels)
        if not triggers or service.spec.mode.is_job or not _current_tasks(after, service):
            return part
        owed = _owed_restarts(after, stack, part.name)
        causes = tuple(
            name
            for name in triggers
            if name in owed or (name in pairs and _is_replaced(after, *pairs[name], starting))
        )
        if not causes:
            return part
        text = f"restarts with {', '.join(causes)}"
        return replace(
            part,
            action="update",
            changed=(*part.changed, text),
            keys=(*part.keys, text) if part.keys else None,
            restarts_with=causes,
        )

    return tuple(map(extend, parts))


def effective_changes(parts: Sequence[StackObjectChange]) -> list[StackObjectChange]:
    """Return the changes for which one-time services run.

    A stack from before 0.8.0 gains some labels without any change of its files.
    """
    return [
        part
        for part in parts
        if part.action != "keep"
        if not part.changed or {*part.changed} - {*GAINED_LABELS}
    ]


def without_label_on_job(spec: ServiceSpec) -> ServiceSpec:
    """A job needs none of `GAINED_LABELS`, and a new label would make it run again."""
    if not spec.mode.is_job:
        return spec
    labels = {name: value for name, value in spec.labels.items() if name not in GAINED_LABELS}
    return replace(spec, labels=labels)


def _is_replaced(view: View, old: Service, new: Service, starting: Collection[str]) -> bool:
    if new.id in starting:  # it has no tasks to compare
        return not has_same_tasks(old.spec, new.spec)
    return not _current_tasks(view, old) <= _current_tasks(view, new)


def _current_tasks(view: View, service: Service) -> set[str]:
    """Return the ids of the started tasks that match the spec of `service`."""
    return {
        task.id
        for task in view.find(Task, service_id=service.id)
        if (task.desired_state.to_run or service.spec.mode.is_job) and not task.waits_for
        if not is_task_outdated(service, task, view.get(Node, task.node_id))
    }


def _owed_restarts(view: View, stack: str, name: str) -> set[str]:
    """Return the dependencies that the last deployment has replaced without getting to `name`."""
    for latest in history.list_deployments(view, stack)[:1]:
        held = {step.name for step in latest.steps if step.is_pending}
        if name in held:
            parts = (part for part in contents.unpack(latest).parts if part.name == name)
            return {cause for part in parts for cause in part.restarts_with} - held
    return set()
