"""Completes a stack from compose files with what depends on its earlier deployments."""

import functools
from urllib.parse import quote

import msgspec

from cli.daemon.client import Client
from cli.daemon.errors import CliError, if_found
from common.compose import docker_socket, document, merging
from common.compose.containers import Spec
from common.compose.problems import Problems
from common.compose.project import Project
from common.compose.stack_labels import ON_ONE_NODE
from common.compose.translations import Deployed, translate
from common.errors import Invalid
from common.model.extension_labels import STACK
from common.model.stack_inputs import StackInputs


def read_deployed(client: Client, name: str) -> Deployed:
    found = if_found(lambda: client.get(f"/shoal/stacks/{quote(name, safe='')}", inputs=True))
    inputs = msgspec.convert(found["Inputs"], StackInputs) if found and "Inputs" in found else None
    if not found or not (found.get("Services") or inputs):
        return Deployed()
    services = client.get("/services", filters={"label": [f"{STACK}={name}"]})
    return Deployed(
        services={each["Spec"]["Name"]: each["Spec"] for each in services},
        labels=found.get("Labels") or {},
        read_tree=functools.cache(lambda: _parse(found.get("Source", ""))),
        source=found.get("Source", ""),
        inputs=inputs,
        pending={spec["Name"]: spec for spec in found.get("Pending", ())},
    )


def complete(stack: Spec, project: Project, deployed: Deployed, socket_node: str = "") -> None:
    """Translate the keys of Compose in `stack`, and Docker's socket. Raises CliError."""
    translate(stack, project, deployed)
    users = docker_socket.grant(stack, deployed, socket_node)
    if socket_node and not users:
        raise CliError("--docker-socket: no service mounts /var/run/docker.sock; leave it out")
    if users:
        where = "; the stack runs on one node" if ON_ONE_NODE in stack["Labels"] else ""
        rights = "root on its node, and on a manager, root on the whole cluster"
        project.problems.note((), f"{', '.join(users)}: Docker's socket means {rights}{where}")


def _parse(source: str) -> merging.Tree:
    try:
        return next(iter(document.read(source, "", Problems())), {})
    except Invalid:  # any client can store any text
        return {}
