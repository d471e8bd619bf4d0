"""Limits how much one stack takes of what all stacks share, unless an admin changes it.

docs/reference/limits.md has the same table.
"""

import ipaddress
from collections import Counter
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network, IPv6Network

import msgspec

from common.errors import Conflict, Forbidden
from common.model.access_control import Caller, includes_stacks
from common.model.caller_context import non_admin_caller
from common.model.cluster import Cluster
from common.model.network import Network
from common.model.node import Node
from common.model.secret import Config, Secret
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, Placement
from manager.access.stack_ownership import admin_only_error, object_stack
from manager.allocator.ipam import DEFAULT_POOL
from manager.allocator.port_allocator import DYNAMIC_FIRST, DYNAMIC_LAST
from manager.queries import stacks
from manager.queries.visibility import is_open_to_stacks
from manager.routes.listing import service_routes
from manager.specs import defaults, extensions
from manager.specs.local_volumes import volume_mounts
from manager.store.change import Event
from manager.store.view import View

_POOL_PARTS = 32  # a stack may choose subnets for one such part of a pool
SERVICES_MAX = 500
_Use = tuple[str, int, int]  # what is counted, the limit for the stack, and one object's amount


def enforce(before: View, after: View, events: Iterable[Event], caller: Caller) -> None:
    """Raise Forbidden if a stack grows beyond a limit, and Conflict if it takes another's port.

    What an admin has given a stack can stay, and shrink. Call this before `judge`, whose work
    these limits bound.
    """
    changed = [event.object for event in events if isinstance(event.object, stacks.StackObject)]
    names = filter(caller.can_access_stack, {object_stack(after, part) for part in changed})
    # The stacks of a pattern count as one, because its holder can make any number of them.
    for stack in sorted({caller.entry_for(name) or name for name in names}):
        over = {key: sum_ for key, sum_ in _used(after, stack).items() if sum_ > key[1]}
        earlier = _used(before, stack) if over else Counter()
        for (what, most), amount in over.items():
            if amount > earlier[what, most]:
                raise _too_many(caller, stack, what, amount, most)
    _check_host_ports(before, after, (one for one in changed if isinstance(one, Service)), caller)


def check_service_count(view: View, stack: StackSpec) -> None:
    """Raise now what `enforce` would raise after a rehearsal of each of too many services."""
    caller, amount = non_admin_caller(), len(stack.services)
    if caller is None or amount <= SERVICES_MAX or not caller.can_access_stack(stack.name):
        return
    if amount > view.count(Service, stack=stack.name):
        raise _too_many(caller, stack.name, "services", amount, SERVICES_MAX)


def _too_many(caller: Caller, stack: str, what: str, amount: int, most: int) -> Forbidden:
    return admin_only_error(
        caller, f"give stack {stack} {amount:,} {what}", f"use at most {most:,}"
    )


def _used(view: View, stack: str) -> Counter[tuple[str, int]]:
    used: Counter[tuple[str, int]] = Counter()
    for kind in stacks.KINDS:
        for part in stacks.undeleted_objects(view, kind):
            if includes_stacks(stack, object_stack(view, part)):
                for what, most, amount in _uses(view, part):
                    used[what, most] += amount
    return used


def _uses(view: View, part: stacks.StackObject) -> Iterator[_Use]:
    copies = 1
    match part:
        case Service():
            tasks = _tasks(view, part.spec)
            copies += tasks  # each task has the spec
            yield from _service_usage(view, part, tasks)
        case Network():
            yield from _network_usage(view, part)
        case Secret() | Config():
            yield "secrets and configs", 1000, 1
    yield "bytes of specs and data", 64 << 20, len(msgspec.msgpack.encode(part.spec)) * copies


def _tasks(view: View, spec: ServiceSpec) -> int:
    """Return how many tasks the service can ask for at once."""
    if spec.mode.name.startswith("global"):
        return view.count(Node)
    if (job := spec.mode.replicated_job) is not None:
        return min(job.max_concurrent or 0, job.total_completions or 0)
    scale = extensions.parse_stored(spec).autoscale
    return max(defaults.replicas(spec), scale.most if scale else 0)


