"""Finds what the nodes lack for a stack that is not deployed yet, and its risks. Does no I/O.

Nodes that are down or drained count too: they may be back before a task needs them.
"""

import dataclasses
import difflib
import json
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from common.docker.value_syntax import is_wildcard_address
from common.model.caller_context import non_admin_caller
from common.model.container import LOG_DRIVERS
from common.model.extension_labels import API, STACK
from common.model.host_paths import PathsFoundOnNode
from common.model.node import Node
from common.model.remedy import command
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, Task, TaskState, TaskStatus
from common.protocol.api_socket import DOCKER_SOCKETS
from common.volumes import service_kind
from common.volumes.database_table import DATABASE_PORTS
from manager.deployments.service_order import is_one_time_job
from manager.diagnosis import machine_advice, volume_rights
from manager.queries import visibility
from manager.queries.nodes import hostname_or_id
from manager.queries.stacks import stack_objects
from manager.scheduler.filters import FilterKind, filters_for_task
from manager.scheduler.nodeset import NodeSet, is_ready
from manager.scheduler.task_resources import required_resources
from manager.specs import defaults, extensions, local_volumes
from manager.specs.host_paths import required_host_paths
from manager.store.view import View
from manager.volume_rules import records

_REMEDIES = {
    FilterKind.CONSTRAINTS: (
        "correct deploy: placement: constraints:, or label a node: "
        + str(command("node", "update", "--label-add", "NAME=VALUE", "NODE"))
    ),
    FilterKind.PLUGINS: (
        "install the plugin on a node, or remove the driver: of its volume or logging"
    ),
    FilterKind.PLATFORM: "correct platform:, or use an image for the platform of the nodes",
    FilterKind.RESOURCES: "lower deploy: resources: reservations:, or add a node that has enough",
    FilterKind.RIGHTS: "{allow}",
}


@dataclasses.dataclass
class PreflightReport:
    """`problems` make the deployment fail unless the nodes change, and `refusals` in any case."""

    refusals: list[str] = dataclasses.field(default_factory=list)
    problems: list[str] = dataclasses.field(default_factory=list)
    risks: list[str] = dataclasses.field(default_factory=list)

    @property
    def errors(self) -> list[str]:
        return [*self.refusals, *self.problems]


def check_stack(view: View, stack: StackSpec, paths: Sequence[PathsFoundOnNode]) -> PreflightReport:
    """`paths` says which nodes have the `required_host_paths`.

    It is empty if they were not asked.
    """
    found, nodes = PreflightReport(), _Nodes(view, stack.name, paths)
    deployed = {one.spec.name: one.spec for one in stack_objects(view, stack.name, Service)}
    found.risks += _dropped_routes(stack, deployed)
    without_socket = []
    for spec in filter(_has_tasks, stack.services):
        old = deployed.get(spec.name)
        problems = [*nodes.blockers(spec), *_missing_directories(view, nodes, spec, old)]
        if not problems:
            problems += volume_rights.blockers(view, spec, stack.services)
        # A service that is stuck already must not keep the rest of its stack from being deployed.
        known = set()
        if problems and old and _has_tasks(old):
            known = {*nodes.blockers(old), *volume_rights.blockers(view, old, ())}
        for text in problems:
            (found.risks if text in known else found.problems).append(f"{spec.name}: {text}")
        # Each risk is named once: in the deployment that brings it.
        known = set(_risks(view, nodes, old)) if old else set()
        found.risks += [text for text in _risks(view, nodes, spec) if text not in known]
        for path in set(DOCKER_SOCKETS) & set(required_host_paths(spec)):
            flag = f"--docker-socket {_socket_node(view, stack.name)}"
            if old and path in required_host_paths(old):
                if not nodes.with_path(view.find(Node), path):
                    found.risks.append(f"{spec.name}: no node has {path}; to grant it, add: {flag}")
            elif any(path in row.found for row in paths):
                found.risks.append(
                    f"{spec.name} gets the node's {path}; if that is Docker's, it shows no task. "
                    f"For Shoal's, add: {flag}"
                )
            else:
                without_socket.append(spec.name)
    if without_socket:
        found.refusals.append(
            f"{', '.join(without_socket)}: Docker's socket makes a service root (the label {API} "
            "gives fewer rights); to grant it as an admin, and run the stack on one node, add: "
            f"--docker-socket {_socket_node(view, stack.name)}"
        )
    return found


