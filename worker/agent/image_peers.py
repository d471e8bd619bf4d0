"""Asks the managers which nodes may have the image of a task."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from common.errors import ShoalError
from common.protocol.layer_peers import ImagePeer, ImagePeers, ImagePeersRequest
from worker.agent.polling import BRIEF_S


class ImagePeerLookup:
    """Asks the managers which nodes have an image, and receives the answers.

    `send` sends a message to the manager of the current session. Without a session, `send` is None.
    """

    def __init__(self) -> None:
        self.send: Callable[[ImagePeersRequest], Awaitable[None]] | None = None
        self._waiting: dict[str, asyncio.Future[tuple[ImagePeer, ...]]] = {}

    async def peers_for_task(self, task_id: str) -> tuple[ImagePeer, ...]:
        """Return the nodes that may have the task's image; none if no answer comes in time."""
        if self.send is None:
            return ()
        answer: asyncio.Future[tuple[ImagePeer, ...]] = asyncio.get_running_loop().create_future()
        self._waiting[task_id] = answer
        try:
            with contextlib.suppress(TimeoutError, ShoalError, OSError):
                async with asyncio.timeout(BRIEF_S):
                    await self.send(ImagePeersRequest(task_id=task_id))
                    return await answer
            return ()
        finally:
            self._waiting.pop(task_id, None)

    def on_reply(self, said: ImagePeers) -> None:
        answer = self._waiting.get(said.task_id)
        if answer is not None and not answer.done():
            answer.set_result(said.nodes)
