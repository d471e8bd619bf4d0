"""Connects routed services to the proxy's network, and describes the proxy's service.

Both come with the first route, and stay until a user removes them. So settings that a user has
made with `service update shoal-proxy` outlast the removal of a stack. A rollback that needs the
ports removes only a proxy without such settings.
"""

from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.model import extension_labels, proxy_network
from common.model.network import ENCRYPTED, OVERLAY, Network, NetworkSpec
from common.model.node import Node
from common.model.service import (
    EndpointSpec,
    GlobalService,
    Service,
    ServiceMode,
    ServiceSpec,
)
from common.model.task import (
    SECOND,
    ContainerSpec,
    NetworkAttachmentConfig,
    PortConfig,
    RestartPolicy,
    TaskSpec,
)
from manager.routes.listing import all_routes
from manager.specs import revisions
from manager.store.view import Tx, View

Networks = tuple[NetworkAttachmentConfig, ...]

_ATTACHMENT = NetworkAttachmentConfig(target=proxy_network.NETWORK_ID)
SPEC = ServiceSpec(
    name=proxy_network.PROXY,
    mode=ServiceMode(global_=GlobalService()),
    task_template=TaskSpec(
        container_spec=ContainerSpec(
            image=proxy_network.NODE_HAPROXY,
            user="65534:65534",
            read_only=True,
            capability_drop=("ALL",),
            privileges={"NoNewPrivileges": True},
            # A soft stop would close the ports, and let the next proxy wait for the last client.
            stop_signal="SIGTERM",
        ),
        restart_policy=RestartPolicy(delay=2 * SECOND),
        networks=(_ATTACHMENT,),
    ),
    endpoint_spec=EndpointSpec(
        mode="dnsrr",
        ports=tuple(
            PortConfig(target_port=port, published_port=port, publish_mode="host")
            for port in proxy_network.PORTS
        ),
    ),
)


def find(view: View) -> Service | None:
    """Return the proxy's service, or None."""
    return view.derive(_find)


def _find(view: View) -> Service | None:
    named = view.find(Service, name=proxy_network.PROXY)
    return next((one for one in named if proxy_network.is_proxy(one.spec)), None)


def is_unused(view: View, proxy: Service, leaving: str | None = None) -> bool:
    """Whether `proxy` has no user's settings, and no routes but those of the stack `leaving`."""
    is_as_created = revisions.since_last_change(proxy)[0].number == 1
    return is_as_created and all(route.stack == leaving for route in all_routes(view))


def sync_proxy_network(
    tx: Tx, spec: ServiceSpec, wanted: Networks, old: Service | None
) -> Networks:
    """Return `wanted` with the proxy's network if the service needs it, and otherwise without it.

    Creates the network if necessary. `old` is the service before its change. Raises Invalid and
    Conflict.
    """
    others = tuple(
        attachment for attachment in wanted if attachment.target != proxy_network.NETWORK_ID
    )
    if extension_labels.ROUTE in spec.labels:
        _put_network(tx)
    elif spec != SPEC and not (old and proxy_network.is_proxy(old.spec)):
        # Clients send the stored networks back when they remove the label.
        if others != wanted and not (old and _ATTACHMENT in old.spec.task_template.networks):
            raise Invalid(
                f"network {proxy_network.NETWORK_NAME} is only for services with the label "
                f"{extension_labels.ROUTE}, which join it by themselves; leave it out"
            )
        return others
    return (*others, _ATTACHMENT)  # last, because the first network gives the host name its address


def _put_network(tx: Tx) -> None:
    found = tx.get(Network, proxy_network.NETWORK_ID)
    if found is not None and not found.pending_delete:
        return
    if tx.has(Network, name=proxy_network.NETWORK_NAME):
        raise Conflict(
            f"routes need the name {proxy_network.NETWORK_NAME}; remove that network first"
        )
    if found is not None:
        tx.put(replace(found, pending_delete=False))
        return
    # A join that broke off leaves a node that has never described itself.
    known = [node.description for node in tx.find(Node) if node.description.hostname]
    can_encrypt = bool(known) and all(one.tunnel_key for one in known)
    spec = NetworkSpec(
        name=proxy_network.NETWORK_NAME,
        driver=OVERLAY,
        scope="swarm",
        internal=True,  # a route must not give a service on internal networks a way out
        options={ENCRYPTED: ""} if can_encrypt else None,
    )
    tx.put(Network(id=proxy_network.NETWORK_ID, spec=spec))
