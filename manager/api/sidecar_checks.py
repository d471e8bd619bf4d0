"""Checks that sidecars and their owners can run together. Does no I/O."""

from common.errors import Conflict, Invalid
from common.model.service import Service
from common.model.sidecars import owner_key, owner_obstacle
from common.model.task import Task
from common.model.volume import is_bind_record_name
from manager.queries.nodes import is_placed, unique_name_or_id
from manager.queries.sidecars import owner_of, sidecars_of
from manager.specs import local_volumes
from manager.store.view import View
from manager.volume_rules import homes, sharing
from manager.volume_rules.homes import VolumeLocation


def check_pairs(view: View, *services: Service) -> None:
    """Check the pairs to which the stored `services` belong. Raises Invalid and Conflict."""
    for service in services:
        owner = owner_of(view, service.spec) or service
        for sidecar in sidecars_of(view, owner.spec) if owner is service else [service]:
            uses = f"service {sidecar.spec.name} uses the network of {owner.spec.name}"
            if obstacle := owner_obstacle(owner.spec):
                raise Invalid(f"{uses}: {obstacle}")
            if sidecar is service and (obstacle := _separation(view, sidecar, owner)):
                raise Conflict(f"{uses}, but {obstacle}")


def _separation(view: View, sidecar: Service, owner: Service) -> str:
    """Return why a running service cannot become a sidecar yet, or "".

    Its update would wait for a move, and no volume moves during an update.
    """
    tasks = filter(is_placed, view.find(Task, service_id=sidecar.id))
    if all(owner_key(task.spec) for task in tasks):
        return ""
    own, other = _home(view, sidecar), _home(view, owner)
    if own is None or other is None or own.node_id == other.node_id:
        return ""
    if is_bind_record_name(own.volume):
        own, other = other, own
    remedy = f"first run: shoal volume move {own.volume} {unique_name_or_id(view, other.node_id)}"
    if is_bind_record_name(own.volume):
        remedy = "copy them to one node, and first move their service there with a constraint"
    return f"their files are on {own.hostname} and {other.hostname}; {remedy}"


def _home(view: View, service: Service) -> VolumeLocation | None:
    if sharing.service_policy(view, service) != local_volumes.HOME:
        return None
    unwritten = local_volumes.unwritten_names(service)
    located = homes.locate_all(view, service, 1)
    return next((at for at in located if at.node_id and at.volume not in unwritten), None)
