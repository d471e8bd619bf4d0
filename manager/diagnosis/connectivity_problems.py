"""Finds problems between nodes: lost overlay traffic, full conntrack tables, clocks, releases.

`manager/dispatcher/requests/connectivity_checks.py` stores the facts.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from common.model.cluster import Cluster
from common.model.extension_labels import ROUTE
from common.model.network import Network
from common.model.node import SHARED_MTU_MIN, Node, NodeState, UnreachablePeer
from common.model.remedy import Words, command, shell_command, upgrade_remedy
from common.model.service import Service
from common.model.task import Task
from common.protocol.overlay_probes import PathReport
from common.protocol.problem import Problem
from common.release_versions import is_compatible, parse_release
from manager.diagnosis import machine_advice
from manager.diagnosis.address_advice import RESTART, SETTINGS, AddressFault, find_address_fault
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.queries.nodes import hostname_or_id
from manager.store.view import View

NETWORK = "network"  # name of the problems that concern all services with networks or ports
TUNNEL = "encryption"  # and of those that concern only routes and encrypted networks
_NAMED_MAX = 5


class _NodePair(NamedTuple):
    near: Node
    far: Node
    path: UnreachablePeer
    one_way: bool = False  # whether packets from `far` to `near` are known to arrive

    def __str__(self) -> str:
        if self.one_way:
            return f"from {_place(self.near)} to {_place(self.far)}"
        ends = sorted(map(_place, (self.near, self.far)))
        return f"between {ends[0]} and {ends[1]}"

    @property
    def refusals(self) -> list[tuple[str, str]]:
        """Return the name of each node that drops overlay packets, with their source."""
        ends = (self.near, self.path.refused_here), (self.far, self.path.refused_there)
        # The first probes of a new node may arrive before its address is known.
        own = self.near.status.addr, self.far.status.addr
        return [
            (hostname_or_id(node), at) for node, sources in ends for at in sources if at not in own
        ]

    def address_fault(self, port: int) -> AddressFault | None:
        if self.path.largest:
            return None
        near, far = self.near, self.far
        return find_address_fault(near, far, port) or find_address_fault(far, near, port)


def connectivity_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield what is wrong between the nodes that are ready."""
    ready = sorted(
        (n for n in snapshot.nodes if n.status.state is NodeState.READY), key=hostname_or_id
    )
    yield from _lost(snapshot.view, _pairs(ready))
    yield from _closed_tunnels(snapshot.view, ready, {})
    yield from _lossy(ready)
    yield from _conntrack(ready)
    yield from _clocks(ready)
    yield from _releases(ready)


def lost_paths_of(view: View, node: Node) -> list[Problem]:
    """Return why `node` and other nodes do not reach each other."""
    ready = [one for one in view.find(Node) if one.status.state is NodeState.READY]
    return list(_lost(view, [pair for pair in _pairs(ready) if node.id in _ends([pair])]))


def path_warnings(
    view: View, services: Sequence[Service], reports: Mapping[str, PathReport]
) -> list[str]:
    """Return what is lost between nodes, if one of them has a task of `services` that needs it.

    `reports` adds what nodes have just probed at the same time, by node id.
    """
    ready = [one for one in view.find(Node) if one.status.state is NodeState.READY]
    problems = [*_lost(view, _pairs(ready)), *_closed_tunnels(view, ready, reports)]
    return [
        "; ".join([problem.text, *problem.reasons, str("see: " + command("why"))])
        for problem in problems
        if _nodes_of_users(view, services, problem.name).intersection(problem.nodes)
    ]


def tunnels_to_probe(view: View, services: Sequence[Service]) -> dict[str, list[int]]:
    """Return a few nodes whose tunnels `services` need: node id -> indexes of its peers."""
    users = _nodes_of_users(view, services, TUNNEL)
    ready = (one for one in view.find(Node) if one.status.state is NodeState.READY) if users else ()
    able = [one for one in ready if one.description.tunnel_key]
    chosen = sorted(able, key=lambda one: one.id not in users)[:_NAMED_MAX]
    if len(chosen) < 2:
        return {}
    return {one.id: [peer.index for peer in chosen if peer is not one] for one in chosen}


