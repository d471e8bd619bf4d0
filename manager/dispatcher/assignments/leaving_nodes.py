"""Lets a leaving node wait until the other nodes send its containers no more requests."""

import asyncio

# Maximum number of seconds that a leaving node waits before it stops its containers. A node that
# has just booted is slow to confirm. The wait must end within the limit of a call, `rpc.CALL_S`.
AVOID_S = 8.0


class LeavingNodes:
    """The nodes that leave the cluster, or whose machines shut down."""

    def __init__(self) -> None:
        # Node id -> event that is set when the node may stop its containers
        self._waiting: dict[str, asyncio.Event] = {}
        self._new: list[str] = []

    def new(self) -> list[str]:
        """Return the nodes that have left since the last call."""
        new, self._new = self._new, []
        return new

    async def wait(self, node_id: str) -> None:
        """Wait until `release` is called for this node, but at most AVOID_S seconds."""
        released = self._waiting[node_id] = asyncio.Event()
        self._new.append(node_id)
        try:
            async with asyncio.timeout(AVOID_S):
                await released.wait()
        except TimeoutError:
            return
        finally:
            self._waiting.pop(node_id, None)

    def release(self, node_id: str) -> bool:
        """Let the node stop its containers. Return False if it is not waiting."""
        if node_id not in self._waiting:
            return False
        self._waiting[node_id].set()
        return True
