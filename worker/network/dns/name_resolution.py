"""Resolves the names of services and containers from the endpoint table. Makes no I/O.

A sandbox can resolve the names on its own networks. If several networks have a name, the first one
counts, in the order of the sandbox's attachments. NAME.NETWORK means NAME on this one NETWORK.
But for a task of a stack, a service of that stack comes before all others that have the name.

Names of inactive tasks are skipped. If nothing else has the name, the answer is that it does not
exist, and other DNS servers are not asked.

While a service has no active task, its name leads each of its tasks to itself. Otherwise, a health
check that calls this name could never pass. For a single replica of a compose file, it always does:
its program may listen at that name.

The host name of a task leads to it, also before it is active, unless something else has that name.

On an external network, a `container_name` comes after full names and the asker's own stack, and
before the aliases and host names there (`manager/queries/container_names.py`).
"""

import random
from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from typing import NamedTuple, Protocol

from common.protocol.endpoint_table import (
    CLAIMED_NAME,
    OWNED_NAME,
    NetworkItem,
    OverlayEndpoint,
    OverlayNetwork,
    ServiceEntry,
)
from worker.network.dns import message
from worker.network.netlink.codec import encode_address

_TASKS = "tasks."
# An alias may be a public name. ACME clients and mail servers need these records of its zone.
_PUBLIC = (message.NS, message.SOA, message.TXT, message.CAA)


class NetworkScope(NamedTuple):
    """A network that a sandbox is attached to."""

    network_id: str
    network_name: str
    address: str = ""  # the sandbox's own, by which its service is found


class NameTable(Protocol):
    """The methods of an endpoint table that `resolve` needs."""

    def network(self, network_id: str) -> OverlayNetwork | None: ...
    def find_by_name(self, network_id: str, name: str) -> list[NetworkItem]: ...
    def find_by_hostname(self, network_id: str, name: str) -> list[NetworkItem]: ...
    def find_by_address(self, network_id: str, address: str) -> list[NetworkItem]: ...
    def service(self, service_id: str) -> ServiceEntry | None: ...
    def active_addresses(self, network_id: str, service_id: str) -> list[str]: ...
    def has_active_tasks(self, network_id: str, service_id: str) -> bool: ...


class Answer(NamedTuple):
    """The answer to a DNS query: a result code, and the data of the records.

    Functions return None instead of an `Answer` if other DNS servers should be asked.
    """

    code: int
    records: tuple[bytes, ...] = ()


def resolve(
    table: NameTable, scopes: Sequence[NetworkScope], name: str, kind: int, rng: random.Random
) -> Answer | None:
    """Return the answer to a query of type `kind` for `name` (in lower case)."""
    if kind == message.PTR:
        return _pointer(table, scopes, message.parse_reverse_name(name))
    if kind in _PUBLIC and "." in name:
        return None
    found = lookup(table, scopes, name)
    if found is None:
        return None
    if not found.exists:
        return Answer(message.NXDOMAIN)
    if kind not in (message.A, message.AAAA, message.ANY):
        return Answer(message.NOERROR)
    ipv6 = kind == message.AAAA
    packed = [encode_address(address) for address in found.addresses if (":" in address) is ipv6]
    if len(packed) > 1:
        rng.shuffle(packed)
    return Answer(message.NOERROR, tuple(packed))


class LookupResult(NamedTuple):
    """The addresses of a name, for IPv4 and IPv6.

    `exists` is False if the name belongs only to tasks that are not active.
    """

    addresses: list[str]
    exists: bool = True


def lookup(table: NameTable, scopes: Sequence[NetworkScope], name: str) -> LookupResult | None:
    """Return the addresses of `name`, or None if no network knows the name.

    The addresses are those on the first network where a service or an active task has the name. If
    there is no such network, `name` is looked up as NAME.NETWORK.
    """
    asked = [(scope.network_id, name) for scope in scopes]
    for scope in scopes:
        suffix = "." + scope.network_name.lower()
        if name.endswith(suffix):
            asked.append((scope.network_id, name.removesuffix(suffix)))
    matches = [match for at, part in asked if (match := _match(table, at, part)).items]
    matches = _with_container_names(table, scopes, asked, matches)
    if len(matches) > 1 or (matches and len(matches[0].items) > 1):
        matches = _in_stacks(matches, _own_stacks(table, scopes)) or matches
    found = None
    for match in matches:
        served = _where_served(table, match, matches) if len(matches) > 1 else match
        found = _own_addresses(table, scopes, served) or _found(table, served)
        if found.exists:
            return found
    return _hostname_addresses(table, scopes, asked) or found


def _hostname_addresses(
    table: NameTable, scopes: Sequence[NetworkScope], asked: Sequence[tuple[str, str]]
) -> LookupResult | None:
    """Return the addresses of the tasks with a host name. `asked` has network ids and names."""
    by_network = [
        [item for item in table.find_by_hostname(*place) if isinstance(item, OverlayEndpoint)]
        for place in asked
    ]
    if not any(by_network):
        return None
    stacks = _own_stacks(table, scopes)
    in_stack = [
        [item for item in endpoints if _stacks(table.service(item.service_id)) & stacks]
        for endpoints in by_network
    ]
    endpoints = next(filter(None, (*in_stack, *by_network)))
    return LookupResult([address for item in endpoints for address in item.addresses])


class _Match(NamedTuple):
    """What has a name on one network. `tasks`: whether the name is tasks.SERVICE."""

    network_id: str
    items: Sequence[NetworkItem]
    tasks: bool = False


def _match(table: NameTable, network_id: str, name: str, prefix: str = "") -> _Match:
    if name.startswith(_TASKS):
        named = table.find_by_name(network_id, prefix + name.removeprefix(_TASKS))
        if services := [item for item in named if isinstance(item, ServiceEntry)]:
            return _Match(network_id, services, tasks=True)
    return _Match(network_id, table.find_by_name(network_id, prefix + name))


