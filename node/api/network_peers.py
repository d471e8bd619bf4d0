"""Lists the services, tasks and nodes that use a network of the cluster."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from common.model.network_attachment import ContainerAttachment
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState

if TYPE_CHECKING:
    from manager.store.store import View


def network_peers_json(view: "View", network_id: str, *, verbose: bool) -> dict[str, Any]:
    """Return the nodes with running tasks on the network as `Peers`.

    With `verbose`, also return the network's services by name as `Services`.
    """
    running = [
        task
        for task in view.find(Task, network_id=network_id)
        if task.status.state is TaskState.RUNNING and task.desired_state.to_run
    ]
    nodes = {node.id: node.status.addr for node in _nodes(view, running)}
    peers = {"Peers": [{"Name": id, "IP": address} for id, address in nodes.items()]}
    if not verbose:
        return peers
    tasks = defaultdict[str, list[Task]](list)  # service id -> the tasks of the service
    for task in running:
        tasks[task.service_id].append(task)
    services = {
        service.spec.name: _service(service, network_id, tasks[service.id], nodes)
        for service in view.find(Service, network=network_id)
        if not service.pending_delete
    }
    return peers | {"Services": services}


def used_addresses(view: "View", network_id: str) -> Iterator[str]:
    """Yield the network's addresses that services, tasks and standalone containers use.

    They include the prefix length, as in 10.0.1.5/24.
    """
    for service in view.find(Service, network=network_id):
        yield from (v.addr for v in service.endpoint.virtual_ips if v.network_id == network_id)
    for task in view.find(Task, network_id=network_id):
        if not task.status.state.has_ended:
            yield from _addresses(task, network_id)
    for item in view.find(ContainerAttachment, network_id=network_id):
        yield from filter(None, (item.address, item.address6))


def _nodes(view: "View", tasks: Iterable[Task]) -> Iterator[Node]:
    for id in sorted({task.node_id for task in tasks}):
        if (node := view.get(Node, id)) is not None:
            yield node


def _service(
    service: Service, network_id: str, tasks: Iterable[Task], nodes: dict[str, str]
) -> dict[str, Any]:
    vips = (vip.addr for vip in service.endpoint.virtual_ips if vip.network_id == network_id)
    return {
        "VIP": _bare(next(vips, "")),
        "Ports": [
            f"Target: {port.target_port}, Publish: {port.published_port}"
            for port in service.endpoint.ports
        ],
        "LocalLBIndex": 0,  # an index in Docker's load balancer, which Shoal does not have
        "Tasks": [
            {
                "Name": task.name,
                "EndpointID": task.id,
                "EndpointIP": _bare(next(_addresses(task, network_id), "")),
                "Info": {"Host IP": nodes.get(task.node_id, "")},
            }
            for task in tasks
        ],
    }


def _addresses(task: Task, network_id: str) -> Iterator[str]:
    for each in task.networks_attachments:
        if each.network_id == network_id:
            yield from each.addresses


def _bare(address: str) -> str:
    return address.partition("/")[0]
