"""Converts objects of the store to items of the endpoint table. Does no I/O.

The endpoint table tells nodes the addresses of services, tasks and other nodes. Each item has
topics, and a node gets the items whose topics it follows. A topic is the id of a network, or
EVERYWHERE. All nodes follow EVERYWHERE. A node follows a network while an unfinished task or
another container on this node uses the network.
"""

from collections.abc import Callable, Iterable

import msgspec
from msgspec import UNSET

from common.model.network import Network
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol.endpoint_table import (
    IngressBackend,
    NetworkItem,
    NodeLocalNetwork,
    OverlayEndpoint,
    OverlayNetwork,
    Peer,
    PublishedPort,
    ServiceEntry,
    Subnet,
)
from common.reason_codes import Reason
from manager.dispatcher.assignments.task_names import NO_NAMES, TaskNames
from manager.specs import defaults, extensions, revisions
from manager.specs.outdated_tasks import matches_spec

EVERYWHERE = ""  # topic of items that all nodes get
Topics = frozenset[str]
ON_ALL_NODES: Topics = frozenset((EVERYWHERE,))
NO_TOPICS: Topics = frozenset()


class EndpointTableEntry(msgspec.Struct, frozen=True, gc=False):
    """An item of the endpoint table, with its topics."""

    item: NetworkItem
    topics: Topics


def node_entries(node: Node) -> list[EndpointTableEntry]:
    """Return the entry with which other nodes reach `node`, if it has an index and an address.

    The entry also admits its packets, so a node that has left the cluster has none.
    """
    if not node.index or not node.status.addr or node.status.reason is Reason.NODE_LEFT:
        return []
    ipv4 = tuple(one for one in node.description.addresses4 if one != node.status.addr)
    peer = Peer(
        node_id=node.id,
        index=node.index,
        address=node.status.addr,
        tunnel_key=node.description.tunnel_key,
        ipv6=node.description.addresses6 or UNSET,
        ipv4=ipv4 or UNSET,
    )
    return [EndpointTableEntry(peer, ON_ALL_NODES)]


def network_entries(network: Network) -> list[EndpointTableEntry]:
    """Return the entry of a network, or no entry for an overlay without a VNI.

    Networks that each node creates by itself, such as a macvlan, have an entry, too.
    """
    if network.is_node_local:
        return [
            EndpointTableEntry(
                NodeLocalNetwork(id=network.id, spec=network.spec), frozenset((network.id,))
            )
        ]
    if not network.vni:
        return []
    item = OverlayNetwork(
        id=network.id,
        name=network.spec.name,
        vni=network.vni,
        subnets=tuple(
            Subnet(subnet=config.subnet, gateway=config.gateway)
            for config in network.ipam.config
            if config.subnet
        ),
        internal=network.spec.internal,
        attachable=network.spec.attachable,
        mtu=_mtu(network),
        encrypted=network.spec.is_encrypted,
    )
    return [EndpointTableEntry(item, frozenset((network.id,)))]


def service_entries(
    service: Service,
    network_id: Callable[[str], str],
    stays_on: Callable[[str], bool] = lambda _: False,
    more_aliases: Callable[[str], tuple[str, ...]] = lambda _: (),
) -> list[EndpointTableEntry]:
    """Return the entry of a service: its name, VIPs, aliases and published ports.

    `network_id` converts the name or id of a network to its id, or to "" if it is unknown.
    `more_aliases` returns those that the spec does not have, for the id of a network.

    A service without networks and without ports in ingress mode has no entry. A service that is
    being removed has no ports, and is known only on the networks for whose ids `stays_on` is true.
    """
    ports = ingress_ports(service)
    aliases = _aliases(service, network_id)
    vips, vips6 = _vips(service, ipv6=False), _vips(service, ipv6=True)
    if service.pending_delete:
        ports = ()
        aliases = {id: names for id, names in aliases.items() if stays_on(id)}
        vips = {id: vip for id, vip in vips.items() if stays_on(id)}
        vips6 = {id: vip for id, vip in vips6.items() if stays_on(id)}
    topics = frozenset((*vips, *aliases, *((EVERYWHERE,) if ports else ())))
    if not topics:
        return []
    item = ServiceEntry(
        service_id=service.id,
        name=service.spec.name,
        vips=vips,
        aliases={id: names + more_aliases(id) for id, names in aliases.items() if names},
        ports=ports,
        vips6=vips6 or UNSET,
    )
    return [EndpointTableEntry(item, topics)]


