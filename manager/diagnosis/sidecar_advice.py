"""Explains why a sidecar cannot run on the node of its owner."""

from common.model.node import Node
from common.model.remedy import command
from common.model.service import Service
from common.model.sidecars import owner_key
from common.model.task import Task
from common.model.volume import is_bind_record_name
from common.reason_codes import Reason
from manager.diagnosis.advice import Advice
from manager.queries import sidecars
from manager.queries.nodes import hostname_or_id, unique_name_or_id
from manager.store.node_version_checks import node_supports
from manager.store.view import View
from manager.volume_rules import homes


def owner_node(view: View, task: Task) -> Node | None:
    """Return the only node on which `task` can run now, if it is a sidecar."""
    owner = sidecars.find_owner(view, task.stack, owner_key(task.spec))
    target = sidecars.network_task(view, owner)
    return view.get(Node, target.node_id) if target is not None else None


def unplaced_sidecar(view: View, owner: Service) -> str:
    """Return the name of a sidecar that cannot start, and may have the owner's ports; or ""."""
    for sidecar in sidecars.sidecars_of(view, owner.spec):
        tasks = () if sidecar.spec.mode.is_job else view.find(Task, service_id=sidecar.id)
        wanted = [task for task in tasks if task.desired_state.to_run]
        if wanted and all(task.status.err and not task.node_id for task in wanted):
            return sidecar.spec.name
    return ""


def explain_separation(view: View, service: Service, task: Task, node: Node) -> Advice | None:
    """Return the advice if something other than the scheduler's filters keeps it from `node`."""
    owner = f"{task.stack}_{owner_key(task.spec)}"
    reason = f"it uses the network of {owner}, which runs on {hostname_or_id(node)}"
    if task.status.reason is Reason.DEPENDENCY:
        return Advice((reason,), (f"wait until {owner} has moved",), passes=True)
    if not node_supports(node, "sidecars"):
        return Advice((reason,), ("upgrade that node: " + command("node", "upgrade"),))
    if task.status.reason is not Reason.VOLUME_HOME:
        return None
    for at in homes.locate_all(view, service, task.slot, task.spec):
        if at.node_id not in ("", node.id) and not is_bind_record_name(at.volume):
            move = command("volume", "move", at.volume, unique_name_or_id(view, node.id))
            return Advice((reason,), ("bring its files there: " + move,))
    way = f"change the constraints or move the volumes of {owner}, so that it can follow"
    return Advice((f"{reason}, but its own files are on another node",), (way,))
