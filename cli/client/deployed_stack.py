"""Completes a stack from compose files with what depends on its earlier deployments."""

import functools
from urllib.parse import quote

import msgspec

from cli.client.client import Client
from cli.client.errors import CliError, ignore_not_found
from common.compose import docker_socket, merging, yaml_document
from common.compose.container_spec import Spec
from common.compose.error_collector import ComposeProblems
from common.compose.project import Project
from common.compose.stack_labels import ON_ONE_NODE
from common.compose.swarm_ignored_keys import DeployedStack, apply_compose_semantics
from common.errors import Invalid
from common.model.extension_labels import STACK
from common.model.stack_inputs import StackInputs


def fetch_deployed_stack(client: Client, name: str) -> DeployedStack:
    found = ignore_not_found(
        lambda: client.get(f"/shoal/stacks/{quote(name, safe='')}", inputs=True)
    )
    inputs = msgspec.convert(found["Inputs"], StackInputs) if found and "Inputs" in found else None
    if not found or not (found.get("Services") or inputs):
        return DeployedStack()
    services = client.get("/services", filters={"label": [f"{STACK}={name}"]})
    return DeployedStack(
        services={each["Spec"]["Name"]: each["Spec"] for each in services},
        labels=found.get("Labels") or {},
        read_tree=functools.cache(lambda: _parse(found.get("Source", ""))),
        source=found.get("Source", ""),
        inputs=inputs,
        pending={spec["Name"]: spec for spec in found.get("Pending", ())},
    )


def translate_compose_keys(
    stack: Spec, project: Project, deployed: DeployedStack, socket_node: str = ""
) -> None:
    """Translate the keys of Compose in `stack`, and Docker's socket. Raises CliError."""
    apply_compose_semantics(stack, project, deployed)
    users = docker_socket.replace_docker_socket(stack, deployed, socket_node)
    if socket_node and not users:
        raise CliError("--docker-socket: no service mounts /var/run/docker.sock; leave it out")
    if users:
        where = "; the stack runs on one node" if ON_ONE_NODE in stack["Labels"] else ""
        rights = "root on its node, and on a manager, root on the whole cluster"
        project.problems.add_note((), f"{', '.join(users)}: Docker's socket means {rights}{where}")


def _parse(source: str) -> merging.Tree:
    try:
        return next(iter(yaml_document.load_yaml(source, "", ComposeProblems())), {})
    except Invalid:  # any client can store any text
        return {}
