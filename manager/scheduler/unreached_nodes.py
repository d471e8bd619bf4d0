"""Keeps tasks that need the overlay away from new nodes that it has not reached yet.

This is no filter, because a task that can run nowhere else may work there without the other nodes.
"""

from common.model.task import Task
from manager.scheduler.nodeinfo import NodeInfo


def uses_overlay(task: Task) -> bool:
    """Whether `task` has an overlay network, or a port of the routing mesh."""
    return any(attachment.addresses for attachment in task.networks_attachments) or any(
        port.publish_mode == "ingress" for port in task.ports
    )


def has_outgoing_task(info: NodeInfo, service_id: str) -> bool:
    """Whether a task of the service on this node is stopping, or is being replaced."""
    present = sum(need.service_id == service_id for need in info.tasks.values())
    return present > info.active_of.get(service_id, 0)
