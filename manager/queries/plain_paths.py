"""Finds services that share an encrypted network, but whose names lead over a plain one.

A name resolves on the first of the client's networks that has it
(`worker/network/dns/name_resolution.py`). It cannot prefer the encrypted one, because a server may
listen only on its first network. Does no I/O.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from common.model import proxy_network
from common.model.network import Network
from common.model.service import Service
from manager.store.view import View


class _Path(NamedTuple):
    client: Service
    server: Service
    plain: Network


def warnings(view: View, deployed: Iterable[Service]) -> list[str]:
    """Return one warning, or none, for all such paths from or to the `deployed` services."""
    deployed_ids, encrypted_ids = set[str](), set[str]()
    for service in deployed:
        deployed_ids.add(service.id)
        encrypted_ids.update(each.id for each in _encrypted_networks(view, service))
    members = {
        service.id: service
        for id in encrypted_ids
        for service in view.find(Service, network=id)
        if not service.pending_delete
    }
    by_name = sorted(members.values(), key=lambda service: service.spec.name)
    paths = list(_find_paths(view, by_name, deployed_ids))
    return [_describe(view, paths[0], len(paths))] if paths else []


def _find_paths(view: View, services: Sequence[Service], deployed_ids: set[str]) -> Iterator[_Path]:
    """Yield one path for each client that has any.

    A set of services is a number with a bit for each position, so that no pair has to be visited.
    """
    servers_on = defaultdict[str, int](int)
    deployed = 0
    for position, service in enumerate(services):
        if service.id in deployed_ids:
            deployed |= 1 << position
        if not service.spec.mode.is_job:  # nobody calls a job
            for network in _networks(view, service):
                servers_on[network.id] |= 1 << position
    for position, client in enumerate(services):
        servers = 0
        for network in _encrypted_networks(view, client):
            servers |= servers_on[network.id]
        servers &= ~(1 << position)
        if client.id not in deployed_ids:
            servers &= deployed
        for network in _networks(view, client):
            found = servers & servers_on[network.id]
            if found and not network.spec.is_encrypted:
                yield _Path(client, services[found.bit_length() - 1], network)
                break
            servers &= ~found


def _describe(view: View, path: _Path, clients: int) -> str:
    shared = {network.id for network in _networks(view, path.server)}
    secure = next(each for each in _encrypted_networks(view, path.client) if each.id in shared)
    server = path.server.spec.name
    more = f" (services with such a path: {clients})" if clients > 1 else ""
    return (
        f"{path.client.spec.name} reaches {server} unencrypted over {path.plain.spec.name}, "
        f"although both are on the encrypted {secure.spec.name}{more}; let them share no plain "
        f"network, or use the name {server}.{secure.spec.name}"
    )


def _networks(view: View, service: Service) -> list[Network]:
    """Return the overlay networks on which `service` resolves names, in their order."""
    ids = (attachment.target for attachment in service.spec.task_template.networks)
    networks = (view.get(Network, id) for id in ids if id != proxy_network.NETWORK_ID)
    return [network for network in networks if network is not None and not network.is_node_local]


def _encrypted_networks(view: View, service: Service) -> list[Network]:
    return [network for network in _networks(view, service) if network.spec.is_encrypted]