def _nodes_of_users(view: View, services: Sequence[Service], problem_name: str) -> set[str]:
    users = (one for one in services if affects_service_network(view, "cluster", problem_name, one))
    # The tasks of a failed deployment may have been stopped already.
    return {task.node_id for one in users for task in view.find(Task, service_id=one.id)}


def problems_from_probes(
    view: View, nodes: Sequence[Node], reports: Mapping[str, PathReport]
) -> list[Problem]:
    """Return what is wrong according to reports that `nodes` made at the same time, by node id."""
    by_index = {node.index: node for node in nodes if node.id in reports}
    found: dict[frozenset[str], _NodePair] = {}
    for near in by_index.values():
        report = reports[near.id]
        for index, largest in report.lost.items():
            if far := by_index.get(index):
                other = reports[far.id]
                path = UnreachablePeer(
                    node_id=far.id,
                    largest=largest,
                    refused_here=report.refused,
                    refused_there=other.refused,
                )
                one_way = not largest and index in report.heard and near.index not in other.heard
                ends = frozenset((near.id, far.id))
                if one_way or ends not in found:
                    found[ends] = _NodePair(near, far, path, one_way)
    return list(_lost(view, list(found.values())))


def _lost(view: View, pairs: Sequence[_NodePair]) -> Iterator[Problem]:
    port = _data_path_port(view)
    by_fault: dict[str, list[_NodePair]] = {}
    for pair in pairs:
        fault = pair.address_fault(port)
        by_fault.setdefault(fault.text if fault else "", []).append(pair)
    pairs = by_fault.pop("", [])
    yield from (_wrong_address(explained, port) for explained in by_fault.values())
    if closed := [pair for pair in pairs if not pair.path.largest and not pair.refusals]:
        yield _blocked_port(closed, port)
    if refused := [pair for pair in pairs if not pair.path.largest and pair.refusals]:
        yield _refused(refused, port)
    if narrow := [pair for pair in pairs if pair.path.largest]:
        yield _mtu_too_small(narrow, port)


def _data_path_port(view: View) -> int:
    return next((cluster.data_path_port for cluster in view.find(Cluster)), 0)


def _closed_tunnels(
    view: View, nodes: Sequence[Node], reports: Mapping[str, PathReport]
) -> Iterator[Problem]:
    probed = [node for node in nodes if node.id in reports]

    def closed_to(node: Node) -> list[str]:
        stored = node.checks.closed_tunnels if node.checks else ()
        silent = reports[node.id].closed_tunnels if node.id in reports else ()
        # One probe is enough only from both ends: then neither waits for the other's handshake.
        fresh = (
            peer.id
            for peer in probed
            if peer.index in silent and node.index in reports[peer.id].closed_tunnels
        )
        return [*stored, *fresh]

    places = {node.id: _place(node) for node in nodes}
    if pairs := {
        " and ".join(sorted((places[node.id], places[id]))): (node.id, id)
        for node in nodes
        for id in closed_to(node)
        if id in places
    }:
        port = _data_path_port(view) + 1
        yield _problem(
            "error",
            TUNNEL,
            (id for ends in pairs.values() for id in ends),
            f"routes and encrypted networks fail between some nodes: {port}/udp is blocked",
            [f"no encrypted packet passes between {pair}" for pair in sorted(pairs)],
            _trial_remedy() or _open_port(port),
        )


def _trial_remedy() -> Words:
    """Return the advice for lost packets in the trial cluster, or "" in another cluster."""
    if not machine_advice.is_trial():
        return ""
    return (
        "the trial cluster has no firewall; see whether this computer is overloaded. If it is "
        "not, run: " + machine_advice.restart_trial()
    )


