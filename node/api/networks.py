"""Routes of /networks: the overlay networks of the cluster, and this node's own networks."""

import contextlib
import json
from collections.abc import Callable, Iterable
from ipaddress import ip_address, ip_interface, ip_network
from typing import Any

from aiohttp import web

from common.docker.list_filters import (
    check_filter_names,
    has_label,
    id_matches,
    name_matches,
    parse_bool,
)
from common.errors import Conflict, Forbidden, Invalid, NotFound, Unavailable
from common.model.base import to_builtins
from common.model.caller_context import non_admin_caller
from common.model.container import EndpointConfig, NetworkConnect, NetworkDisconnect
from common.model.extension_labels import STACK
from common.model.network import (
    IPAM,
    ON_EVERY_NODE,
    OVERLAY,
    VNI_OPTION,
    IPAMConfig,
    Network,
    NetworkSpec,
    build_ingress_network,
)
from common.protocol.endpoint_table import OverlayNetwork
from node.api.cluster.leader_routing import (
    READ_WAIT_S,
    manager_or_none,
    mark_response_stale,
    route_to_leader,
    sync_with_leader,
)
from node.api.cluster.services import leading_manager
from node.api.network_peers import network_peers_json, used_addresses
from node.api.server import params
from node.api.server.api_versions import NETWORK, NETWORK_ROW
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from node.listeners.leader_proxy import FORWARDED_HEADER

PREDEFINED = ("bridge", "host", "none")
_MOST = (1 << 64) - 1  # highest count of addresses: clients cannot read larger numbers


class NetworkRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon
        self._create_overlay = route_to_leader(daemon, self._create)
        self._remove_overlay = route_to_leader(daemon, self._remove)
        self._release_endpoint = route_to_leader(daemon, self._release)

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/networks", self.list_networks),
            Route("POST", "/networks/create", self.create),
            Route("GET", "/networks/{id}", self.inspect),
            Route("DELETE", "/networks/{id}", self.remove),
            Route("POST", "/networks/{id}/connect", self.connect),
            Route("POST", "/networks/{id}/disconnect", self.disconnect),
        ]

    async def list_networks(self, request: web.Request) -> web.StreamResponse:
        wanted, here = params.filters(request), self._daemon.manager
        of_stack = any(text.partition("=")[0] == STACK for text in wanted.get("label", ()))
        if here is None and of_stack:  # `docker stack` creates what is not listed
            filters = json.dumps(wanted | {"scope": ["swarm"]})
            if (told := await self._ask_leader_if_paused(request, filters=filters)) is not None:
                return told
        fresh = here is None or await sync_with_leader(here)
        rows = [*self._own(), *self._overlays(wanted)]
        found = [
            NETWORK_ROW.adapt_response(request, row) for row in rows if matches_filters(row, wanted)
        ]
        answer = json_response(found)
        return answer if here is None or fresh else mark_response_stale(answer, here)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        ref, scope = request.match_info["id"], request.query.get("scope", "")

        def shown(row: dict[str, Any]) -> web.Response:
            return json_response(NETWORK.adapt_response(request, row))

        if scope not in ("", "local", "swarm"):
            raise NotFound(f"network {ref} not found: none has the scope {scope[:40]!r}")
        if scope != "swarm":
            with contextlib.suppress(NotFound):
                row = self._of_node(ref)
                on = row["Containers"].values()
                taken = filter(None, (one[f"IPv{n}Address"] for one in on for n in (4, 6)))
                return shown(row | {"Status": ipam_status(row, taken)})
        if scope == "local":
            raise NotFound(f"network {ref} not found")
        here = manager_or_none(self._daemon)
        if here is None:
            try:
                return shown(find_network(self._overlays({}), ref))
            except NotFound:
                if (told := await self._ask_leader_if_paused(request, scope="swarm")) is None:
                    raise
                return told
        with contextlib.suppress(NotFound):
            return shown(self._among(self._ingress(), ref))
        # The cluster's store has no networks such as `host`. But clients ask whether a network
        # exists before they attach a service to it.
        if ref in ON_EVERY_NODE:
            spec = NetworkSpec(name=ref, driver=ref)
            return shown(overlay_network_json(Network(id=ref, spec=spec)))
        # This node answers the request itself, because only it knows which of its containers use
        # the network.
        fresh = await sync_with_leader(here)
        network = here.api.networks.get(ref)
        verbose = params.strict_flag(request, "verbose")
        view, row = here.store.view(), self._network_json(network)
        more = {"Status": ipam_status(row, used_addresses(view, network.id))}
        answer = shown(row | more | network_peers_json(view, network.id, verbose=verbose))
        return answer if fresh else mark_response_stale(answer, here)

    async def _ask_leader_if_paused(
        self, request: web.Request, **query: str
    ) -> web.StreamResponse | None:
        """On a manager with a full disk, forward the request with the parameters in `query`.

        Without a leader, return None, so that docker compose still works with this node's networks.
        """
        if self._daemon.swarm.paused_manager:
            with contextlib.suppress(Unavailable):
                changed = request.clone(rel_url=request.rel_url.update_query(query))
                return await self._daemon.forward(changed, READ_WAIT_S)
        return None

    async def create(self, request: web.Request) -> web.StreamResponse:
        spec = await params.read_body(request, NetworkSpec)
        shared = spec.driver == OVERLAY or spec.scope == "swarm"
        if not shared and (caller := non_admin_caller()):
            raise Forbidden(
                f"{caller.permission_summary}; a network of one node needs the role admin, so "
                "use the driver "
                "overlay"
            )
        if FORWARDED_HEADER not in request.headers:
            self._check_name(spec.name, shared)
        if shared:
            return await self._create_overlay(request)
        network_id = self._daemon.ids.new_hex(64)
        await self._daemon.networks.create(spec, network_id)
        return json_response({"Id": network_id, "Warning": ""}, status=201)

    def _check_name(self, name: str, shared: bool) -> None:
        """Raise Conflict if a network of this node and one of the cluster would have the same name.

        With equal names, users could not say which of the two networks they mean. A worker checks
        only the cluster's networks that its containers use, because it knows no others.
        """
        others = self._daemon.networks.list() if shared else self._overlays({})
        if any(row["Name"] == name for row in others):
            raise Conflict(f"network with name {name} already exists")

    async def _create(self, request: web.Request) -> web.StreamResponse:
        spec = await params.read_body(request, NetworkSpec)
        networks = leading_manager(self._daemon).api.networks
        network_id = (await networks.create(spec)).id
        network = await networks.wait_until_allocated(network_id)
        warning = "" if network is None else network.allocation_error
        return json_response({"Id": network_id, "Warning": warning}, status=201)

    async def remove(self, request: web.Request) -> web.StreamResponse:
        ref = request.match_info["id"]
        if FORWARDED_HEADER not in request.headers:
            with contextlib.suppress(NotFound):
                await self._daemon.networks.remove(self._of_node(ref)["Id"])
                return web.Response(status=204)
        if manager_or_none(self._daemon) is None and not self._daemon.swarm.paused_manager:
            text = f"network {ref} not found"
            if self._daemon.swarm.member is not None:
                text += " on this node; networks of the cluster are removed at a manager"
            raise NotFound(text)
        return await self._remove_overlay(request)

    async def _remove(self, request: web.Request) -> web.StreamResponse:
        ref = request.match_info["id"]
        with contextlib.suppress(NotFound):
            ref = self._among(self._ingress(), ref)["Name"]
        await leading_manager(self._daemon).api.networks.remove(ref)
        return web.Response(status=204)

    async def connect(self, request: web.Request) -> web.StreamResponse:
        asked = await params.read_body(request, NetworkConnect)
        point = asked.endpoint_config or EndpointConfig()
        network = request.match_info["id"]
        await self._daemon.engine.connect(_container(asked.container), network, point)
        return web.Response(status=200)

    async def disconnect(self, request: web.Request) -> web.StreamResponse:
        asked = await params.read_body(request, NetworkDisconnect)
        network = request.match_info["id"]
        container = _container(asked.container)
        if FORWARDED_HEADER not in request.headers:
            try:
                self._daemon.engine.find(container)
            except NotFound:
                if not asked.force:
                    raise
            else:
                await self._daemon.engine.disconnect(container, network)
                return web.Response(status=200)
            # As in Docker, `force` removes an endpoint that has no container here. Only networks of
            # the cluster can have one.
            own = {row[key] for row in self._daemon.networks.list() for key in ("Name", "Id")}
            if self._daemon.manager is None or network in own:
                raise NotFound(f"endpoint {container[:80]} not found on this node")
        return await self._release_endpoint(request)

    async def _release(self, request: web.Request) -> web.StreamResponse:
        asked = await params.read_body(request, NetworkDisconnect)
        networks = leading_manager(self._daemon).api.networks
        await networks.force_disconnect(request.match_info["id"], asked.container)
        return web.Response(status=200)

    def _own(self) -> list[dict[str, Any]]:
        """Return this node's networks, which only admins see."""
        return [] if non_admin_caller() else self._daemon.networks.list()

    def _of_node(self, ref: str) -> dict[str, Any]:
        """Return this node's network with the name or id `ref`. Raises NotFound."""
        return self._among(self._own(), ref)

    def _among(self, rows: list[dict[str, Any]], ref: str) -> dict[str, Any]:
        """Return the network in `rows` with the name or id `ref`. Raises NotFound.

        The beginning of an id is enough, unless several ids begin with `ref`, or `ref` is also the
        full name of a cluster network.
        """
        row = find_network(rows, ref)
        begins = ref not in (row["Id"], row["Name"])
        if begins and any(ref == other["Name"] for other in self._overlays({})):
            raise NotFound(f"network {ref} not found")
        return row

    def _overlays(self, wanted: params.Filters) -> list[dict[str, Any]]:
        """Return the cluster's networks that match the filter `dangling`. Ignores other filters.

        A worker knows only the ingress network and the networks of its containers. These count as
        used.
        """
        here, found = self._daemon.manager, list[Network]()
        dangling = {parse_bool("dangling", value) for value in wanted.get("dangling", ())}
        dangling = dangling or {True, False}
        if here is not None:
            found.extend(here.api.networks.list(dangling))
        elif False in dangling:
            found.extend(map(_in_use, self._daemon.networks.overlays()))
        own = self._ingress() if False in dangling else []
        return [*own, *map(self._network_json, found)]

    def _ingress(self) -> list[dict[str, Any]]:
        """Return the ingress network in a list, which is empty if there is none."""
        member, here = self._daemon.swarm.member, self._daemon.manager
        if member is None:
            return []
        if here is not None:
            found = here.api.networks.ingress()
        else:
            id, pool = member.state.cluster_id, self._daemon.networks.address_pool
            found = build_ingress_network(id, pool, member.ingress) if member.ingress else None
        return [] if found is None else [overlay_network_json(found)]

    def _network_json(self, network: Network) -> dict[str, Any]:
        # A network that is open to several stacks has containers of others.
        here = {} if non_admin_caller() else self._daemon.networks.containers(network.id)
        return overlay_network_json(network) | {"Containers": here}


