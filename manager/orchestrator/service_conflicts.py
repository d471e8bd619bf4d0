"""Checks whether a service can run beside the others: its ports, networks and dependencies."""

from collections.abc import Iterable

from msgspec.structs import replace

from common.errors import Conflict, NotFound
from common.model import extension_labels
from common.model.cluster import Cluster
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.task import PortConfig
from manager.orchestrator import dependencies, way_back
from manager.queries import visibility
from manager.routes import validation
from manager.specs import defaults
from manager.specs.local_volumes import backup_blocker
from manager.store.view import View
from manager.volume_rules import homes


def check_no_conflicts(view: View, *services: Service) -> None:
    """Check that `services`, whose ids are in `view`, conflict with no other, nor with each other.

    Give all services of a change in one call: it reads each other service once.

    Raises Conflict if a port is taken or a needed ingress network is missing, and Invalid if
    services would wait for each other.
    """
    for service in services:
        _check_ingress(view, service.spec)
        _check_volumes(view, service)
    validation.check_routes(view, services)
    _check_ports(view, services)
    dependencies.check_no_cycles(view, services)


def check_rollback(view: View, service: Service, spec: ServiceSpec) -> None:
    """Check that `service` could go back to its earlier spec `spec`.

    Raises NotFound if a part of it no longer exists, and the errors of `check_no_conflicts`.
    """
    if part := way_back.removed_part(view, spec):
        raise NotFound(f"{part} was removed meanwhile")
    check_no_conflicts(view, replace(service, spec=spec))


def _check_volumes(view: View, service: Service) -> None:
    """Raise Conflict if the tasks of `service` or its backups would miss its volumes."""
    labels = service.spec.labels
    homes.check_constraints(view, service)
    if extension_labels.BACKUP in labels and (why := backup_blocker(service)):
        raise Conflict(f"service {service.spec.name} cannot be backed up: {why}")


def _check_ports(view: View, services: Iterable[Service]) -> None:
    """Raise Conflict if a port that one of `services` publishes is already in use.

    Another service or the cluster itself may use it. A port of mode ingress is taken on all nodes,
    so it excludes both modes. Ports of mode host can be on different nodes.
    """
    wanted: dict[tuple[str, int], list[tuple[Service, PortConfig]]] = {}
    for service in services:
        for port in defaults.endpoint_ports(service.spec):
            if port.published_port:
                wanted.setdefault((port.protocol, port.published_port), []).append((service, port))
    if not wanted:
        return
    ingress = {key for key, users in wanted.items() if not all(_is_host(p) for _, p in users)}
    _check_reserved(view, ingress)
    for other in view.find(Service):
        if other.pending_delete:
            continue
        for port in (*defaults.endpoint_ports(other.spec), *_chosen_ports(other)):
            key = port.protocol, port.published_port
            users = () if _is_host(port) and key not in ingress else wanted.get(key, ())
            if any(_clash(user, asked, other, port) for user, asked in users):
                raise Conflict(
                    f"port '{port.published_port}' is already in use by "
                    f"{visibility.describe_if_visible(other)} "
                    f"({port.protocol}); publish another port, or remove it there"
                )


def _is_host(port: PortConfig) -> bool:
    return port.publish_mode == "host"


def _clash(service: Service, asked: PortConfig, other: Service, taken: PortConfig) -> bool:
    if service.id == other.id or (_is_host(asked) and _is_host(taken)):
        return False
    # Release 0.3.0 accepted one port in both modes. Such services can still be changed.
    return asked.publish_mode == taken.publish_mode or asked not in service.endpoint.spec.ports


def _check_reserved(view: View, wanted: set[tuple[str, int]]) -> None:
    """Raise Conflict if the cluster itself uses one of the `wanted` ports.

    A service on a manager's port would receive the traffic between managers. The cluster would lose
    its quorum, and nobody could remove the service again.
    """
    own = {("udp", cluster.data_path_port) for cluster in view.find(Cluster)}
    for node in view.find(Node):
        if node.manager_status is not None:
            _, _, port = node.manager_status.addr.rpartition(":")
            own |= {("tcp", int(port))} if port.isdecimal() else set()
    for protocol, port_number in sorted(own & wanted):
        raise Conflict(
            f"port {port_number}/{protocol} is used by the cluster itself; publish another port"
        )


def _chosen_ports(service: Service) -> list[PortConfig]:
    """Return the published ports of `service` that the allocator chose.

    Ports that the user chose are read from the spec instead. So a port that was removed from the
    spec is free at once, even if `service.endpoint` still contains it.
    """
    endpoint = service.endpoint
    pairs = zip(endpoint.spec.ports, endpoint.ports, strict=False)
    return [port for requested, port in pairs if not requested.published_port]


def _check_ingress(view: View, spec: ServiceSpec) -> None:
    """Raise Conflict if `spec` needs the ingress network, but the cluster has none."""
    if defaults.has_ingress_ports(spec) and any(
        cluster.ingress is None for cluster in view.find(Cluster)
    ):
        raise Conflict(
            "service needs ingress network, but no ingress network is present; create one with: "
            "network create --driver overlay --ingress NAME"
        )
