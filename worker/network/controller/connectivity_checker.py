"""Does the node's part of the leader's regular checks: probes, and a look at the kernel."""

import contextlib
import logging
import random
from collections.abc import Iterable, Sequence

from common.protocol.overlay_probes import SENDERS_MAX, PathCheck, PathReport
from worker.network.conntrack_capacity import ConntrackCapacity
from worker.network.controller import peer_probes
from worker.network.controller.dataplane import DataPlane
from worker.network.echo_socket import EchoSocket
from worker.network.ipam import wireguard_address
from worker.network.netns import NetnsThread

# Seconds to wait after each ping in the tunnel; as long in all as for the probes of the overlay.
_PING_WAITS_S = (0.02, 0.08, 0.4, 0.5, 0.5)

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
        self._tunnel_partners: set[int] = set()  # at the last `prepare_report`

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
        self._tunnel_partners = self._machine.tunnel_partners()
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

    async def find_closed_tunnels(self, check: PathCheck) -> set[int]:
        """Return the peers that share an encrypted network, but answer no ping in the tunnel.

        The tunnel's namespace has no firewall, so these pings meet only what real traffic meets.
        """
        partners = self._tunnel_partners.intersection(check.peers)
        silent = {str(wireguard_address(index)): index for index in partners}
        pings = await self._open_echo_socket() if silent else None
        if pings is None:
            return set()
        with contextlib.closing(pings):
            for wait_s in _PING_WAITS_S:
                answered = await pings.ping(silent, wait_s)
                silent = {at: index for at, index in silent.items() if at not in answered}
                if not silent:
                    break
        return set(silent.values())

    async def _open_echo_socket(self) -> EchoSocket | None:
        try:
            return await self._helper.run(self._machine.tunnel.open_echo_socket)
        except OSError as error:
            log.info("cannot try the tunnel to other nodes: %s", error)
            return None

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
