"""Decides which stack has a `container_name` on a network that stacks share. Does no I/O.

The first stack keeps a name for as long as any service there asks for it. If it passed to the next
one, a staging from the same file would get the visitors whenever production is down.
"""

from collections.abc import Iterator, Sequence

from common.compose.stack_labels import CONTAINER_NAME
from common.model.extension_labels import STACK
from common.model.network import Network
from common.model.service import Service
from common.model.stack import Stack
from common.protocol.endpoint_table import CLAIMED_NAME, OWNED_NAME
from manager.store.view import View

_LENGTH_MAX = 63  # of a label in DNS


def decide_owners(view: View, network: Network) -> dict[str, str]:
    """Return the next value of `network.container_names`."""
    services = [s for s in view.find(Service, network=network.id) if not s.pending_delete]
    services.sort(key=lambda service: (service.created_at, service.id))
    claimants: dict[str, Service] = {}
    for service in services:
        if name := _claim(service, network):
            claimants.setdefault(name, service)
    in_use = {(_unlabeled_name(service), _stack(service)) for service in services}
    owners = {
        name: stack
        for name, stack in network.container_names.items()
        if name in claimants or (name, stack) in in_use or _is_down(view, stack)
    }
    for name, claimant in claimants.items():
        if name not in owners:
            first, *others = _present_users(view, network, services, claimant) or {_stack(claimant)}
            if not others:  # an alias that several stacks share goes on leading to all of them
                owners[name] = first
    for service in services:
        if service.spec.name.lower() in owners:
            owners[service.spec.name.lower()] = _stack(service)
    return owners


def table_aliases(service: Service, network: Network) -> tuple[str, ...]:
    """Return the aliases by which the endpoint table has the container name of `service`."""
    claim = _claim(service, network)
    aliases = [CLAIMED_NAME + claim] if claim else []
    if network.container_names:
        name = claim or _unlabeled_name(service)
        if network.container_names.get(name) == _stack(service):
            aliases.append(OWNED_NAME + name)
    return tuple(aliases)


def warnings(view: View, service: Service) -> Iterator[str]:
    """Say where other stacks do not reach `service` by its container name."""
    for attachment in service.spec.task_template.networks:
        network = view.get(Network, attachment.target)
        if network is None or not (name := _claim(service, network)):
            continue
        owner = decide_owners(view, network).get(name)
        if owner == _stack(service):
            continue
        is_visible = owner and view.find(Service, stack=owner)
        other = f"stack {owner}" if is_visible else "another stack"
        yield (
            f"container_name {name} of {service.spec.name} is taken by {other} on network "
            f"{network.spec.name}; use the name {service.spec.name} there, or choose another "
            "container_name"
        )


def _claim(service: Service, network: Network) -> str:
    """Return the name that `service` asks for on `network`, or ""."""
    name = service.spec.labels.get(CONTAINER_NAME, "").lower()
    # With a dot, it could hide a public name, tasks.SERVICE or SERVICE.NETWORK.
    if not name or "." in name or len(name) > _LENGTH_MAX or network.is_node_local:
        return ""
    is_external = network.spec.labels.get(STACK) != _stack(service)
    return name if is_external and _aliases(service, network) else ""


def _present_users(
    view: View, network: Network, services: Sequence[Service], claimant: Service
) -> set[str]:
    """Return the stacks for which the name of `claimant` already stands."""
    name = _claim(claimant, network)
    if named := view.find(Service, name=name):
        return {_stack(named[0])}
    prefix, separator, _ = name.partition("_")
    if separator and _is_down(view, prefix):
        return {prefix}
    stacks = set()
    for service in services:
        aliases = _aliases(service, network)
        container = service.spec.task_template.container_spec
        is_earlier_twin = (
            service.created_at < claimant.created_at
            and aliases[:1] == _aliases(claimant, network)[:1]
            and _unlabeled_name(service) == name
        )
        if is_earlier_twin or name in aliases or (container and container.hostname.lower() == name):
            stacks.add(_stack(service))
    return stacks


def _unlabeled_name(service: Service) -> str:
    """Return the container name in a spec from before 0.8.0, as after a rollback, or "".

    It is the second alias on the stack's own networks.
    """
    if CONTAINER_NAME in service.spec.labels:
        return ""
    attachments = service.spec.task_template.networks
    return next((alias.lower() for each in attachments for alias in each.aliases[1:2]), "")


def _aliases(service: Service, network: Network) -> list[str]:
    return [
        alias.lower()
        for attachment in service.spec.task_template.networks
        if attachment.target == network.id
        for alias in attachment.aliases
    ]


def _is_down(view: View, stack: str) -> bool:
    """Whether `stack` is removed, but `stack up` would continue it."""
    return any(stored.is_removed for stored in view.find(Stack, name=stack.lower()))


def _stack(service: Service) -> str:
    return service.spec.labels.get(STACK, "")