def _open_port(port: int) -> Words:
    return (
        f"open {port}/udp between these addresses, in both directions: at your provider, "
        "and on the machines (run there: " + command("check") + ")"
    )


def affects_service_network(view: View, kind: str, name: str, service: Service) -> bool:
    """Whether the problem with this kind and name is one of the network that `service` uses."""
    if (kind, name) == ("cluster", TUNNEL):
        networks = (view.get(Network, one.target) for one in service.spec.task_template.networks)
        is_encrypted = any(one is not None and one.spec.is_encrypted for one in networks)
        return is_encrypted or ROUTE in service.spec.labels
    uses = service.endpoint.ports or service.spec.task_template.networks
    return (kind, name) == ("cluster", NETWORK) and bool(uses)


def _pairs(nodes: Sequence[Node]) -> list[_NodePair]:
    """Return each pair of `nodes` with a lost path once, although both may have reported it."""
    by_id = {node.id: node for node in nodes}
    found: dict[frozenset[str], _NodePair] = {}
    for node in nodes:
        for path in node.checks.lost if node.checks else ():
            if path.node_id in by_id:
                pair = _NodePair(node, by_id[path.node_id], path)
                found.setdefault(frozenset((node.id, path.node_id)), pair)
    return list(found.values())


def _wrong_address(pairs: Sequence[_NodePair], port: int) -> Problem:
    fault = pairs[0].address_fault(port)
    assert fault is not None
    return _problem(
        "error",
        NETWORK,
        _ends(pairs),
        f"overlay networks and published ports fail between some nodes: {fault.text}",
        [fault.reason, *(f"no packet passes {pair}" for pair in pairs), *_avoided(pairs)],
        fault.remedy + f". If the address is right, open {port}/udp between the nodes",
    )


def _avoided(pairs: Sequence[_NodePair]) -> list[str]:
    ends = (node for pair in pairs for node in (pair.near, pair.far))
    return [
        f"until packets pass, tasks and requests that need the overlay avoid the new node {name}"
        for name in sorted({hostname_or_id(node) for node in ends if node.is_unreached})
    ]


def _blocked_port(pairs: Sequence[_NodePair], port: int) -> Problem:
    offload = shell_command("ethtool", "-K", "INTERFACE", "tx-checksum-ip-generic", "off")
    remedy = _open_port(port) + ". On VMware with a vmxnet3 interface, also run: " + offload
    return _problem(
        "error",
        NETWORK,
        _ends(pairs),
        f"overlay networks and published ports fail between some nodes: {port}/udp is blocked",
        [f"no packet passes {pair}" for pair in pairs] + _avoided(pairs),
        _trial_remedy() or remedy,
    )


def _refused(pairs: Sequence[_NodePair], port: int) -> Problem:
    name, source = pairs[0].refusals[0]
    reasons = [
        f"no packet passes {pair}; "
        + ", ".join(f"{name} drops packets from {source}" for name, source in pair.refusals)
        for pair in pairs
    ]
    remedy = (
        f"if {source} is your router, switch its masquerading off for {port}/udp, or add "
        f'data_path_sources = ["{source}"] to {SETTINGS} on {name} and run there: '
        + RESTART
        + f". Otherwise, open {port}/udp between the nodes"
    )
    return _problem(
        "error",
        NETWORK,
        _ends(pairs),
        f"overlay traffic ({port}/udp) is lost between some nodes, and arrives from addresses that "
        "no node has",
        reasons + _avoided(pairs),
        _trial_remedy() or remedy,
    )


def _mtu_too_small(pairs: Sequence[_NodePair], port: int) -> Problem:
    worst = min(pairs, key=lambda pair: pair.path.largest)
    size = worst.path.largest
    where = hostname_or_id(worst.near) if size >= SHARED_MTU_MIN else "every node"
    if machine_advice.is_trial():
        remedy = machine_advice.change_setting(where, f"mtu = {size}")
    else:
        remedy = f"add mtu = {size} to {SETTINGS} on {where} and run there: " + RESTART
    return _problem(
        "error",
        NETWORK,
        _ends(pairs),
        f"large packets to {port}/udp are lost between some nodes, so large answers hang",
        [f"{pair.path.largest} bytes pass {pair}, but not the full size" for pair in pairs],
        remedy,
    )


