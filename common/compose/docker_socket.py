"""Gives a node's socket to the services that mount Docker's. Does no I/O."""

from common.compose.container_spec import Spec
from common.compose.stack_labels import ON_ONE_NODE
from common.compose.swarm_ignored_keys import DeployedStack, container_spec
from common.model import extension_labels
from common.protocol.api_socket import DOCKER_SOCKETS, NODE_SOCKET


def socket_mounts(spec: Spec, sources: tuple[str, ...] = DOCKER_SOCKETS) -> list[Spec]:
    mounts = container_spec(spec).get("Mounts") or ()
    return [one for one in mounts if one.get("Type") == "bind" and one.get("Source") in sources]


def replace_docker_socket(stack: Spec, deployed: DeployedStack, node: str = "") -> list[str]:
    """Replace Docker's socket by that of `node`. Return the services that have it.

    Without `node`, only the services that were granted it earlier keep it. A node's socket shows
    only that node's containers, so the stack runs there, unless its file places those services.
    """
    users = []
    for spec in filter(socket_mounts, stack["Services"]):
        had_it = socket_mounts(deployed.services.get(spec["Name"], {}), (NODE_SOCKET,))
        if extension_labels.API in spec.get("Labels", {}):
            for mount in socket_mounts(spec):
                if mount["Target"] in DOCKER_SOCKETS:  # the label puts a socket there
                    container_spec(spec)["Mounts"].remove(mount)
        if socket_mounts(spec) and (node or had_it):
            users.append(spec)
            for mount in socket_mounts(spec):
                mount["Source"] = NODE_SOCKET
    unplaced = [spec["Name"] for spec in users if not _is_placed(spec)]
    if unplaced and (node or ON_ONE_NODE in deployed.labels):
        # The node is read from the deployed spec, where a recovery names its successor.
        wanted = (
            [f"node.hostname == {node}"] if node else _constraints(deployed.services[unplaced[0]])
        )
        stack["Labels"] = stack.get("Labels", {}) | {ON_ONE_NODE: "on"}
        for spec in stack["Services"]:
            if not _is_placed(spec):
                spec["TaskTemplate"].setdefault("Placement", {})["Constraints"] = list(wanted)
    return [spec["Name"] for spec in users]


def _constraints(spec: Spec) -> list[str]:
    return list((spec["TaskTemplate"].get("Placement") or {}).get("Constraints") or ())


def _is_placed(spec: Spec) -> bool:
    return bool(_constraints(spec) or spec["Mode"].keys() & {"Global", "GlobalJob"})
