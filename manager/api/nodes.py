"""Reads, changes and removes nodes."""

import datetime as dt
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from common.clock import Clock
from common.docker.list_filters import has_label, id_matches
from common.errors import Conflict
from common.model.cluster import Cluster
from common.model.network_attachment import ContainerAttachment
from common.model.node import ManagerStatus, Node, NodeSpec, NodeState, Role
from common.model.task import Task, TaskState
from common.release_versions import is_older
from manager.api.list_filters import Filters, Test, apply_filters, parse_filter_choice
from manager.api.manager_status import Managers
from manager.api.node_removal import volume_loss_warnings
from manager.ca import revocation
from manager.queries.lookup import check_version, resolve
from manager.queries.nodes import hostname_or_id, unique_name_or_id
from manager.store.store import Store, Tx, View


class Nodes:
    """Reads, changes and removes nodes. `managers` returns the current status of all managers."""

    def __init__(self, store: Store, clock: Clock, managers: Managers) -> None:
        self._store = store
        self._clock = clock
        self._managers = managers

    def list(self, filters: Filters) -> Sequence[Node]:
        """Return the nodes that pass the filters. Raises Invalid for an unknown filter or value."""
        return self.describe(self.select(filters))

    def select(self, filters: Filters) -> Sequence[Node]:
        """Like `list`, but return the nodes as they are stored. Can run in a thread."""
        return apply_filters(self._store.view().find(Node), filters, _TESTS)

    def describe(self, nodes: Sequence[Node]) -> Sequence[Node]:
        """Return stored nodes as clients see them."""
        return [self._describe(node) for node in nodes]

    def get(self, ref: str) -> Node:
        """Return the node with this hostname, name, id or start of an id.

        Raises NotFound, or Invalid if several match.
        """
        return self._describe(find_node(self._store.view(), ref))

    async def update(self, ref: str, version: int, spec: NodeSpec) -> Node:
        """Change the name, labels, availability or role of a node.

        Raises NotFound and Invalid. Raises Conflict if `version` is outdated, if the other managers
        could not continue without this one, or if the node's release is too old for a manager.
        """
        return self.get(await self._store.update(self.prepare_update(ref, version, spec)))

    def prepare_update(self, ref: str, version: int, spec: NodeSpec) -> Callable[[Tx], str]:
        """Return the transaction with which `update` changes the node.

        The transaction returns the node's id, and raises the errors of `update`.
        """

        def write(tx: Tx) -> str:
            node = find_node(tx, ref)
            check_version(f"node {hostname_or_id(node)}", node, version)
            if node.spec.role is Role.MANAGER and spec.role is Role.WORKER:
                self._check_demotion(tx, node)
            if node.spec.role is Role.WORKER and spec.role is Role.MANAGER:
                _check_promotion(tx, node)
            tx.put(replace(node, spec=spec))
            return node.id

        return write

    async def remove(self, ref: str, force: bool = False) -> None:
        """Remove a node from the cluster, and refuse its certificate from now on.

        The node's unfinished tasks are set to ORPHANED. Raises NotFound and Invalid. Raises
        Conflict if the node is a manager. Without `force`, also raises Conflict if the node is not
        down.
        """
        now = self._clock.now()

        def write(tx: Tx) -> bool:
            """Mark the node's tasks as orphaned, and remove the node.

            Return True if the node has too many tasks for one Raft entry. In this case, the caller
            has to call this function again.
            """
            node = find_node(tx, ref)
            _check_removal(tx, node, force)
            for task in tx.find(Task, node_id=node.id):
                if tx.is_full:
                    return True
                if not task.status.state.has_ended:
                    tx.put(_orphaned(task, now))
            for item in tx.find(ContainerAttachment, node_id=node.id):
                tx.delete(ContainerAttachment, item.id)
            for cluster in tx.find(Cluster):
                tx.put(revocation.revoke_removed_node(cluster, node.id, now))
            tx.delete(Node, node.id)
            return False

        while await self._store.update(write):
            pass

    def removal_warnings(self, ref: str) -> Sequence[str]:
        """Return what the user has to know after the removal of a node. Raises as `get` does."""
        view = self._store.view()
        node = find_node(view, ref)
        volumes = volume_loss_warnings(view, node)
        if not any(revocation.was_manager(cluster, node.id) for cluster in view.find(Cluster)):
            return volumes
        return [
            *volumes,
            f"node {node.description.hostname or node.id} was a manager, so it may still have the "
            "key of the cluster's root certificate and the join tokens. To lock it out "
            "permanently, run: shoal swarm ca --rotate",
        ]

    def _describe(self, node: Node) -> Node:
        """Return `node` with its current manager status, which comes from Raft."""
        for info in self._managers():
            if info.node_id == node.id:
                status = ManagerStatus(
                    leader=info.leader,
                    reachability=info.reachability,
                    addr=info.address,
                    raft_id=info.raft_id,
                )
                return replace(node, manager_status=status, volumes=None)
        return replace(node, manager_status=None, volumes=None)

    def _check_demotion(self, view: View, node: Node) -> None:
        """Raise Conflict if the other managers could not continue without `node`."""
        wanted = [n for n in view.find(Node) if n.spec.role is Role.MANAGER and n.id != node.id]
        if not wanted:
            raise Conflict(
                f"attempting to demote the last manager of the swarm, node {hostname_or_id(node)}; "
                "promote another node first"
            )
        others = [info for info in self._managers() if info.votes and info.node_id != node.id]
        reachable = [info for info in others if info.reachability != "unreachable"]
        if others and len(reachable) <= len(others) // 2:
            raise Conflict(
                f"can't demote node {hostname_or_id(node)}: this would result in a loss of "
                "quorum, since "
                f"only {len(reachable)} of the {len(others)} other managers can be reached; bring "
                "one back first"
            )