def _dropped_routes(stack: StackSpec, deployed: dict[str, ServiceSpec]) -> Iterator[str]:
    """Routes are often in a second file, which is easy to forget."""
    settings = [extensions.parse_stored(spec) for spec in stack.services]
    kept = {name for one in settings for name in (*one.redirect, *(r.name for r in one.routes))}
    for spec, new in zip(stack.services, settings, strict=True):
        if spec.name not in deployed:
            continue
        names = [route.name for route in extensions.parse_stored(deployed[spec.name]).routes]
        added = [route.name for route in new.routes if route.name not in names]
        why = "; if another compose file has it, name each file with -f"
        if added:
            why = f", and gets {added[0]}"
        for name in names:
            if name not in kept:
                yield f"{spec.name} loses its route {name}{why}"


def bind_volume_paths(spec: ServiceSpec) -> dict[str, str]:
    """Return the `device` of each volume that binds a directory of its node."""
    found = {}
    for mount in local_volumes.volume_mounts(spec.task_template):
        driver = mount.volume_options.driver_config if mount.volume_options else None
        options = driver.options if driver and driver.name in ("", "local") else {}
        path = options.get("device", "")
        if "bind" in options.get("o", "").split(",") and path.startswith("/") and "{{" not in path:
            found[mount.source] = path
    return found


class _Nodes:
    """The nodes as they would be without tasks, and the host-mode ports of other stacks."""

    def __init__(self, view: View, stack: str, paths: Sequence[PathsFoundOnNode]) -> None:
        self._all = view.find(Node)
        self._set = NodeSet()
        for node in self._all:
            self._set.put_node(node)
        self._infos = {info.id: info for info in self._set.all()}
        self._paths = {row.node_id: row.found for row in paths if not row.unknown}
        self._port_users = {
            (task.node_id, port): service
            for service in view.all(Service)
            if defaults.host_ports(service.spec) and not service.pending_delete
            if service.spec.labels.get(STACK) != stack
            for task in view.find(Task, service_id=service.id)
            if task.desired_state is TaskState.RUNNING
            for port in required_resources(task).ports
        }

    def blockers(self, spec: ServiceSpec) -> Iterator[str]:
        nodes, reasons = self.eligible_nodes(spec)
        yield from reasons
        for path in required_host_paths(spec):
            if path not in DOCKER_SOCKETS and not self.with_path(nodes, path):
                yield (
                    f"no node that can run it has {path}; put it there, or remove it from the "
                    "service. For a file of the project, write ./NAME"
                )
        ports = [(p.protocol, p.published_port) for p in defaults.host_ports(spec)]
        ports = [port for port in ports if port[1]]
        for port in ports:
            if nodes and all((node.id, port) in self._port_users for node in nodes):
                user = visibility.describe_if_visible(self._port_users[nodes[0].id, port])
                yield f"port {port[1]} is in use on each node, as by {user}; publish another port"
                break
        most = len(nodes) * defaults.replicas_per_node(spec)
        if spec.mode.name == "replicated" and 0 < most < defaults.replicas(spec):
            why = f"port {ports[0][1]} of a node" if ports else "max_replicas_per_node"
            yield f"not all replicas fit, because of {why}; remove that, or write replicas: {most}"

    def eligible_nodes(self, spec: ServiceSpec) -> tuple[list[Node], list[str]]:
        """Return the nodes for `spec`, and the requirements that none of them meets."""
        settings = extensions.parse_stored(spec)
        container = replace(
            _container(spec), devices=settings.devices, privileged=settings.privileged
        )
        template = replace(spec.task_template, container_spec=container)
        if template.log_driver is not None and template.log_driver.name not in LOG_DRIVERS:
            template = replace(template, log_driver=None)  # validation refuses it; no plugin helps
        task = Task(
            id="trial",
            spec=template,
            status=TaskStatus(state=TaskState.NEW),
            desired_state=TaskState.RUNNING,
        )
        by_need = {
            one.need: one for one in filters_for_task(task, required_resources(task), self._set)
        }
        nodes, reasons = self._all, []
        for need, remedy in _REMEDIES.items():
            if (rule := by_need.get(need)) is None or not nodes:
                continue
            if passed := [node for node in nodes if rule.check(self._infos[node.id], node)]:
                nodes = passed
            else:
                why = rule.explain([self._infos[node.id] for node in nodes])
                rights = f"service_rights = {json.dumps(sorted(container.required_privileges))}"
                advice = remedy.format(allow=str(machine_advice.change_setting("a node", rights)))
                reasons.append(f"no suitable node ({why}); {advice}")
        return nodes, reasons

    def with_path(self, nodes: Sequence[Node], path: str) -> list[Node]:
        """Return those of `nodes` that have `path`, or have not answered."""
        return [node for node in nodes if path in self._paths.get(node.id, (path,))]


