"""Cuts off the services with `network_mode: none`, which Swarm would put on the stack's network.

Nodes run no task without a network. So such a service gets an internal one, on which it is alone.
Does no I/O.
"""

from common.compose.container_spec import Spec
from common.compose.error_collector import ComposeProblems
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.stack_labels import NAME_MAX, NO_NETWORK
from common.compose.swarm_ignored_keys import DeployedStack
from common.model.extension_labels import ROUTE

_SUFFIX = "-none"


def isolate_services(stack: Spec, project: Project, deployed: DeployedStack) -> None:
    """Change the networks in `stack`, which is made from `project`."""
    sections = Section(project.tree, (), ComposeProblems()).sections("services")
    networks = {network["Name"]: network for network in stack["Networks"]}
    for spec in stack["Services"]:
        key = spec["Name"].removeprefix(f"{stack['Name']}_")
        if not _asks_for_none(sections[key]):
            continue
        if reason := _why_connected(spec, key, deployed):
            note = f"none is left out, and the service is on network default, as {reason}"
            project.problems.add_note(("services", key, "network_mode"), note)
            continue
        name = spec["Name"][: NAME_MAX - len(_SUFFIX)] + _SUFFIX
        networks.setdefault(name, {"Name": name, "Driver": "overlay", "Internal": True})
        spec["TaskTemplate"]["Networks"] = [{"Target": name}]
        spec["Labels"] = spec.get("Labels", {}) | {NO_NETWORK: "on"}
    stack["Networks"] = list(networks.values())


def _asks_for_none(service: Section) -> bool:
    return service.get_string("network_mode") == "none" and service.get_raw("networks") is None


def _why_connected(spec: Spec, key: str, deployed: DeployedStack) -> str:
    """Return why the service may depend on its network all the same, or ""."""
    if ROUTE in spec.get("Labels", {}) or spec.get("EndpointSpec", {}).get("Ports"):
        return "it has a route or a published port"
    before = deployed.latest_specs.get(spec["Name"])
    if before is None or NO_NETWORK in (before.get("Labels") or {}):
        return ""
    earlier = Section(deployed.read_tree(), (), ComposeProblems()).section("services")
    if key in earlier and not _asks_for_none(earlier.section(key)):
        return ""
    return "it was deployed so; to cut it off, give it only a network with internal: true"
