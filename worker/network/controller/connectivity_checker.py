"""Does the node's part of the leader's regular checks: probes, and a look at the kernel."""

import logging
import random
from collections.abc import Iterable, Sequence

from common.protocol.overlay_probes import SENDERS_MAX, PathCheck, PathReport
from worker.network.conntrack_capacity import ConntrackCapacity
from worker.network.controller import peer_probes
from worker.network.controller.dataplane import DataPlane
from worker.network.netns import NetnsThread

log = logging.getLogger(__name__)


class ConnectivityChecker:
    """Use it only on the event loop.

    From the first `prepare_report` on, the node answers probes.
    """

    def __init__(self, helper: NetnsThread, machine: DataPlane, rng: random.Random) -> None:
        self._helper = helper
        self._machine = machine
        self._rng = rng
        self._conntrack = ConntrackCapacity()
        self._probes: peer_probes.PeerProber | None = None
        self._has_warned = False

    async def prepare_report(self, check: PathCheck, began: float) -> PathReport:
        """Return the report without the results of probes. Call it under the network's lock."""
        link = self._machine.mesh_link_name
        try:
            if self._probes is None:
                sock = await self._helper.run(peer_probes.open_socket)
                self._probes = peer_probes.PeerProber(sock, link, self._rng)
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
            peer_probes.bind(self._probes.sock, self._machine.mesh_link_name)
        return PathReport(
            number=number,
            began=began,
            ended=began,
            mtu=self._machine.own_mtu,
            probes=self._probes is not None,
            refused=self._machine.dropped_packets().senders[:SENDERS_MAX],
            conntrack_full=self._conntrack.size_if_full(),
        )

    async def find_unreachable(self, check: PathCheck) -> dict[int, int]:
        """Send the probes, and return `PathReport.lost`."""
        return await self._probes.find_unreachable(check.peers) if self._probes is not None else {}

    async def measure_packet_loss(self, indexes: Sequence[int]) -> dict[int, int]:
        """Send the samples, and return `PathReport.dropped`."""
        return await self._probes.measure_packet_loss(indexes) if self._probes is not None else {}

    def recently_seen_peers(self, indexes: Iterable[int]) -> tuple[int, ...]:
        """Return `PathReport.heard`."""
        return (
            tuple(filter(self._probes.has_recent_probe_from, indexes))
            if self._probes is not None
            else ()
        )

    async def close(self) -> None:
        if self._probes is not None:
            self._probes.stop()
            # The kernel takes some milliseconds to close such a socket.
            await self._helper.run(self._probes.sock.close)
