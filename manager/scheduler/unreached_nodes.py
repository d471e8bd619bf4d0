"""Keeps tasks that need the overlay away from new nodes that it has not reached yet.

This is no filter, because a task that can run nowhere else may work there without the other nodes.
"""

from collections.abc import Sequence

from common.model.task import Task
from manager.scheduler.filters import NodeFilter, passes_filters
from manager.scheduler.nodeinfo import NodeInfo


def uses_overlay(task: Task) -> bool:
    """Whether `task` has an overlay network, or a port of the routing mesh."""
    return any(attachment.addresses for attachment in task.networks_attachments) or any(
        port.publish_mode == "ingress" for port in task.ports
    )


def without_unreached(infos: list[NodeInfo], filters: Sequence[NodeFilter]) -> list[NodeInfo]:
    """Return `infos` without the unreached nodes, unless only these pass `filters`."""
    reached = [info for info in infos if info.node is not None and not info.node.is_unreached]
    return reached if any(passes_filters(filters, info) for info in reached) else infos
