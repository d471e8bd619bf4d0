"""Finds the services that need one node because of their volumes, and the nodes that suit them."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from common.model.extension_labels import NETWORK_OF, STACK
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec
from manager.queries import sidecars
from manager.specs import constraint, extensions
from manager.specs.outdated_tasks import constraints
from manager.store.view import View
from manager.volume_rules import sharing

SHARERS_MAX = 100  # of the services that are connected by volumes, only so many are considered


class SharingGroup(NamedTuple):
    """Services that are connected by volumes or as sidecars, also through a third service."""

    services: list[Service]
    volumes: set[str]

    def meets_constraints(self, node: Node) -> bool:
        wanted = [text for each in self.services for text in constraints(each.spec.task_template)]
        return constraint.are_satisfied(wanted, node)

    @property
    def rights(self) -> set[str]:
        """Return the `service_rights` that the services need together."""
        return {right for each in self.services for right in required_rights(each.spec)}


def required_rights(spec: ServiceSpec) -> frozenset[str]:
    settings = extensions.parse_stored(spec)
    container = ContainerSpec(devices=settings.devices, privileged=settings.privileged)
    return container.required_privileges


def planned_service(view: View, spec: ServiceSpec) -> Service:
    """Return the service as it will be when it has `spec`."""
    for stored in view.find(Service, name=spec.name):
        return replace(stored, spec=spec)
    return Service(id="", spec=spec)


def find_group(view: View, service: Service, planned: Sequence[ServiceSpec] = ()) -> SharingGroup:
    """Return the group of `service`. The specs in `planned` count in place of the stored ones."""
    planned_names = {spec.name for spec in planned}
    planned_users = _users_by_volume(view, planned)
    group = SharingGroup([service], set())
    seen = {service.spec.name}
    for member in group.services:  # the list grows meanwhile
        for other in _network_partners(view, member.spec, planned):
            if other.spec.name not in seen:
                seen.add(other.spec.name)
                group.services.append(other)
        for volume in sharing.pinned_volumes(view, member, 1):
            if volume in group.volumes:
                continue
            group.volumes.add(volume)
            if len(group.services) >= SHARERS_MAX:
                continue
            stored = (
                other
                for other in view.find(Service, volume=volume)
                if other.spec.name not in seen
                if not other.pending_delete and other.spec.name not in planned_names
                if volume in sharing.pinned_volumes(view, other, 1)
            )
            for other in (*stored, *planned_users.get(volume, ())):
                if other.spec.name not in seen:
                    seen.add(other.spec.name)
                    group.services.append(other)
    return group


def _network_partners(
    view: View, spec: ServiceSpec, planned: Sequence[ServiceSpec]
) -> list[Service]:
    coming = (one for one in planned if _is_sidecar_of(one, spec) or _is_sidecar_of(spec, one))
    return [*(planned_service(view, one) for one in coming), *sidecars.partners(view, spec)]


def _is_sidecar_of(spec: ServiceSpec, owner: ServiceSpec) -> bool:
    key = spec.labels.get(NETWORK_OF)
    return bool(key) and owner.name == f"{spec.labels.get(STACK)}_{key}"


def _users_by_volume(view: View, specs: Iterable[ServiceSpec]) -> dict[str, list[Service]]:
    users: dict[str, list[Service]] = {}
    for spec in specs:
        service = planned_service(view, spec)
        for volume in sharing.pinned_volumes(view, service, 1):
            users.setdefault(volume, []).append(service)
    return users