def _container(ref: str) -> str:
    if not ref:
        raise Invalid("Container is missing: name the container")
    return ref


def _in_use(item: OverlayNetwork) -> Network:
    """Return a cluster network with the fields that a worker knows."""
    configs = (IPAMConfig(subnet=one.subnet, gateway=one.gateway) for one in item.subnets)
    spec = NetworkSpec(
        name=item.name,
        internal=item.internal,
        attachable=item.attachable,
        enable_ipv6=any(":" in one.subnet for one in item.subnets),
    )
    return Network(id=item.id, spec=spec, vni=item.vni, ipam=IPAM(config=tuple(configs)))


def overlay_network_json(network: Network) -> dict[str, Any]:
    """Return an overlay network in the form of Docker's API."""
    spec = network.spec
    options = {VNI_OPTION: str(network.vni)}
    return {
        "Name": spec.name,
        "Id": network.id,
        "Created": to_builtins(network.created_at),
        "Scope": "swarm",
        "Driver": spec.driver or OVERLAY,
        "EnableIPv4": True,
        "EnableIPv6": bool(spec.enable_ipv6),
        "IPAM": to_builtins(network.ipam) | {"Config": to_builtins(network.ipam.config) or []},
        "Internal": spec.internal,
        "Attachable": spec.attachable,
        "Ingress": spec.ingress,
        "ConfigFrom": {"Network": "", **(spec.config_from or {})},
        "ConfigOnly": False,
        "Containers": {},
        "Options": (spec.options or {}) | (options if network.vni else {}),
        "Labels": spec.labels,
    }


