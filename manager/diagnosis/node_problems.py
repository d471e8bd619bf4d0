"""Finds nodes that are down, report warnings, or have mistyped labels or the same name."""

from collections import Counter
from collections.abc import Iterator
from functools import partial

from common.legacy_messages import taken_port
from common.model.cluster import Cluster
from common.model.node import Node, NodeState, Role
from common.model.remedy import OR, Words, command, join_remedies, upgrade_remedy
from common.model.service import Service
from common.model.task import Task
from common.model.volume import is_bind_record_name
from common.protocol.problem import Problem
from common.reason_codes import Reason
from common.release_versions import is_compatible
from manager.ca import revocation
from manager.diagnosis import constraint_advice, machine_advice
from manager.diagnosis.advice import REASONS_MAX, format_names, start_node_remedy
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.failure_advice import delete_files_remedies
from manager.queries.nodes import hostname_or_id, replacement_node, unique_name_or_id
from manager.store.view import View
from manager.volume_rules import homes, newer_copies, spare_volumes

_HOMES = command("volume", "homes")
_KEEP = "do not remove it before its files are rescued or restored; see: " + _HOMES


def host_name_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    names = Counter(hostname_or_id(n) for n in snapshot.nodes if n.status.state is NodeState.READY)
    for name in sorted(name for name, count in names.items() if count > 1):
        yield Problem(
            severity="warning",
            kind="cluster",
            name="host names",
            text=f"{names[name]} nodes are called {name}, so commands need their ids",
            remedy="give each machine a host name of its own, and restart shoald there",
            nodes=tuple(node.id for node in snapshot.nodes if hostname_or_id(node) == name),
        )


def node_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    for node in snapshot.nodes:
        yield from check_node(snapshot.view, node)


def check_node(view: View, node: Node) -> Iterator[Problem]:
    """Yield a problem if the node is down, has reported warnings, or has mistyped labels."""
    name = hostname_or_id(node)
    problem = partial(Problem, kind="node", id=node.id, name=name)
    full = full_disk_warnings(node)
    others = [one for one in node.description.warnings if one not in full]
    if found := constraint_advice.mistyped_labels(view, node):
        yield problem(
            severity="warning",
            text="has a label that looks mistyped",
            reasons=tuple(slip.text for slip in found[:REASONS_MAX]),
            remedy=constraint_advice.fix_labels_command(view, node, found),
        )
    release = node.description.engine.engine_version[:40]
    install: Words = ""
    if release and not is_compatible(release):
        install = f"if {name} still has {release}, " + upgrade_remedy()
    if install and node.status.state is not NodeState.DOWN:
        yield problem(
            severity="error",
            text=f"is not connected, and the managers refuse release {release}",
            reasons=tuple(filter(None, [node.status.message])),
            remedy=install,
        )
        return
    if node.status.state is NodeState.DOWN:
        yield _down_problem(view, node, install)
        return
    if full:
        ways = delete_files_remedies(view, view.find(Task, node_id=node.id))
        ways.append(
            "free space on that machine; nothing has to be restarted. To see what uses it, "
            "run there: " + machine_advice.on_machine(name, command("system", "df", "--verbose"))
        )
        yield problem(
            severity="error",
            text="has a full disk",
            reason_code=Reason.DISK_FULL.value,
            reasons=tuple(full[:REASONS_MAX]),
            remedy=join_remedies(OR, ways),
        )
    if taken := [warning for warning in others if taken_port(warning)]:
        others = [warning for warning in others if warning not in taken]
        yield problem(
            severity="warning",
            text="does not answer at all published ports",
            reason_code=Reason.PORT_TAKEN.value,
            reasons=tuple(taken[:REASONS_MAX]),
            remedy=f"stop the program that has the port on {name}; to find it, run there: "
            + machine_advice.find_port_user(name),
        )
    if others:
        warnings = tuple(others[:REASONS_MAX])
        has_copy = bool(node.description.warnings_with_reason(Reason.NODE_CLONED))
        yield problem(
            severity="warning",
            text="has a copy" if has_copy else "reports what does not work there",
            reasons=warnings,
            remedy=f"run on the copy, not on {node.status.addr}: "
            + command("swarm", "leave", "--force")
            if has_copy
            else "run on that machine: " + machine_advice.check_machine(name),
        )


