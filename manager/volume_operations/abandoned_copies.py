"""Has nodes delete the copies of moves that were given up while they were not connected.

Such a copy is as large as its volume, and no list shows it. Only the leader knows whether its move
has ended, so nodes name their copies at the start of each session.
"""

import contextlib

from common.errors import ShoalError
from common.model.service import Service
from common.protocol.local_volumes import DISCARD, VolumeRequest
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.store.store import Store


class AbandonedCopies:
    """Checks the copies that agents report, while this manager leads."""

    def __init__(self, store: Store, requests: VolumeRequests) -> None:
        self._store = store
        self._requests = requests

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            node_id, copies = await self._requests.wait_reported_copies()
            services = self._store.view().all(Service)
            moves = tuple(each.volume_move.id for each in services if each.volume_move is not None)
            # A move is stored before its first copy is made, and the ids of its copies begin with
            # its own.
            for id in (id for id in copies if not id.startswith(moves)):
                request = VolumeRequest(request_id="", action=DISCARD, move_id=id)
                with contextlib.suppress(ShoalError):  # the node names it again in its next session
                    await self._requests.request(node_id, request)