def task_entries(
    task: Task,
    *,
    ingress: bool,
    active: bool,
    is_ingress_fallback: bool = False,
    ports: tuple[PublishedPort, ...] = (),
    names: TaskNames = NO_NAMES,
) -> list[EndpointTableEntry]:
    """Return the endpoints of a task on its networks.

    With `ingress`, also return the task's backend for the published ports. `active` says whether
    the task can receive requests. An ingress fallback receives only those of published ports.
    `ports`: see `previous_ports`.
    """
    if not has_endpoints(task):
        return []
    entries = [
        EndpointTableEntry(
            _endpoint(task, index, active, names), frozenset((attachment.network_id,))
        )
        for index, attachment in enumerate(task.networks_attachments)
        if attachment.addresses
    ]
    if ingress and task.status.node_address:
        backend = IngressBackend(
            task_id=task.id,
            service_id=task.service_id,
            node_id=task.node_id,
            address=task.status.node_address,
            active=active or is_ingress_fallback,
            ports=ports or UNSET,
        )
        entries.append(EndpointTableEntry(backend, ON_ALL_NODES))
    return entries


def container_entries(item: ContainerAttachment, *, active: bool) -> list[EndpointTableEntry]:
    """Return the endpoint of a container that is not a task.

    Return nothing if the container cannot be connected to its network yet.
    """
    if not item.is_ready:
        return []
    endpoint = OverlayEndpoint(
        task_id=item.id,
        network_id=item.network_id,
        node_id=item.node_id,
        address=strip_prefix_length(item.address),
        mac=item.mac,
        task_name=item.name,
        aliases=item.aliases,
        active=active,
        address6=strip_prefix_length(item.address6) or UNSET,
    )
    return [EndpointTableEntry(endpoint, frozenset((item.network_id,)))]


def has_endpoints(task: Task) -> bool:
    """Whether `task` is on a node and has not ended."""
    return bool(task.node_id) and task.status.state.on_node


def is_stopping(task: Task) -> bool:
    """Whether `task` should stop.

    This is false for a job with the desired state COMPLETE, because it ends by itself.
    """
    return not task.desired_state.to_run


def is_starting_or_stopping(task: Task) -> bool:
    """Whether the node of `task` still has to prepare, start or stop it."""
    goal = min(task.desired_state, TaskState.RUNNING)
    return has_endpoints(task) and (is_stopping(task) or task.status.state < goal)


def is_serving(task: Task, boot_id: str = "") -> bool:
    """Whether `task` can receive requests, according to its own state.

    `boot_id` is the id of the node's last boot, or "" if unknown. A status from before that boot
    does not count.
    """
    said = not boot_id or task.status.boot_id == boot_id
    return said and task.status.is_up and not (is_stopping(task) or task.is_standby)


def awaits_port(task: Task) -> bool:
    """Whether `task` waits for a port of its predecessor. Its other ports may be open."""
    if not task.awaited_ports or is_stopping(task):
        return False
    return task.status.state is TaskState.STARTING and task.status.reason is Reason.AWAITING_PORT


def secrets_and_configs(tasks: Iterable[Task]) -> dict[str, str]:
    """Return the secrets and configs of all `tasks` that have not ended.

    The result maps ids to names, which are used in error messages.
    """
    found: dict[str, str] = {}
    for task in tasks:
        container = task.spec.container_spec
        if container is None or is_stopping(task) or task.status.state.has_ended:
            continue
        found |= {
            item.secret_id: f"secret {item.secret_name or item.secret_id}"
            for item in container.secrets
        }
        found |= {
            item.config_id: f"config {item.config_name or item.config_id}"
            for item in container.configs
        }
    return found


