"""Asks all nodes which of some paths they have."""

import asyncio
import os
from collections.abc import Iterable

from msgspec.structs import replace

from common.errors import Conflict, Invalid, Unavailable
from common.model.host_paths import PATHS_MAX, PathsFoundOnNode
from common.model.node import Node, NodeState
from common.protocol.local_volumes import FIND_PATHS, VolumeRequest
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.queries.nodes import hostname_or_id

ANSWER_S = 3.0  # for all nodes together; a user waits for the plan
_AT_ONCE = 64  # leaves room for the requests of moves and backups
_PATH_MAX, _NAME_MAX = 4095, 255  # the kernel's limits, in bytes


async def query_host_paths(
    requests: VolumeRequests, nodes: Iterable[Node], paths: tuple[str, ...]
) -> list[PathsFoundOnNode]:
    """Return a row for each node. Raises Invalid."""
    _check(paths)
    request = VolumeRequest(request_id="", action=FIND_PATHS, paths=paths)
    deadline, turn = asyncio.get_running_loop().time() + ANSWER_S, asyncio.Semaphore(_AT_ONCE)

    async def ask(node: Node) -> PathsFoundOnNode:
        row = PathsFoundOnNode(node_id=node.id, hostname=hostname_or_id(node))
        if node.status.state is NodeState.DOWN:
            return replace(row, unknown="absent")
        try:
            async with asyncio.timeout_at(deadline), turn:
                found = (await requests.request(node.id, request)).paths
        except (TimeoutError, Conflict, Unavailable):
            return replace(row, unknown="silent")
        return replace(row, found={path: found[path] for path in paths if path in found})

    return await asyncio.gather(*map(ask, sorted(nodes, key=hostname_or_id)))


def _check(paths: tuple[str, ...]) -> None:
    if len(paths) > PATHS_MAX:
        raise Invalid(f"Paths has {len(paths)} entries; give at most {PATHS_MAX}")
    for path in paths:
        raw = os.fsencode(path)
        is_long = len(raw) > _PATH_MAX or max(map(len, raw.split(b"/"))) > _NAME_MAX
        if is_long or not path.startswith("/") or "\0" in path:
            raise Invalid(f"Paths: {path[:200]!r} cannot be a path of a node; give an absolute one")
