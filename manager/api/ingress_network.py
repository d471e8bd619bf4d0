"""Shows, removes and creates the ingress network, through which nodes answer published ports.

Users can only choose its name and labels, because clients reach published ports through the nodes'
own addresses. So it is not stored as a Network, but as a field of the cluster object.
"""

from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.model.cluster import Cluster, Ingress, ingress_address
from common.model.network import IPAMConfig, Network, NetworkSpec, build_ingress_network
from common.model.service import Service, VirtualIP
from common.model.task import Task
from manager.specs.defaults import has_ingress_ports
from manager.store.view import Tx, View


def get_network(view: View) -> Network | None:
    """Return the ingress network as clients see it, or None if it was removed."""
    for cluster in view.find(Cluster):
        if (found := cluster.ingress) is not None:
            return build_ingress_network(
                cluster.id, cluster.node_pool, found.name, found.labels, cluster.created_at
            )
    return None


def with_virtual_ip(view: View, service: Service) -> Service:
    """Return `service` as clients see it.

    If the service publishes ports on all nodes, this adds a virtual IP address on the ingress
    network.
    """
    there = get_network(view) if has_ingress_ports(service.spec) else None
    if there is None:
        return service
    (pool,) = there.ipam.config
    vip = VirtualIP(network_id=there.id, addr=str(ingress_address(pool.subnet)))
    endpoint = service.endpoint
    return replace(service, endpoint=replace(endpoint, virtual_ips=(vip, *endpoint.virtual_ips)))


def task_address(view: View, task: Task, there: Network) -> str:
    """Return the address of `task` on the ingress network `there`, or "" if it has none there."""
    service, own = view.get(Service, task.service_id), task.status.node_address
    if not own or service is None or not has_ingress_ports(service.spec):
        return ""
    return f"{own}/{there.ipam.config[0].subnet.partition('/')[2]}"


def remove(tx: Tx) -> None:
    """Remove the ingress network. Raises Conflict if a service publishes ports."""
    for service in tx.find(Service):
        if not service.pending_delete and has_ingress_ports(service.spec):
            raise Conflict(
                f"ingress network cannot be removed because service {service.spec.name} "
                "depends on it"
            )
    for cluster in tx.find(Cluster):
        tx.put(replace(cluster, ingress=None))


def create(tx: Tx, spec: NetworkSpec) -> None:
    """Create the ingress network. Raises Conflict if it exists, and Invalid for a wrong `spec`."""
    for cluster in tx.find(Cluster):
        if cluster.ingress is not None:
            raise Conflict(f"Ingress network ({cluster.ingress.name}) is already present")
        _check(spec, cluster.node_pool)
        tx.put(replace(cluster, ingress=Ingress(name=spec.name, labels=spec.labels)))


def _check(spec: NetworkSpec, pool: str) -> None:
    if spec.attachable or spec.internal:
        raise Invalid("the ingress network can be neither attachable nor internal")
    ranges = spec.ipam.config if spec.ipam is not None else ()
    if any(one != IPAMConfig(subnet=pool) for one in ranges):
        raise Invalid(
            "the ingress network has no subnet of its own: it uses the nodes' addresses, "
            f"{pool}, which is node_pool in the configuration at swarm init; leave out --subnet"
        )
    if spec.enable_ipv6:
        raise Invalid("published ports also work with IPv6 without this option: leave out --ipv6")
    if options := sorted(spec.options or {}):
        raise Invalid(
            f"the ingress network has no option {options[0]}; leave it out (its MTU is that of the "
            "connection between the nodes)"
        )