def _down_problem(view: View, node: Node, install: Words) -> Problem:
    name = hostname_or_id(node)
    problem = partial(Problem, kind="node", id=node.id, name=name)
    if not (node.description.hostname or node.status.addr):
        return problem(
            severity="warning",
            text="has begun to join, but has never connected",
            since=node.status.down_since or node.updated_at,
            remedy="if its join was interrupted, remove this entry: " + _removal(view, node),
        )
    kept = format_names(only_files(view, node), REASONS_MAX)
    volumes = f"it has the only files of {kept}" if kept else ""
    newer = newer_copies.on_node(view, node.id)
    again = replacement_node(view, node.id, name)
    if not kept and not newer and again is not None and again.status.addr == node.status.addr:
        return problem(
            severity="warning",
            text="has joined again, and its earlier entry is left",
            since=node.status.down_since or node.updated_at,
            remedy=_removal(view, node),
        )
    start = start_node_remedy(node)
    if _is_dropped_manager(view, node):
        start += (
            ". If it and the managers have new addresses, let it join again, which keeps its "
            "volumes. First run there: "
            + machine_advice.on_machine(name, command("swarm", "leave", "--force"))
        )
    if install:
        start = install + OR + start
    return problem(
        severity="error",
        text="is down",
        caused_by=node.id,
        since=node.status.down_since or node.updated_at,
        reasons=(
            *filter(None, (node.status.message, volumes)),
            *(newer_copies.describe(*pair) for pair in [*newer.items()][:REASONS_MAX]),
            *_last_warnings(node),
        ),
        tried="its tasks move to other nodes, as soon as their services allow that",
        remedy=start + ". If it is permanently gone: " + _if_gone(view, node),
    )


def silence_reasons(node: Node) -> tuple[str, ...]:
    """Return what is known about why `node` is down."""
    return tuple(filter(None, (node.status.message, *_last_warnings(node))))


def _last_warnings(node: Node) -> list[str]:
    full = full_disk_warnings(node)
    warnings = sorted(node.description.warnings, key=lambda warning: warning not in full)
    return [f"its last warning: {warning}" for warning in warnings[:REASONS_MAX]]


def has_taken_port_of(view: View, problem: Problem, service: Service) -> bool:
    """Whether `problem` is that of a node at which another program has a port of `service`."""
    node = view.get(Node, problem.id) if problem.reason_code == Reason.PORT_TAKEN else None
    if node is None:
        return False
    ports = {f"{port.published_port}/{port.protocol}" for port in service.endpoint.ports}
    return not ports.isdisjoint(map(taken_port, node.description.warnings))


def _is_dropped_manager(view: View, node: Node) -> bool:
    """Whether `node` was a manager when the cluster was forced to go on without it."""
    return node.status.reason is not Reason.NODE_LEFT and any(
        revocation.was_manager(cluster, node.id) and not revocation.has_left_raft(cluster, node.id)
        for cluster in view.find(Cluster)
    )


def _volumes_only_on(view: View, node: Node) -> list[str]:
    volumes = homes.volumes_only_on(view, node)
    if machine_advice.is_trial():  # its machines share the computer's directories
        return [volume for volume in volumes if not is_bind_record_name(volume)]
    return volumes


def only_files(view: View, node: Node) -> list[str]:
    volumes = _volumes_only_on(view, node)
    return [volume for volume in volumes if not spare_volumes.is_spare(view, volume)]


def _if_gone(view: View, node: Node) -> Words:
    if only_files(view, node):
        return _KEEP
    if _volumes_only_on(view, node):
        recover = command("node", "recover", unique_name_or_id(view, node.id))
        return f"{spare_volumes.COPY_FROM_OTHERS}: " + recover
    if newer := newer_copies.on_node(view, node.id):
        forget = newer_copies.forget_command(view, next(iter(newer.values())), *newer)
        return "keep its disk until you have the newer writes, or give them up: " + forget
    return _removal(view, node)


def _removal(view: View, node: Node) -> Words:
    name = unique_name_or_id(view, node.id)
    demote = command("node", "demote", name) + "; " if node.role is Role.MANAGER else ""
    return demote + command("node", "rm", "--force", name)


def full_disk_warnings(node: Node) -> list[str]:
    return node.description.warnings_with_reason(Reason.DISK_FULL, Reason.MANAGER_PAUSED)