def _check_promotion(view: View, node: Node) -> None:
    """Raise Conflict if the release of `node` is too old for a manager of this cluster."""
    release = node.description.engine.engine_version
    for cluster in view.find(Cluster):
        if release and is_older(release, cluster.release):
            raise Conflict(
                f"node {node.description.hostname or node.id} has release {release} of Shoal, and "
                f"this cluster uses {cluster.release}: install release {cluster.release} there "
                "before you promote it"
            )


def find_node(view: View, ref: str) -> Node:
    """Return the node with this hostname, name, id or start of an id.

    Raises NotFound and Invalid.
    """
    return resolve("node", ref, view.find(Node), _names)


def _names(node: Node) -> tuple[str, ...]:
    return tuple(name for name in (node.description.hostname, node.spec.name) if name)


def _check_removal(view: View, node: Node, force: bool) -> None:
    is_running = not force and node.status.state is not NodeState.DOWN
    if Role.MANAGER in (node.spec.role, node.role):
        then = "; then stop it or let it leave, or use --force" if is_running else ""
        raise Conflict(
            f"node {hostname_or_id(node)} is a cluster manager. It must be demoted to worker "
            "before "
            f"removal: shoal node demote {unique_name_or_id(view, node.id)}{then}"
        )
    if is_running:
        raise Conflict(
            f"node {hostname_or_id(node)} is not down ({node.status.state.value}) and can't be "
            "removed; "
            "stop it or let it leave first, or use --force"
        )


def _orphaned(task: Task, now: dt.datetime) -> Task:
    status = replace(
        task.status, state=TaskState.ORPHANED, timestamp=now, message="its node was removed"
    )
    return replace(task, status=status)


def _has_membership(node: Node, value: str) -> bool:
    """Whether the node matches the list filter "membership".

    Joining nodes are accepted at once, so none is "pending".
    """
    return parse_filter_choice("membership", value, ("accepted", "pending")) == "accepted"


_TESTS: dict[str, Test[Node]] = {
    "id": lambda node, value: id_matches(value, node.id),
    "name": lambda node, value: any(name.startswith(value) for name in _names(node)),
    "label": lambda node, value: has_label(node.description.engine.labels, value),
    "node.label": lambda node, value: has_label(node.spec.labels, value),
    "role": lambda node, value: (
        node.role.value == parse_filter_choice("role", value, ("manager", "worker"))
    ),
    "membership": _has_membership,
}
