"""Answers the request with which a new node learns whether the overlay reaches it.

`swarm join` waits for the answer, so that the next service is spread over this node, too.
"""

from common.crypto.tls import Identity
from common.model.node import Node
from common.waiting import at_most
from common.wire import rpc
from manager.manager import Manager

PATH = "/node/overlay"
_WAIT_S = rpc.CALL_S - 2  # the answer has to arrive within the caller's time limit
_UNDECIDED = "the overlay has not reached this node yet; if it gets no tasks, see: shoal why"


async def answer(manager: Manager, caller: Identity, _: object) -> list[str]:
    """Wait for the leader's first checks of `caller`, and return its warnings."""
    async with at_most(_WAIT_S):
        with manager.store.watch(kinds=frozenset((Node,))) as watcher:
            while (node := manager.store.view().get(Node, caller.node_id)) and node.is_unreached:
                if node.checks and node.checks.lost:
                    return _warnings(manager, node) or [_UNDECIDED]
                await watcher.wait()
        return []
    return [_UNDECIDED]


def _warnings(manager: Manager, node: Node) -> list[str]:
    # Imported on first use, because only managers need it.
    from manager.diagnosis.connectivity_problems import lost_paths_of

    return [
        "\n  ".join([problem.text, *problem.reasons, f"do: {problem.remedy}"])
        for problem in lost_paths_of(manager.store.view(), node)
    ]
