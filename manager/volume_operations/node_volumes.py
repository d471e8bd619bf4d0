"""Finds the local volumes of a node, and the services that use them."""

from typing import Protocol

from common.model.base import Model
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from common.protocol.local_volumes import LIST, VolumeReply, VolumeRequest
from manager.specs.local_volumes import task_volumes
from manager.store.view import View
from manager.volume_operations.move_plan import services_using


class VolumeRequester(Protocol):
    """The interface to send requests about local volumes to nodes.

    `manager.dispatcher.requests.volume_requests.VolumeRequests` implements it.
    """

    async def request(self, node_id: str, request: VolumeRequest) -> VolumeReply: ...


class NodeVolume(Model, frozen=True, kw_only=True):
    """A local volume, as the API shows it."""

    # These fields have no defaults, because the API leaves out fields that equal their default.
    name: str
    size: int  # size of the volume's files in bytes; -1: unknown
    services: tuple[str, ...]
    containers: tuple[str, ...]  # names of containers that use the volume and belong to no service
    obstacle: str  # why the volume cannot be moved; "" if it can


async def list_node_volumes(view: View, asks: VolumeRequester, node: Node) -> list[NodeVolume]:
    """Return the local volumes of `node`. Raises Conflict and Unavailable."""
    reply = await asks.request(node.id, VolumeRequest(request_id="", action=LIST))
    return [
        NodeVolume(
            name=volume.name,
            size=volume.size,
            services=services_using_volume(view, node, volume.name),
            containers=volume.containers,
            obstacle=volume.obstacle,
        )
        for volume in reply.volumes
    ]


def services_using_volume(view: View, node: Node, volume: str) -> tuple[str, ...]:
    """Return the names of the services that use the local `volume` of `node`, or have used it.

    Tasks that have ended count too, as long as the cluster keeps them.
    """
    found = {
        service.spec.name
        for task in view.find(Task, node_id=node.id)
        if (service := view.get(Service, task.service_id)) is not None
        and any(v.name == volume for v in task_volumes(service, task.slot, task.spec, node))
    }
    return tuple(
        sorted(found | {service.spec.name for service in services_using(view, volume, node)})
    )