def may_need_image_pull(task: Task) -> bool:
    """Whether the node of `task` may still have to pull the task's image."""
    return not is_stopping(task) and task.status.state < TaskState.STARTING


def uses_same_image(task: Task, other: Task) -> bool:
    """Whether `task` has not ended, and uses the same image as `other`.

    In this case, the node of `task` has the image, or pulls it soon.
    """
    mine, its = task.spec.container_spec, other.spec.container_spec
    same = mine is not None and its is not None and mine.image == its.image
    return same and not task.status.state.has_ended


def ingress_ports(service: Service) -> tuple[PublishedPort, ...]:
    """Return the ports that `service` publishes in ingress mode."""
    settings = extensions.parse_stored(service.spec)
    return tuple(
        PublishedPort(
            protocol=port.protocol,
            published=port.published_port,
            target=port.target_port,
            at=settings.publish_at or UNSET,
            over=settings.publish_over or UNSET,
        )
        for port in service.endpoint.ports
        if port.publish_mode == "ingress" and port.published_port
    )


def has_current_ports(task: Task, service: Service) -> bool:
    """Whether `task` was made from a spec with the ports that `service` has now."""
    # Tasks that are made from an earlier spec while an update is paused have no version.
    return task.spec_version is not None and task.ports == service.endpoint.ports


def previous_ports(task: Task, service: Service) -> tuple[PublishedPort, ...]:
    """Return the ports in ingress mode that last had another target for the program of `task`."""
    if has_current_ports(task, service) or matches_spec(task, service, service.spec):
        return ()
    # A task keeps the ports of its creation, even if a target was corrected afterwards.
    specs = (spec for _, spec in revisions.history(service) if matches_spec(task, service, spec))
    now = {(port.protocol, port.published): port.target for port in ingress_ports(service)}
    return tuple(
        PublishedPort(
            protocol=port.protocol, published=port.published_port, target=port.target_port
        )
        for port in next(map(defaults.endpoint_ports, specs), task.ports)
        if now.get((port.protocol, port.published_port)) not in (None, port.target_port)
    )


def strip_prefix_length(address: str) -> str:
    """Return an IP address without its prefix length."""
    return address.partition("/")[0]


def _vips(service: Service, *, ipv6: bool) -> dict[str, str]:
    """Return the VIPs of the service for IPv4 or IPv6, by network id."""
    return {
        vip.network_id: strip_prefix_length(vip.addr)
        for vip in service.endpoint.virtual_ips
        if (":" in vip.addr) is ipv6
    }


def _endpoint(task: Task, index: int, active: bool, names: TaskNames) -> OverlayEndpoint:
    """Return the endpoint of a task on one network.

    It has no aliases, because the entry of the service contains them.
    """
    attachment = task.networks_attachments[index]
    second = attachment.addresses[1:]
    return OverlayEndpoint(
        task_id=task.id,
        network_id=attachment.network_id,
        node_id=task.node_id,
        address=strip_prefix_length(attachment.addresses[0]),
        mac=attachment.mac,
        task_name=task.name,
        service_id=task.service_id,
        active=active,
        address6=strip_prefix_length(second[0]) if second else UNSET,
        hostname=names.hostname or UNSET,
        starting=names.is_starting or UNSET,
        single=names.is_single or UNSET,
    )


def _aliases(service: Service, network_id: Callable[[str], str]) -> dict[str, tuple[str, ...]]:
    """Return the service's aliases by network id."""
    attachments = service.spec.task_template.networks or service.spec.networks
    found: dict[str, tuple[str, ...]] = {}
    for attachment in attachments:
        if id := network_id(attachment.target):
            found[id] = _merged(found.get(id, ()), attachment.aliases)
    return found


def _merged(first: Iterable[str], second: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys((*first, *second)))


def _mtu(network: Network) -> int:
    text = (network.spec.options or {}).get("com.docker.network.driver.mtu", "")
    return int(text) if text.isdecimal() else 0
