"""Tells the user how to go back to the files from before a change, and how to remove them."""

import datetime as dt
import shlex
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.orchestrator.reconcile_state import ServiceContext, TaskPlan
from manager.orchestrator.restart import has_exhausted_restarts
from manager.queries.nodes import hostname_or_id
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.view import View


def retained_copy_hints(
    view: View, node: Node, first: str, copies: Mapping[str, str], untouched: Iterable[str] = ()
) -> list[str]:
    """Return the notes about the `copies` that `node` keeps, by their volumes.

    `first` is the volume by which `set-home` finds all of them. The volumes `untouched` are named
    as their own copies, so that it does not take them back to the files of another change.
    """
    if not copies or view.get(Node, node.id) is None:
        return []
    renamed = (copy for volume, copy in copies.items() if copy != volume)
    flags = (word for copy in (*renamed, *untouched) for word in ("--copy", copy))
    undo = shlex.join(("shoal", "volume", "set-home", *flags, first, _typed(view, node)))
    return [
        f"to undo this, and go on with the files from before: {undo}",
        f"these stay on {hostname_or_id(node)}; when you do not need them any more: "
        f"{volume_rm_command(view, node, copies.values())}",
    ]


def failed_service_hints(
    view: View, services: Iterable[Service], now: dt.datetime
) -> Iterator[str]:
    """Yield a note for each service that stays stopped because of its restart policy.

    It is not started, because it may be a migration that must not run on the restored files.
    """
    for service in filter(None, (view.get(Service, one.id) for one in services)):
        context = ServiceContext(service, partial(view.get, Node), now=now, new_id=str)
        slots = TaskPlan(view.find(Task, service_id=service.id)).slots().values()
        if any(
            task.status.state is not TaskState.COMPLETE
            and not is_task_outdated(service, task, context.node(task.node_id))
            for task in (
                slot.latest_task for slot in slots if has_exhausted_restarts(context, slot)
            )
        ):
            yield (
                f"service {service.spec.name} had failed, and its restart policy allows no new "
                f"task; to start it: shoal service update --force {service.spec.name}"
            )


def volume_rm_command(view: View, node: Node, volumes: Iterable[str]) -> str:
    """Return the command that removes `volumes` from `node`."""
    return shlex.join(("shoal", "volume", "rm", "--node", _typed(view, node), *volumes))


def _typed(view: View, node: Node) -> str:
    """Return the name of `node`, or its id if another node has that name, too."""
    name = hostname_or_id(node)
    return node.id if any(one.id != node.id for one in view.find(Node, name=name.lower())) else name
