"""Finds published ports that do not answer, although their tasks run."""

import datetime as dt
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from common.health.listening_ports import DEBUGGER_PORTS
from common.model import proxy_network, route_label
from common.model.node import Node, NodeState
from common.model.remedy import Words, command
from common.model.service import Service
from common.model.task import Task
from common.protocol.port_checks import CLOSED, STALLED, UNREACHABLE, PortFault
from common.protocol.problem import Problem
from common.reason_codes import Reason
from manager.diagnosis.advice import Advice, format_count, format_names, service_update_command
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.sidecar_advice import unplaced_sidecar
from manager.queries.nodes import hostname_or_id
from manager.routes import baselines, port_status
from manager.verdicts.port_checks import published_ports


class _Finding(NamedTuple):
    published: int
    node: Node
    fault: PortFault


def port_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield the problems that nodes have reported, with at most one error for each service."""
    view = snapshot.view
    alike: dict[tuple[str, bool, bool], tuple[Service, list[_Finding]]] = {}
    for fault in sorted(snapshot.port_faults, key=lambda one: (one.port, one.task_id)):
        task = view.get(Task, fault.task_id)
        if task is None or (service := view.get(Service, task.service_id)) is None:
            continue
        node = view.get(Node, task.node_id)
        published = published_ports(task, service).get(fault.port)
        if node is None or node.status.state is NodeState.DOWN or not published:
            continue
        if fault.kind == CLOSED and not fault.was_open and unplaced_sidecar(view, service):
            continue  # the port may be that of the sidecar, which has an error of its own
        name = baselines.port_name(service, published, fault.port)
        is_expected = name in baselines.stored_answers(view, service.id)
        if _is_left_to_routes(fault, service, task, is_expected=is_expected):
            continue
        is_optional = not is_expected and _may_be_unused(fault, service)
        key = service.id, _is_starting(fault, snapshot.now - task.updated_at), is_optional
        alike.setdefault(key, (service, []))[1].append(_Finding(published, node, fault))
    for (_, is_starting, is_optional), (service, found) in alike.items():
        ports = format_names(str(one.published) for one in found)
        text = f"does not answer at published port {ports}" + " yet" * is_starting
        ways = ("wait until its program has started",) * is_starting + _ways(
            service, found[0].fault
        )
        problem = Advice(_reasons(found), ways).to_problem(
            service, text, severity="warning" if is_starting or is_optional else "error"
        )
        nodes = tuple(sorted({finding.node.id for finding in found}))
        yield replace(problem, nodes=nodes, reason_code=Reason.NO_ANSWER.value)


def _is_left_to_routes(
    fault: PortFault, service: Service, task: Task, *, is_expected: bool
) -> bool:
    """Whether the probes of routes find this fault, or visitors use a route instead of the port."""
    if fault.kind == UNREACHABLE:  # route probes use the overlay network, and would miss this
        return False
    routed = route_label.target_ports(service.spec.labels)
    if routed and fault.kind == CLOSED and not fault.was_open:
        is_missed = is_expected and fault.port not in routed
        # Bound to the overlay address, only the route works.
        return not (is_missed or port_status.is_bound(fault.port, fault.listeners))
    return proxy_network.is_proxy_task(task) or fault.port in routed


def _may_be_unused(fault: PortFault, service: Service) -> bool:
    if fault.kind != CLOSED:
        return False
    is_debugger = fault.port in DEBUGGER_PORTS
    if fault.was_open:  # JDWP stops listening while a client is attached
        return is_debugger and bool(fault.listeners)
    return is_debugger or fault.is_optional or bool(route_label.target_ports(service.spec.labels))


def _is_starting(fault: PortFault, age: dt.timedelta) -> bool:
    if fault.kind == UNREACHABLE or (fault.kind == CLOSED and fault.was_open):
        return False
    return age < port_status.start_limit(fault.port, fault.listeners)


def _reasons(found: list[_Finding]) -> tuple[str, ...]:
    nodes: dict[str, list[str]] = {}
    for one in found:
        nodes.setdefault(_cause(one.fault), []).append(hostname_or_id(one.node))
    return tuple(
        f"{cause} ({format_count(len(names), 'task')} on {format_names(sorted(names))})"
        for cause, names in nodes.items()
    )


def _cause(fault: PortFault) -> str:
    port, listeners = fault.port, ", ".join(fault.listeners)
    if fault.kind == STALLED:
        return f"its program accepts no connections at port {port}: it hangs or is overloaded"
    if fault.kind != CLOSED:
        although = f", although its program listens at {listeners}" if listeners else ""
        return f"the node cannot connect to port {port} of the container{although}"
    if fault.was_open:
        return f"its program runs, but has stopped listening at port {port}"
    return port_status.describe_closed(port, fault.listeners)


def _ways(service: Service, fault: PortFault) -> tuple[Words, ...]:
    logs = "see its log: " + command("service", "logs", service.spec.name)
    restart = "replace its tasks: " + service_update_command(service, "--force")
    listen = f"let the program listen at 0.0.0.0:{fault.port}"
    if fault.kind == UNREACHABLE:
        is_ipv6 = f"[::]:{fault.port}" in fault.listeners
        return restart, *[f"if it serves only IPv6, {listen}"] * is_ipv6
    if fault.kind != CLOSED or fault.was_open:
        return logs, restart
    return (
        f"{listen}, or publish the port that it uses" if fault.listeners else logs,
        "if the port is not needed, remove it: "
        + service_update_command(service, "--publish-rm", fault.port),
    )