def _missing_directories(
    view: View, nodes: _Nodes, spec: ServiceSpec, old: ServiceSpec | None
) -> Iterator[str]:
    for name, path in bind_volume_paths(spec).items():
        # A volume that exists keeps its options, whatever checkout deploys it.
        exists = records.get(view, name).copies or (old and name in bind_volume_paths(old))
        if not exists and not nodes.with_path(view.find(Node), path):
            yield (
                f"no node has {path}, the device: of volume {name}; create it there. For a "
                "directory of the project, mount ./NAME instead of the volume"
            )


def _risks(view: View, nodes: _Nodes, spec: ServiceSpec) -> Iterator[str]:
    is_database = service_kind.classify_spec(spec).is_database_server
    for port in defaults.endpoint_ports(spec):
        if (is_database or port.target_port in DATABASE_PORTS) and is_wildcard_address(
            port.host_ip
        ):
            yield (
                f"{spec.name}: database port {port.target_port} is open to everybody who can reach "
                "a node. Other services do not need that: remove it from ports:, or write "
                f'"127.0.0.1:{port.published_port or port.target_port}:{port.target_port}"'
            )
            break
    for path in required_host_paths(spec):
        suitable, _ = nodes.eligible_nodes(spec)
        if 0 < len(having := nodes.with_path(suitable, path)) < len(suitable):
            yield (
                f"{spec.name} fails on the nodes that lack {path}; write deploy: {{placement: "
                f"{{constraints: [node.hostname == {hostname_or_id(having[0])}]}}}}"
            )
    # Others must not learn which volumes exist.
    for mount in local_volumes.volume_mounts(spec.task_template) if not non_admin_caller() else ():
        is_external = not (mount.volume_options and STACK in mount.volume_options.labels)
        if is_external and "{{" not in mount.source and not records.get(view, mount.source).copies:
            names = (
                one.id for one in records.list_all(view) if one.copies and not one.is_bind_mount
            )
            similar = _similar_names(mount.source, [*names])
            yield (
                f"{spec.name}: no node has the external volume {mount.source}, so it starts empty; "
                "if it should have data, correct its name:"
                + (f" (similar volumes: {', '.join(similar)})" if similar else "")
            )


def _similar_names(name: str, names: list[str]) -> list[str]:
    """Return up to three of `names`: with a stack's name in front, or with a typing error."""
    prefixed = (one for one in names if one.endswith(f"_{name}"))
    return [*dict.fromkeys([*prefixed, *difflib.get_close_matches(name, names)])][:3]


def _socket_node(view: View, stack: str) -> str:
    """Suggest the node with the stack's volumes, or else a worker, whose socket can do less."""
    homes = {
        copy.node_id
        for service in stack_objects(view, stack, Service)
        for record in records.list_for_service(view, service)
        for copy in records.copies_in_use(view, record)
    }

    def rank(node: Node) -> tuple[bool, bool, bool, str]:
        return (
            node.id not in homes,
            not is_ready(node),
            bool(node.manager_status),
            hostname_or_id(node),
        )

    return hostname_or_id(min(view.find(Node), key=rank))


def _has_tasks(spec: ServiceSpec) -> bool:
    """Whether a deployment waits for tasks of `spec`."""
    if spec.mode.is_job:
        return is_one_time_job(spec)
    return spec.mode.global_ is not None or defaults.replicas(spec) > 0


def _container(spec: ServiceSpec) -> ContainerSpec:
    return spec.task_template.container_spec or ContainerSpec()
