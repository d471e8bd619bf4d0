"""Reads from a service's spec which names it asks for on a network that stacks share.

`container_names.py` decides which stack gets a name, and the network stores that decision.
"""

from common.compose.stack_labels import CONTAINER_NAME
from common.model.extension_labels import STACK
from common.model.network import Network
from common.model.service import Service
from common.protocol.endpoint_table import CLAIMED_NAME, OWNED_NAME

_LENGTH_MAX = 63  # of a label in DNS


def table_aliases(service: Service, network: Network) -> tuple[str, ...]:
    """Return the aliases by which the endpoint table has the container name of `service`."""
    claim = claimed_name(service, network)
    aliases = [CLAIMED_NAME + claim] if claim else []
    if network.container_names:
        name = claim or unlabeled_name(service)
        if network.container_names.get(name) == stack_of(service):
            aliases.append(OWNED_NAME + name)
    return tuple(aliases)


def claimed_name(service: Service, network: Network) -> str:
    """Return the name that `service` asks for on `network`, or ""."""
    name = service.spec.labels.get(CONTAINER_NAME, "").lower()
    # With a dot, it could hide a public name, tasks.SERVICE or SERVICE.NETWORK.
    if not name or "." in name or len(name) > _LENGTH_MAX:
        return ""
    return name if is_external(service, network) else ""


def is_external(service: Service, network: Network) -> bool:
    """Whether the compose file of `service` has `network` as an external overlay network."""
    is_foreign = network.spec.labels.get(STACK) != stack_of(service)
    return is_foreign and not network.is_node_local and bool(aliases_on(service, network))


def unlabeled_name(service: Service) -> str:
    """Return the container name in a spec from before 0.8.0, as after a rollback, or "".

    It is the second alias on the stack's own networks.
    """
    if CONTAINER_NAME in service.spec.labels:
        return ""
    attachments = service.spec.task_template.networks
    return next((alias.lower() for each in attachments for alias in each.aliases[1:2]), "")


def aliases_on(service: Service, network: Network) -> list[str]:
    return [
        alias.lower()
        for attachment in service.spec.task_template.networks
        if attachment.target == network.id
        for alias in attachment.aliases
    ]


def stack_of(service: Service) -> str:
    return service.spec.labels.get(STACK, "")
