"""Adapts the bind mounts of well-known paths to this node."""

import os
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from common.model.container import ContainerCreate
from common.model.mounts import TIME_ZONE_FILES, Mount
from common.protocol.api_socket import NODE_SOCKET
from worker.agent.task_api_sockets import TaskApiSockets


def adapt_mounts_to_node(body: ContainerCreate, sockets: TaskApiSockets) -> ContainerCreate:
    """Return `body` with the daemon's real socket, and without time zone files that are missing.

    Many compose files mount /etc/timezone, which newer distributions no longer have.
    """
    host = body.host_config
    if host is None or not host.mounts:
        return body
    return replace(body, host_config=replace(host, mounts=tuple(_adapt(host.mounts, sockets))))


def _adapt(mounts: Iterable[Mount], sockets: TaskApiSockets) -> Iterator[Mount]:
    for mount in mounts:
        if mount.source == NODE_SOCKET:
            yield replace(mount, source=sockets.node_socket)
        elif mount.source not in TIME_ZONE_FILES or os.path.exists(mount.source):
            yield mount
