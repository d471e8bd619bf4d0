"""Does the node's part of the leader's regular checks: probes, and a look at the kernel."""

import logging
import random
from collections.abc import Iterable, Sequence

from common.protocol.path_checks import SENDERS_MAX, PathCheck, PathReport
from worker.network.conntrack_room import ConntrackRoom
from worker.network.controller import probes
from worker.network.controller.dataplane import DataPlane
from worker.network.netns import NamespaceHelper

log = logging.getLogger(__name__)


class PathChecker:
    """Use it only on the event loop. From the first `prepare` on, the node answers probes."""

    def __init__(self, helper: NamespaceHelper, machine: DataPlane, rng: random.Random) -> None:
        self._helper = helper
        self._machine = machine
        self._rng = rng
        self._conntrack = ConntrackRoom()
        self._probes: probes.Probes | None = None
        self._has_warned = False

    async def prepare(self, check: PathCheck, began: float) -> PathReport:
        """Return the report without the results of probes. Call it under the network's lock."""
        link = self._machine.mesh_name
        try:
            if self._probes is None:
                sock = await self._helper.run(probes.open_socket)
                self._probes = probes.Probes(sock, link, self._rng)
        except OSError as error:
            if not self._has_warned:
                log.warning("this node cannot try the paths to other nodes: %s", error)
            self._has_warned = True
        report = await self._helper.run(self._look, check.number, began)
        if self._probes is not None:
            self._probes.listen()
        return report

    def _look(self, number: int, began: float) -> PathReport:
        if self._probes is not None:
            self._probes.mtu = self._machine.mtu
            probes.bind(self._probes.sock, self._machine.mesh_name)
        return PathReport(
            number=number,
            began=began,
            ended=began,
            mtu=self._machine.own_mtu,
            probes=self._probes is not None,
            refused=self._machine.refused().senders[:SENDERS_MAX],
            conntrack_full=self._conntrack.full(),
        )

    async def lost(self, check: PathCheck) -> dict[int, int]:
        """Send the probes, and return `PathReport.lost`."""
        return await self._probes.lost(check.peers) if self._probes is not None else {}

    async def count_dropped(self, indexes: Sequence[int]) -> dict[int, int]:
        """Send the samples, and return `PathReport.dropped`."""
        return await self._probes.count_dropped(indexes) if self._probes is not None else {}

    def heard(self, indexes: Iterable[int]) -> tuple[int, ...]:
        """Return `PathReport.heard`."""
        return tuple(filter(self._probes.has_heard, indexes)) if self._probes is not None else ()

    async def close(self) -> None:
        if self._probes is not None:
            self._probes.stop()
            # The kernel takes some milliseconds to close such a socket.
            await self._helper.run(self._probes.sock.close)
