"""Knows who may hold a list of a service's tasks, and needs time to notice a stop. Does no I/O.

Virtual IPs, published ports and Shoal's own proxy need no such time, because nodes confirm their
changes. Other proxies get their lists from DNS or from the API.

With each confirmation, a node names the services whose tasks its DNS has listed lately. It confirms
a stop only when DNS lists the task no more, so the confirmation covers every query that has got the
task's address. A new leader therefore needs nothing from the old one.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from common.model import extension_labels, proxy_network
from common.model.service import Service
from common.protocol.dispatcher import LISTED_MAX

_ID_MAX = 64  # characters


def validate_listed_services(listed: tuple[str, ...] | None) -> tuple[str, ...] | None:
    """Return `Applied.listed`, or None (the node cannot say) if no agent would send that value."""
    if listed is None or len(listed) > LISTED_MAX or any(len(id) > _ID_MAX for id in listed):
        return None
    return listed


class PossibleProxies(NamedTuple):
    """What the store says about the proxies that may keep a list of a service's tasks."""

    service_id: str = ""
    networks: frozenset[str] = frozenset()  # where they could be; empty: there are none
    are_assumed: bool = False  # True: they get time, whatever the nodes say about DNS queries
    is_dnsrr: bool = False  # whether the service's own name resolves to the list


def possible_proxies(
    service: Service | None,
    neighbours: Mapping[str, Collection[Service]],
    containers: Collection[str],
    *,
    is_served: bool,
) -> PossibleProxies:
    """Judge a stopping task of `service`.

    `neighbours`: each network of the task -> the other services on it. `containers`: the networks
    with containers that are not tasks, whose mounts the leader does not know. `is_served`: whether
    the service has a task that a proxy could use instead; otherwise, waiting saves no request.
    """
    if service is None:
        return PossibleProxies()
    endpoint = service.spec.endpoint_spec
    is_dnsrr = endpoint is not None and endpoint.mode == "dnsrr"
    shared = frozenset(
        id
        for id, others in neighbours.items()
        if is_served and id != proxy_network.NETWORK_ID and (others or id in containers)
    )
    are_assumed = any(
        is_dnsrr
        or has_traefik_labels(service)
        or id in containers
        or any(map(_may_read_api, neighbours[id]))
        for id in shared
    )
    return PossibleProxies(service.id, shared, are_assumed, is_dnsrr)


def has_traefik_labels(service: Service) -> bool:
    return any(name.startswith("traefik.") for name in service.spec.labels)


def _may_read_api(service: Service) -> bool:
    """Whether the service's tasks have a socket of the API, or a mount that could contain it."""
    container = service.spec.task_template.container_spec
    sources = (mount.source.rstrip("/") for mount in (container.mounts if container else ()))
    return extension_labels.API in service.spec.labels or any(
        source.endswith((".sock", "/run/shoal")) for source in sources
    )
