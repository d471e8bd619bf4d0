"""Makes the names of sidecars lead to the tasks of their owners. Does no I/O.

A service that becomes a sidecar keeps its VIP and its names there, because clients such as nginx
resolve a name only once. On the owner's other networks, the names are aliases of the owner. Only
the full name is for other stacks there, so that a sidecar takes no name from them.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from common.model.extension_labels import STACK
from common.model.service import Service
from common.model.sidecars import owner_key
from common.model.task import NetworkAttachmentConfig
from common.protocol.endpoint_table import CLAIMED_NAME, SERVED_BY
from manager.dispatcher.assignments.task_index import discard_from_index
from manager.queries.sidecars import names_in_stack, short_names


class SharedNamespaces:
    """Knows the services in each owner's network namespace, except for jobs and removed ones."""

    def __init__(self, services: Mapping[str, Service]) -> None:
        self._services = services
        self._members: dict[str, dict[str, None]] = {}  # `_namespace` -> service ids

    def add(self, service: Service) -> None:
        if not (service.pending_delete or service.spec.mode.is_job):
            self._members.setdefault(_namespace(service), {})[service.id] = None

    def remove(self, service: Service) -> None:
        discard_from_index(self._members, _namespace(service), service.id)

    def partners(self, service: Service) -> list[Service]:
        """Return the owner of a sidecar, or the sidecars of an owner."""
        ids = sorted(self._members.get(_namespace(service), ()))
        members = filter(None, (self._services.get(id) for id in ids if id != service.id))
        return [other for other in members if is_sidecar(other) != is_sidecar(service)]


def is_sidecar(service: Service) -> bool:
    return bool(owner_key(service.spec.task_template))


def as_attached(sidecar: Service, owner: Service | None, networks: Collection[str]) -> Service:
    """Return `sidecar` as if it were on those `networks` of its owner where it has a VIP."""
    vips = tuple(vip for vip in sidecar.endpoint.virtual_ips if vip.network_id in networks)
    aliases = (*short_names(sidecar.spec), SERVED_BY + owner.id) if owner else ()
    attachments = (NetworkAttachmentConfig(target=vip.network_id, aliases=aliases) for vip in vips)
    template = replace(sidecar.spec.task_template, networks=tuple(attachments))
    return replace(
        sidecar,
        spec=replace(sidecar.spec, task_template=template),
        endpoint=replace(sidecar.endpoint, virtual_ips=vips),
    )


def owner_aliases(sidecars: Collection[Service], network_id: str) -> tuple[str, ...]:
    """Return the aliases that an owner has for its `sidecars` on one of its networks."""
    aliases = []
    for sidecar in sidecars:
        if all(vip.network_id != network_id for vip in sidecar.endpoint.virtual_ips):
            spec = sidecar.spec
            aliases += [CLAIMED_NAME + name for name in names_in_stack(spec)]
            if spec.name.startswith(f"{spec.labels.get(STACK)}_"):
                aliases.append(spec.name)
    return tuple(aliases)


def _namespace(service: Service) -> str:
    stack, key = service.spec.labels.get(STACK, ""), owner_key(service.spec.task_template)
    owner = f"{stack}_{key}" if key else service.spec.name
    return f"{stack} {owner.lower()}"
