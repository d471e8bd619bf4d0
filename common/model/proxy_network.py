"""The built-in network that connects the proxy with routed services, and how to know a proxy.

The cluster manager treats both specially: a proxy has its own MAC addresses, and stays on a drained
node. What a proxy does with requests is not its concern.
"""

from ipaddress import IPv4Interface
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # daemons outside a cluster load this module, but no model of tasks
    from common.model.service import ServiceSpec
    from common.model.task import Task

PROXY = "shoal-proxy"  # name of the global service that runs HAProxy
PORTS = (80, 443)
NODE_HAPROXY = "node.invalid/haproxy:1"  # an empty image; the node's own program is mounted
NETWORK_NAME = "shoal-routes"
NETWORK_ID = "shoalroutes00000000000000"  # fixed, so that each part knows the network by its id
# On that network, only the MAC addresses of proxies begin like this. Tasks accept no other sender.
PROXY_MAC = "02:53"


def is_proxy(spec: "ServiceSpec") -> bool:
    """Whether `spec` is the proxy's. The name is not enough: it was free in earlier releases."""
    return spec.name == PROXY and any(
        attachment.target == NETWORK_ID and not (attachment.aliases or attachment.driver_opts)
        for attachment in spec.task_template.networks
    )


def is_proxy_task(task: "Task") -> bool:
    return task.service_annotations.name == PROXY and any(
        attachment.target == NETWORK_ID for attachment in task.spec.networks
    )


def task_address(task: "Task") -> IPv4Interface | None:
    """Return the task's address on this network, or None."""
    for attachment in task.networks_attachments:
        if attachment.network_id == NETWORK_ID and attachment.addresses:
            return IPv4Interface(attachment.addresses[0])
    return None
