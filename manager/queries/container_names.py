"""Decides which stack has a `container_name` on a network that stacks share. Does no I/O.

The first stack keeps a name for as long as any service there asks for it. If it passed to the next
one, a staging from the same file would get the visitors whenever production is down. Only a stack
that expires gives way to one that does not.
"""

from collections.abc import Collection, Iterator, Sequence

from common.compose.stack_labels import CONTAINER_NAME
from common.model.caller_context import non_admin_caller
from common.model.network import Network
from common.model.service import Service
from common.model.stack import Stack
from common.model.volume import VolumeRecord
from manager.queries.name_claims import (
    aliases_on,
    claimed_name,
    is_external,
    stack_of,
    unlabeled_name,
)
from manager.store.view import View


def decide_owners(view: View, network: Network, before: Collection[Service] = ()) -> dict[str, str]:
    """Return the next value of `network.container_names`.

    `before` has the earlier states of the services that have changed since the last decision.
    """
    services = [s for s in view.find(Service, network=network.id) if not s.pending_delete]
    services.sort(key=lambda service: (service.created_at, service.id))
    claimants: dict[str, Service] = {}
    for service in services:
        if name := claimed_name(service, network):
            claimants.setdefault(name, service)
    in_use = {(unlabeled_name(service), stack_of(service)) for service in services}
    owners = {
        name: stack
        for name, stack in network.container_names.items()
        if name in claimants or (name, stack) in in_use or _is_down(view, stack)
    }
    for name, claimant in claimants.items():
        if name not in owners:
            users = _present_users(view, network, services, claimant)
            first, *others = users or {stack_of(claimant)}
            if not others:  # an alias that several stacks share goes on leading to all of them
                owners[name] = first
        elif successor := _successor(network, services, name, owners[name]):
            owners[name] = successor
        elif _is_forgotten(view, owners[name]) and _takes_over(network, services, name, before):
            owners[name] = stack_of(claimant)
    for name, owner in owners.items():
        if _is_preview(view, owner):
            stacks = (stack_of(one) for one in services if name in _asked_names(one, network))
            owners[name] = next((one for one in stacks if not _is_preview(view, one)), owner)
    for service in services:
        if service.spec.name.lower() in owners:
            owners[service.spec.name.lower()] = stack_of(service)
    return owners


def _asked_names(service: Service, network: Network) -> list[str]:
    return [claimed_name(service, network), *aliases_on(service, network)]


def _is_preview(view: View, stack: str) -> bool:
    return any(stored.expiry is not None for stored in view.find(Stack, name=stack.lower()))


def _successor(network: Network, services: Sequence[Service], name: str, owner: str) -> str:
    """Return the stack that gets `name` after its owner has chosen another one, or "".

    It must have the name as an alias, too. Otherwise, a rename in production would send visitors
    to a staging that had none.
    """
    claimant, *rivals = (service for service in services if claimed_name(service, network) == name)
    aliases = aliases_on(claimant, network)
    if rivals or name not in aliases:
        return ""
    has_renamed = any(
        claimed_name(service, network) and aliases_on(service, network)[:1] == aliases[:1]
        for service in services
        if stack_of(service) == owner
    )
    return stack_of(claimant) if has_renamed else ""


def _takes_over(
    network: Network, services: Sequence[Service], name: str, before: Collection[Service]
) -> bool:
    """Whether the only service that asks for `name` has just added it to its aliases.

    An older alias says nothing: a staging has it from production's file.
    """
    claimant, *rivals = (service for service in services if claimed_name(service, network) == name)
    earlier = (old for old in before if old.id == claimant.id)
    has_lacked = any(name not in aliases_on(old, network) for old in earlier)
    return not rivals and has_lacked and name in aliases_on(claimant, network)