def ipam_status(row: dict[str, Any], given: Iterable[str]) -> dict[str, Any]:
    """Return the `Status` of a network: the numbers of its used and free addresses."""
    found = {}
    taken = [ip_interface(text) for text in given]
    for config in row["IPAM"]["Config"] or ():
        subnet = ip_network(config["Subnet"])
        pool = ip_network(config.get("IPRange") or subnet, strict=False)
        used = {address.ip for address in taken if address.ip in subnet}
        own = [config.get("Gateway"), *(config.get("AuxiliaryAddresses") or {}).values()]
        used |= {ip_address(text.partition("/")[0]) for text in own if text}
        used |= {subnet.network_address, subnet.broadcast_address}
        free = pool.num_addresses - sum(address in pool for address in used)
        found[str(subnet)] = {"IPsInUse": len(used), "DynamicIPsAvailable": min(free, _MOST)}
    return {"IPAM": {"Subnets": found}}


def find_network(rows: list[dict[str, Any]], ref: str) -> dict[str, Any]:
    """Return the network with the id or name `ref`. Raises NotFound.

    The beginning of an id is enough, unless several ids begin with `ref`.
    """
    for row in rows:
        if ref in (row["Id"], row["Name"]):
            return row
    starting = [row for row in rows if ref and row["Id"].startswith(ref)]
    if len(starting) == 1:
        return starting[0]
    raise NotFound(f"network {ref} not found")


def matches_filters(row: dict[str, Any], wanted: params.Filters) -> bool:
    """Whether a network matches Docker's filters.

    The network must match all values of `label`, and at least one value of every other filter.
    `dangling` is ignored for cluster networks, because `_overlays` has already applied it.
    """
    labels: dict[str, str] = row.get("Labels") or {}
    predefined = row["Scope"] == "local" and row["Name"] in PREDEFINED
    checks: dict[str, Callable[[str], bool]] = {
        "name": lambda value: name_matches(value, row["Name"]),
        "id": lambda value: id_matches(value, row["Id"]),
        "driver": lambda value: row["Driver"] == value,
        "scope": lambda value: row["Scope"] == value,
        "type": lambda value: (value == "builtin") == predefined,
        "label": lambda value: has_label(labels, value),
        "dangling": lambda value: row["Scope"] != "local" or _is_dangling(row, value),
    }
    check_filter_names(wanted, checks)
    for value in wanted.get("type", ()):
        if value not in ("custom", "builtin"):
            raise Invalid(f"invalid filter 'type={value[:80]}': write custom or builtin")
    return all(
        (all if name == "label" else any)(checks[name](value) for value in values)
        for name, values in wanted.items()
        if values
    )


def _is_dangling(row: dict[str, Any], value: str) -> bool:
    """Whether a network of this node matches the filter `dangling=value`.

    `dangling=true` matches networks without running containers, and `dangling=false` matches all
    others. Predefined networks count as used.
    """
    used = bool(row["Containers"]) or row["Name"] in PREDEFINED
    return used != parse_bool("dangling", value)
