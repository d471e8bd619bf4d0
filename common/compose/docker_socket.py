"""Gives a node's socket to the services that mount Docker's. Does no I/O."""

from common.compose.container_spec import Spec
from common.compose.error_collector import ComposeProblems
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.stack_labels import ON_ONE_NODE
from common.compose.swarm_ignored_keys import DeployedStack, container_spec
from common.model import extension_labels
from common.protocol.api_socket import DOCKER_SOCKETS, NODE_SOCKET
from common.release_versions import is_older

# On a stack whose bridge networks have become attachable with the grant
ATTACHABLE = "x-shoal.attachable"
_ATTACHABLE_RELEASE = "0.6.0"  # managers before it cannot change that setting of a network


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
            [f"node.hostname == {node}"]
            if node
            else placement_constraints(deployed.services[unplaced[0]])
        )
        stack["Labels"] = stack.get("Labels", {}) | {ON_ONE_NODE: "on"}
        for spec in stack["Services"]:
            if not _is_placed(spec):
                spec["TaskTemplate"].setdefault("Placement", {})["Constraints"] = list(wanted)
    return [spec["Name"] for spec in users]


def make_bridges_attachable(stack: Spec, project: Project, deployed: DeployedStack) -> None:
    """Let the containers that are started through a granted socket join the stack's networks.

    A bridge accepts any container, and an overlay only if it is attachable. A stack that got the
    socket without this keeps its networks: a change would run its one-time services again.
    """
    if not any(map(_has_grant, stack["Services"])):
        return
    if is_older(deployed.release, _ATTACHABLE_RELEASE):
        return
    if ATTACHABLE not in deployed.labels and any(map(_has_grant, deployed.services.values())):
        return
    stack["Labels"] = stack.get("Labels", {}) | {ATTACHABLE: "on"}
    decided = _decided_networks(stack["Name"], project)
    for network in stack["Networks"]:
        if network["Name"] not in decided:
            network["Attachable"] = True


def _decided_networks(stack: str, project: Project) -> set[str]:
    """Return the names of the networks that the file makes overlays, or gives `attachable`."""
    sections = Section(project.tree, (), ComposeProblems()).sections("networks")
    return {
        (section.get_string("name") or f"{stack}_{key}").replace(".", "-")
        for key, section in sections.items()
        if section.get_string("driver") == "overlay" or section.get_bool("attachable") is not None
    }


def _has_grant(spec: Spec) -> bool:
    return bool(socket_mounts(spec, (NODE_SOCKET,)))


def placement_constraints(spec: Spec) -> list[str]:
    return list((spec["TaskTemplate"].get("Placement") or {}).get("Constraints") or ())


def _is_placed(spec: Spec) -> bool:
    return bool(placement_constraints(spec) or spec["Mode"].keys() & {"Global", "GlobalJob"})