def warnings(view: View, service: Service) -> Iterator[str]:
    """Say where other stacks do not reach `service` by a name that it asks for."""
    name = service.spec.labels.get(CONTAINER_NAME, "").lower()
    for attachment in service.spec.task_template.networks:
        network = view.get(Network, attachment.target)
        if network is None:
            continue
        if name and (obstacle := _obstacle(view, service, network, name)):
            yield f"container_name {name} of {service.spec.name} {obstacle}"
        for alias in _taken_aliases(view, service, network):
            yield (
                f"the name {alias} of {service.spec.name} is the container_name of another stack "
                f"on network {network.spec.name}; use the name {service.spec.name} there"
            )


def _taken_aliases(view: View, service: Service, network: Network) -> list[str]:
    aliases = set(aliases_on(service, network)).intersection(network.container_names)
    aliases.discard(claimed_name(service, network))
    owners = decide_owners(view, network) if aliases else {}
    return sorted(
        alias
        for alias in aliases
        if owners.get(alias, stack_of(service)) != stack_of(service)
        if view.has(Service, stack=owners[alias])  # the name of a removed stack leads to aliases
    )


def claims_on_removed_stacks(view: View, network: Network) -> Iterator[tuple[Service, str]]:
    """Yield (service, name) for each container name that a removed stack still blocks."""
    for service in view.find(Service, network=network.id) if network.container_names else ():
        name = claimed_name(service, network)
        owner = network.container_names.get(name)
        is_removed = owner and not view.has(Service, stack=owner)
        if is_removed and name not in aliases_on(service, network):
            yield service, name


def _obstacle(view: View, service: Service, network: Network, name: str) -> str:
    """Return why `name` does not lead to `service` on `network`, with the remedy, or ""."""
    is_alias = name in aliases_on(service, network)
    place = f"on network {network.spec.name}"
    if "." in name and not is_alias and is_external(service, network):
        return f"has a dot, so it resolves {place} only if you add it to aliases: there"
    if not claimed_name(service, network):
        return ""
    owner = decide_owners(view, network).get(name)
    if owner == stack_of(service):
        return ""
    remedy = f"use the name {service.spec.name} there, or choose another container_name"
    if owner is None:
        return f"also leads to another stack {place}; {remedy}"
    members = view.find(Service, stack=owner) if owner else ()
    caller = non_admin_caller()
    is_visible = caller is None or caller.can_access_stack(owner)  # a hidden stack looks removed
    if owner and is_visible and is_alias and not members:
        if _is_forgotten(view, owner):
            return ""
        return (
            f"returns to the removed stack {owner} {place} if that is deployed again; to keep "
            "the name here, deploy that stack only with another container_name"
        )
    if any(claimed_name(member, network) == name for member in members):
        remedy += ". To move the name here, give that stack another container_name"
        remedy += "" if is_alias else f", and add {name} to this service's aliases:"
    elif not members and not is_alias:
        remedy += f". If that stack is removed, add {name} to this service's aliases:"
    other = f"stack {owner}" if members else "another stack"
    return f"is taken by {other} {place}; {remedy}"


def _present_users(
    view: View, network: Network, services: Sequence[Service], claimant: Service
) -> set[str]:
    """Return the stacks that already use the name that `claimant` asks for."""
    name = claimed_name(claimant, network)
    if named := view.find(Service, name=name):
        return {stack_of(named[0])}
    prefix, separator, _ = name.partition("_")
    if separator and _is_down(view, prefix):
        return {prefix}
    stacks = set()
    for service in services:
        aliases = aliases_on(service, network)
        container = service.spec.task_template.container_spec
        is_earlier_twin = (
            service.created_at < claimant.created_at
            and aliases[:1] == aliases_on(claimant, network)[:1]
            and unlabeled_name(service) == name
        )
        if is_earlier_twin or name in aliases or (container and container.hostname.lower() == name):
            stacks.add(stack_of(service))
    return stacks


def _is_down(view: View, stack: str) -> bool:
    """Whether `stack` is removed, but `stack up` would continue it."""
    return any(stored.is_removed for stored in view.find(Stack, name=stack.lower()))


def _is_forgotten(view: View, stack: str) -> bool:
    """Whether `stack` is removed, and has left no volumes."""
    has_remains = view.has(Service, stack=stack) or view.has(VolumeRecord, stack=stack)
    return bool(stack) and not has_remains
