"""Finds managers that have no leader, are unreachable, or are too few."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from common.model.node import Node, NodeState, Role
from common.model.remedy import OR, Words, command, join_remedies
from common.protocol.problem import Problem
from common.reason_codes import Reason
from manager.api.manager_status import ManagerInfo
from manager.diagnosis import machine_advice
from manager.diagnosis.advice import format_names
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.node_problems import full_disk_warnings
from manager.queries.nodes import hostname_or_id

_problem = partial(Problem, kind="cluster", name="managers")
_AFTER_ADDRESS_CHANGE = (
    "if the other managers have new addresses, too, give all their old ones back"
    + OR
    + "if those are gone, continue with this manager alone, and then let the other nodes leave and "
    "join again: " + command("swarm", "init", "--force-new-cluster") + OR
)


def manager_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield a problem if no manager leads, some with a vote are unreachable, or they are too few.

    Its severity is "error" if the cluster cannot be changed now, or could not be changed after the
    loss of one more manager.

    Only the leader knows which managers are reachable. So on another manager, unreachable ones are
    not found.
    """
    managers, nodes = snapshot.managers, snapshot.nodes
    voters = [one for one in managers if one.votes]
    names = {node.id: hostname_or_id(node) for node in nodes}
    lost_ids = [one.node_id for one in voters if one.reachability == "unreachable"]
    lost = [names.get(id, id) for id in lost_ids]
    quorum = len(voters) // 2 + 1
    if voters and not any(one.leader for one in managers):
        # Without a leader, a manager cannot report its pause. But it has warned before.
        full = [
            hostname_or_id(n) for n in nodes if n.role is Role.MANAGER and full_disk_warnings(n)
        ]
        free = f"free space on {format_names(full)}, whose disk was full" + OR if full else ""
        moved = _address_change(snapshot) if len(voters) > 1 else ""
        yield _problem(
            severity="error",
            text="there is no leader; nothing in the cluster can be changed",
            reasons=(
                f"a leader needs {quorum} of the {len(voters)} managers",
                *filter(None, [moved]),
            ),
            remedy=free
            + (_AFTER_ADDRESS_CHANGE if moved else "")
            + machine_advice.start_machines("the other managers")
            + ". If they run, check the network and firewalls between them "
            "and this one: they may have a leader that it cannot reach. If they are permanently "
            "lost, see what one of the remaining managers has: "
            + command("swarm", "init", "--force-new-cluster", "--dry-run"),
        )
        return
    if not lost:
        yield from _too_few_managers(len(managers), nodes)
        return
    spare = len(voters) - len(lost) - quorum
    effect = "" if spare > 0 else "; if one more is lost, nothing in the cluster can be changed"
    if spare < 0:
        effect = "; nothing in the cluster can be changed"
    full = [
        hostname_or_id(node) for node in nodes if hostname_or_id(node) in lost and _is_paused(node)
    ]
    hung = [names.get(one.node_id, one.node_id) for one in voters if one.disk_hangs]
    silent = [name for name in lost if name not in (*full, *hung)]
    reasons = [f"{name} has no space for its Raft log" for name in full]
    ways: list[Words] = [f"free space on {format_names(full)}"] if full else []
    if hung:
        reasons += (f"{name} answers, but its disk hangs or is too slow" for name in hung)
        ways.append(f"check the disk and the kernel's log of {format_names(hung)}")
    if silent:
        reasons.append(f"no contact with {', '.join(silent)}")
        ways.append(machine_advice.start_machines(format_names(silent), *silent))
    down = {node.id for node in nodes if node.status.state is NodeState.DOWN}
    counts = Counter(names.values())  # a machine that has joined again has two entries
    typed = [name if counts[name] < 2 else id for id, name in zip(lost_ids, lost, strict=True)]
    yield _problem(
        severity="warning" if spare > 0 else "error",
        text=f"{len(voters) - len(lost)} of {len(voters)} managers can be reached{effect}",
        reasons=tuple(reasons),
        nodes=tuple(lost_ids),
        caused_by=lost_ids[0] if len(lost_ids) == 1 and lost_ids[0] in down else "",
        remedy=join_remedies(", and ", ways)
        + OR
        + _open_port([one for one in voters if one.node_id not in down], names, silent)
        + "promote other nodes in their place, after: "
        + command("node", "demote", *typed),
    )


def _open_port(up: Sequence[ManagerInfo], names: Mapping[str, str], silent: Sequence[str]) -> Words:
    """Return the way to reach the `silent` managers among those whose nodes are `up`, or "".

    A node connects to the leader, but Raft also needs the other direction.
    """
    lost = (one for one in up if one.reachability == "unreachable" and one.address)
    closed = [one for one in lost if names.get(one.node_id) in silent]
    leader = next((names.get(one.node_id) for one in up if one.leader), None)
    if not closed or leader is None or machine_advice.is_trial():  # which has no firewall
        return ""
    places = (f"{one.address.rpartition(':')[2]}/tcp on {names[one.node_id]}" for one in closed)
    return (
        f"if shoald runs there, open {' and '.join(places)} for {leader} and the other managers: "
        "at your provider, and on the machine (run there: " + command("check") + ")" + OR
    )


def _address_change(snapshot: ClusterSnapshot) -> str:
    """Say so if the other managers know the one that answers by another address."""
    own = snapshot.own
    node = snapshot.view.get(Node, own.node_id) if own else None
    stored = node.manager_status.addr if node and node.manager_status else ""
    if own is None or stored in ("", own.address):
        return ""
    return f"the address of this manager has changed from {stored} to {own.address}"


def _too_few_managers(count: int, nodes: Sequence[Node]) -> Iterator[Problem]:
    """Yield a warning if there are two managers, or one among three nodes."""
    ready = (node for node in nodes if node.status.state is not NodeState.DOWN)
    workers = sorted((node for node in ready if node.spec.role is Role.WORKER), key=hostname_or_id)
    missing, names = 3 - count, [hostname_or_id(node) for node in nodes]
    chosen = [
        hostname_or_id(n) if names.count(hostname_or_id(n)) == 1 else n.id
        for n in workers[:missing]
    ]
    way: Words = "make it three: " + command("node", "promote", *chosen)
    if count == 1 and len(chosen) == missing:
        text, lost = "there is one manager", "it"
    elif count == 2:
        text, lost = "there are two managers", "either one"
        way = way if chosen else "add a third: " + machine_advice.add_third_manager()
    else:
        return
    reason = f"if {lost} fails, nothing can be changed, and no task moves to another node"
    text += ", but it takes three to tolerate a failure"
    yield _problem(severity="warning", text=text, reasons=(reason,), remedy=way)


def _is_paused(node: Node) -> bool:
    """Whether the node runs, but its manager waits for space on the disk."""
    is_paused = bool(node.description.warnings_with_reason(Reason.MANAGER_PAUSED))
    return is_paused and node.status.state is not NodeState.DOWN