def _service_usage(view: View, service: Service, tasks: int) -> Iterator[_Use]:
    task, stack = service.spec.task_template, object_stack(view, service)
    yield "services", SERVICES_MAX, 1
    for what, most, amount in _lists(service.spec):
        yield f"{what} in service {service.spec.name}", most, amount
    # A global service grows with the cluster, and an address on each node is no mistake.
    is_global = service.spec.mode.name.startswith("global")
    yield "tasks", 2000, 0 if is_global else tasks
    yield "global services", 50, is_global
    yield "routes", 1000, len(service_routes(service))
    for mount in volume_mounts(task):
        # With a template, each slot can have a volume of its own.
        is_each = "{{" in mount.source and not is_global
        yield "volumes", 500, max(tasks, 1) if is_each else 1
    for port in defaults.endpoint_ports(service.spec):
        yield "published ports", 2000, 1
        if not port.published_port or DYNAMIC_FIRST <= port.published_port <= DYNAMIC_LAST:
            yield f"ports from {DYNAMIC_FIRST} to {DYNAMIC_LAST}", 256, 1
    for attachment in task.networks:
        network = view.get(Network, attachment.target)
        if (
            network is None
            or object_stack(view, network) == stack
            or not is_open_to_stacks(network, (stack,))
        ):
            continue
        # A network with a chosen subnet does not grow.
        if size := sum(one.num_addresses for one in _subnets(network) if one.version == 4):
            yield f"addresses of network {network.spec.name}", size // 2, tasks + 1


def _lists(spec: ServiceSpec) -> Iterator[_Use]:
    """Yield the lists of a service for which the leader's work grows faster than their length."""
    task = spec.task_template
    container, placement = task.container_spec or ContainerSpec(), task.placement or Placement()
    yield "labels", 500, len(spec.labels)
    yield "mounts", 200, len(container.mounts)
    yield "named volumes", 50, len(list(volume_mounts(task)))
    yield "secrets and configs", 200, len(container.secrets) + len(container.configs)
    yield "placement rules", 100, len(placement.constraints) + len(placement.preferences)
    yield "aliases", 200, sum(len(attachment.aliases) for attachment in task.networks)
    yield "dependencies", 100, len(extensions.parse_stored(spec).depends_on)


def _network_usage(view: View, network: Network) -> Iterator[_Use]:
    yield "networks", 100, 1
    pools = [
        IPv4Network(pool, strict=False)
        for cluster in view.all(Cluster)
        for pool in (*(cluster.default_addr_pool or DEFAULT_POOL), cluster.node_pool)
    ]
    for subnet in _subnets(network):
        if subnet.version == 6:
            yield "IPv6 subnets of size /64", 1 << 18, max(subnet.num_addresses >> 64, 1)
            continue
        size = max(subnet.num_addresses, 256)  # a smaller one keeps others from a whole /24
        yield "addresses in chosen subnets", 1 << 19, size
        for pool in dict.fromkeys(filter(subnet.overlaps, pools)):
            yield f"addresses of the pool {pool}", max(pool.num_addresses // _POOL_PARTS, 256), size


def _subnets(network: Network) -> list[IPv4Network | IPv6Network]:
    configs = network.spec.ipam.config if network.spec.ipam is not None else ()
    return [ipaddress.ip_network(one.subnet, strict=False) for one in configs if one.subnet]


def _check_host_ports(
    before: View, after: View, services: Iterable[Service], caller: Caller
) -> None:
    """Services can have one port of mode host on different nodes, but only with an admin's consent.

    Otherwise, a waiting task would take the port as soon as the other stack's task has ended.
    """
    new: set[tuple[str, int]] = set()
    for service in services:
        if caller.can_access_stack(object_stack(after, service)):
            new |= _host_ports(service) - _host_ports(before.get(Service, service.id))
    for other in stacks.undeleted_objects(after, Service) if new else ():
        if not caller.can_access_stack(object_stack(after, other)):
            for protocol, port in sorted(new & _host_ports(other)):
                raise Conflict(
                    f"port {port}/{protocol} is already in use by another stack; publish another"
                )


def _host_ports(service: Service | None) -> set[tuple[str, int]]:
    ports = defaults.host_ports(service.spec) if service is not None else ()
    return {(port.protocol, port.published_port) for port in ports if port.published_port}