def _lossy(nodes: Sequence[Node]) -> Iterator[Problem]:
    places = {node.id: _place(node) for node in nodes}
    if pairs := {
        " and ".join(sorted((places[node.id], places[id]))): (node.id, id)
        for node in nodes
        for id in (node.checks.lossy if node.checks else ())
        if id in places
    }:
        remedy = (
            "see whether their links are saturated, or tell your provider. To find the place, run "
            "there: " + shell_command("mtr", "--report", "ADDRESS")
        )
        yield _problem(
            "warning",
            NETWORK,
            (id for ends in pairs.values() for id in ends),
            "there is packet loss between some nodes, so requests may be slow",
            [f"some packets are lost between {pair}" for pair in sorted(pairs)],
            _trial_remedy() or remedy,
        )


def _conntrack(nodes: Sequence[Node]) -> Iterator[Problem]:
    sizes = [(node, node.checks.conntrack_full) for node in nodes if node.checks]
    if full := [(node, size) for node, size in sizes if size]:
        setting = f"net.netfilter.nf_conntrack_max={2 * max(size for _, size in full)}"
        yield _problem(
            "error",
            NETWORK,
            (node.id for node, _ in full),
            "the conntrack table of some nodes is full or nearly so; the kernel then drops new "
            "connections",
            [f"{hostname_or_id(node)} has room for {size} connections" for node, size in full],
            machine_advice.set_sysctl(setting) + "; to keep it, add it to a file in /etc/sysctl.d",
        )


def _clocks(nodes: Sequence[Node]) -> Iterator[Problem]:
    offsets = [(node, node.checks.clock_s) for node in nodes if node.checks]
    if reasons := [
        f"{hostname_or_id(node)} is {abs(offset)} s {'ahead of' if offset > 0 else 'behind'} "
        "the leader"
        for node, offset in offsets
        if offset
    ]:
        yield _problem(
            "warning",
            "clocks",
            (node.id for node, offset in offsets if offset),
            "the clocks of the nodes differ: logs are out of order, and new certificates may be "
            "refused",
            reasons,
            "run on these nodes and on the leader: "
            + shell_command("timedatectl", "set-ntp", "true"),
        )


def _releases(nodes: Sequence[Node]) -> Iterator[Problem]:
    releases = [(node, node.description.engine.engine_version[:40]) for node in nodes]
    # Nodes with a distant release are refused, and reported as down.
    releases = [(node, release) for node, release in releases if is_compatible(release)]
    newest = max((release for _, release in releases), key=parse_release, default="")
    if older := {
        node.id: f"{hostname_or_id(node)} has {release}"
        for node, release in releases
        if release and parse_release(release) < parse_release(newest)
    }:
        yield _problem(
            "warning",
            "releases",
            older,
            f"some nodes have an older release than {newest}, and lack its features",
            list(older.values()),
            upgrade_remedy(is_trial=machine_advice.is_trial()),
        )


def _ends(pairs: Sequence[_NodePair]) -> list[str]:
    return [node.id for pair in pairs for node in (pair.near, pair.far)]


def _problem(
    severity: str,
    name: str,
    node_ids: Iterable[str],
    text: str,
    reasons: Sequence[str],
    remedy: Words,
) -> Problem:
    if (more := len(reasons) - _NAMED_MAX) > 0:
        reasons = [*reasons[:_NAMED_MAX], f"and {more} more"]
    return Problem(
        severity=severity,
        kind="cluster",
        name=name,
        text=text,
        reasons=tuple(reasons),
        remedy=remedy,
        nodes=tuple(sorted(set(node_ids))),
    )


def _place(node: Node) -> str:
    return f"{hostname_or_id(node)} ({node.status.addr})"