def _with_container_names(
    table: NameTable,
    scopes: Sequence[NetworkScope],
    asked: Sequence[tuple[str, str]],
    matches: list[_Match],
) -> list[_Match]:
    """Return `matches`, or what takes their place if the name is a `container_name`."""
    claimed = [match for place in asked if (match := _match(table, *place, CLAIMED_NAME)).items]
    owned = [match for place in asked if (match := _match(table, *place, OWNED_NAME)).items]
    if not claimed and not owned:
        return matches
    stacks = _own_stacks(table, scopes)
    if _in_stacks(matches, stacks):
        return matches
    names = {name.removeprefix(_TASKS) for _, name in asked}
    items = (item for match in matches for item in match.items)
    if any(not isinstance(item, ServiceEntry) or item.name.lower() in names for item in items):
        return matches
    owners = {match.network_id: match for match in owned}
    hosts = (item for place in asked for item in table.find_by_hostname(*place))
    tasks = [item for item in hosts if isinstance(item, OverlayEndpoint)]
    if not matches and any(_stacks(table.service(task.service_id)) & stacks for task in tasks):
        return []
    if own := _in_stacks(claimed, stacks):
        return own
    # The owner of a name does not shadow those who have it on the client's other networks.
    if matches or any(task.network_id not in owners for task in tasks):
        return [owners.get(match.network_id, match) for match in matches]
    return owned


def _where_served(table: NameTable, match: _Match, matches: Sequence[_Match]) -> _Match:
    """Return the first of `matches` where the services of `match` have a task, or else `match`.

    An update gives a service its name on a new network before it has a task there.
    """
    ids = [item.service_id for item in match.items if isinstance(item, ServiceEntry)]
    for other in matches:
        if other.items == match.items and any(
            table.has_active_tasks(other.network_id, id) for id in ids
        ):
            return other
    return match


def _own_addresses(
    table: NameTable, scopes: Sequence[NetworkScope], match: _Match
) -> LookupResult | None:
    """Return the asker's addresses, if `match` is its own service, and no other task serves it."""
    services = (item for item in match.items if isinstance(item, ServiceEntry))
    ids = {item.owner_id(match.network_id) or item.service_id for item in services}
    if match.tasks or not ids:
        return None
    address = next(scope.address for scope in scopes if scope.network_id == match.network_id)
    for item in table.find_by_address(match.network_id, address):
        if not isinstance(item, OverlayEndpoint) or item.service_id not in ids:
            continue
        # An alias that several services have also leads to the others.
        is_alone = item.single and len(ids) == 1
        if is_alone or not any(table.has_active_tasks(match.network_id, id) for id in ids):
            return LookupResult([*item.addresses])
    return None


def _stacks(item: NetworkItem | None) -> set[str]:
    """Return the stack of a service, as a set that is empty for everything else.

    The endpoint table has no labels. But `stack deploy`, also Docker's, calls each service
    STACK_NAME and gives it the alias NAME.
    """
    if not isinstance(item, ServiceEntry):
        return set()
    endings = {f"_{alias}" for aliases in item.aliases.values() for alias in aliases}
    return {item.name.removesuffix(ending) for ending in endings if item.name.endswith(ending)}


def _own_stacks(table: NameTable, scopes: Sequence[NetworkScope]) -> set[str]:
    for scope in scopes:
        for item in table.find_by_address(scope.network_id, scope.address):
            if isinstance(item, OverlayEndpoint):
                return _stacks(table.service(item.service_id))
    return set()


def _in_stacks(matches: Sequence[_Match], stacks: set[str]) -> list[_Match]:
    return [
        match._replace(items=own)
        for match in matches
        if stacks and (own := [item for item in match.items if _stacks(item) & stacks])
    ]


def _found(table: NameTable, match: _Match) -> LookupResult:
    network_id, items, tasks = match
    services = [item for item in items if isinstance(item, ServiceEntry)]
    if tasks:
        return LookupResult(
            [at for item in services for at in table.active_addresses(network_id, item.service_id)]
        )
    found = [address for item in items for address in _addresses(table, network_id, item)]
    return LookupResult(list(dict.fromkeys(found)), bool(found or services))


def _addresses(table: NameTable, network_id: str, item: NetworkItem) -> list[str]:
    if isinstance(item, ServiceEntry):
        return [*item.virtual_ips(network_id)] or table.active_addresses(
            network_id, item.service_id
        )
    if isinstance(item, OverlayEndpoint) and item.active:
        return [*item.addresses]
    return []


def _pointer(table: NameTable, scopes: Sequence[NetworkScope], address: str) -> Answer | None:
    if not address:
        return None
    for scope in scopes:
        for item in table.find_by_address(scope.network_id, address):
            name = item.name if isinstance(item, ServiceEntry) else _active_name(item)
            try:
                whole = message.encode_name(f"{name}.{scope.network_name}")
            # The task is inactive, or DNS forbids one of the names.
            except message.MalformedMessage:
                continue
            return Answer(message.NOERROR, (whole,))
    ours = any(_is_in(table, scope.network_id, address) for scope in scopes)
    return Answer(message.NXDOMAIN) if ours else None


def _is_in(table: NameTable, network_id: str, address: str) -> bool:
    """Whether `address` is in one of the network's subnets."""
    network = table.network(network_id)
    subnets = network.subnets if network is not None else ()
    return any(ip_address(address) in ip_network(item.subnet, strict=False) for item in subnets)


def _active_name(item: NetworkItem) -> str:
    return item.task_name if isinstance(item, OverlayEndpoint) and item.active else ""
