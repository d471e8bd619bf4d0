"""Chooses the spec that a service goes back to. Does no I/O.

`Service.previous_spec` is that spec, as in Docker. It is taken from the proven revisions
(`proofs.py`), and keeps its secrets and configs from being deleted.

Until the spec of an update is proven, only the update's own steps use it. Other new tasks get the
earlier one (`new_tasks.py`).
"""

import dataclasses
from collections.abc import Iterable

from msgspec.structs import replace

from common.model.network import ON_EVERY_NODE, Network
from common.model.secret import Config, Secret
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec
from manager.orchestrator import update
from manager.orchestrator.new_tasks import has_touched_files
from manager.orchestrator.reconcile_state import ServiceContext, Slot, TaskPlan
from manager.specs import local_volumes, revisions
from manager.specs.local_volumes import ANYWHERE, VolumeScope
from manager.specs.outdated_tasks import constraints
from manager.store.store import View
from manager.volume_rules import sharing

_SHARED_SCOPES = (VolumeScope.SERVICE, VolumeScope.NODE)


def rollback_target(service: Service, spec: ServiceSpec) -> ServiceSpec:
    """Return the spec to which `service` goes back after its change to `spec`.

    That is the newest one that has worked, with the replicas of `spec` if it is not the current.
    But a scaling or a switch can be undone, and an update that goes on keeps its way back.
    """
    previous = service.previous_spec
    if previous is not None and update.keeps_update_status(service, spec):
        return replace(previous, mode=spec.mode)
    is_same = replace(spec, mode=service.spec.mode) == service.spec
    if is_same or revisions.is_proven(service):
        return service.spec
    if found := revisions.last_proven(service):
        if _is_switched_on_again(service, spec, found[1]):
            return service.spec
        if revisions.is_same_release(service.spec, found[1]) and not update.is_paused(service):
            return service.spec  # a rotation is under way, and has not failed
        # Only `previous_spec` follows the rotation of secrets.
        if previous is None or not revisions.is_same_release(previous, found[1]):
            previous = found[1]
    elif previous is None or not update.is_trying_spec(service):
        return service.spec
    return replace(previous, mode=spec.mode)


def _is_switched_on_again(service: Service, spec: ServiceSpec, proven: ServiceSpec) -> bool:
    """Whether `spec` only takes back the constraints with which `service` runs on no node."""
    off, on, before = (one.task_template for one in (service.spec, spec, proven))
    if service.update_status is not None or constraints(on) != constraints(before):
        return False
    return all(replace(other, placement=on.placement) == on for other in (off, before))


def with_way_back(context: ServiceContext, view: View) -> ServiceContext:
    """Return `context`, with `before` set if new tasks may need the earlier spec."""
    find = with_previous_spec if context.holds_spec else before_update
    earlier = find(context.service, view)
    if earlier is None:
        return dataclasses.replace(context, before=None)
    before = dataclasses.replace(context, service=earlier, before=None)
    return dataclasses.replace(context, before=before)


def unless_files_are_touched(
    context: ServiceContext, task_plan: TaskPlan, view: View
) -> ServiceContext:
    """Return `context` without `before` if no replica may go back. Nor may a new one then."""
    before = context.before
    if before is None or context.holds_spec or not local_volumes.writes_data(before.service):
        return context
    if task_plan.is_partial and revisions.is_same_release(
        before.service.spec, context.service.spec
    ):
        return context  # each pass of a restart or rotation would read all slots in vain
    touched = (has_touched_files(context, slot) for slot in task_plan.all_slots())
    if _have_same_files(view, before.service, task_plan.all_slots()):
        is_closed = any(touched)
    else:
        # This matters only to new slots, which have files of their own, so no partial pass asks.
        is_closed = not task_plan.is_partial and bool(task_plan.slots()) and all(touched)
    return dataclasses.replace(context, before=None) if is_closed else context


def _have_same_files(view: View, service: Service, slots: Iterable[Slot]) -> bool:
    """Whether the replicas write to one directory: at its home, on one node, or on a server."""
    volumes = [one for one in local_volumes.task_volumes(service, 1) if one.scope in _SHARED_SCOPES]
    has_binds = local_volumes.has_data_binds(service.spec.task_template)
    if not (volumes or has_binds):
        return False
    if any(not volume.is_plain for volume in volumes):
        return True
    if has_binds and sharing.policy_label(service) == ANYWHERE:
        return True
    if sharing.volumes_holding_all_tasks(view, service):
        return True
    nodes = (node for slot in slots for node in _last_nodes(slot))
    first = next(nodes, None)
    return first is not None and all(node == first for node in nodes)


def _last_nodes(slot: Slot) -> list[str]:
    """Return the nodes of `slot`, or its last one while a successor waits for a node."""
    active = [task.node_id for task in slot.active if task.node_id]
    return active or [task.node_id for task in slot.tasks if task.node_id][-1:]


def before_update(service: Service, view: View) -> Service | None:
    """Return `service` as it is for the slots that its update has not reached, or None."""
    if not update.is_trying_spec(service) or revisions.is_proven(service):
        return None
    has_better = not update.is_rollback(service) and revisions.last_proven(service) is not None
    return with_previous_spec(service, view) if has_better or update.is_paused(service) else None


def with_previous_spec(service: Service, view: View) -> Service | None:
    """Return `service` with its previous spec and current replicas, if that spec can be used."""
    spec = service.previous_spec
    if spec is None or removed_part(view, spec):
        return None
    # The old version number may belong to another spec by now. Without a version, the specs
    # themselves are compared.
    return replace(service, spec=replace(spec, mode=service.spec.mode), spec_version=None)


def removed_part(view: View, spec: ServiceSpec) -> str:
    """Name a network, secret or config of `spec` that no longer exists, or return ""."""
    for attachment in spec.task_template.networks or spec.networks:
        if attachment.target not in ON_EVERY_NODE and view.get(Network, attachment.target) is None:
            return f"network {attachment.target}"
    container = spec.task_template.container_spec or ContainerSpec()
    for secret in container.secrets:
        if view.get(Secret, secret.secret_id) is None:
            return f"secret {secret.secret_name}"
    for config in container.configs:
        if view.get(Config, config.config_id) is None:
            return f"config {config.config_name}"
    return ""
