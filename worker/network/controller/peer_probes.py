"""Sends probes to other nodes through the VXLAN for published ports, and answers theirs.

Between the machines, a probe is a packet like all other overlay traffic, so it needs no port of its
own, and only nodes can send one. Inside, it is an Ethernet frame without IP. A ping would be lost
in firewalls that real traffic never meets, or in a full conntrack table.
"""

import asyncio
import contextlib
import math
import random
import socket
import struct
from collections import Counter
from collections.abc import Iterable, Sequence

from common.protocol.overlay_probes import SAMPLES
from common.waiting import at_most
from worker.network.controller.attached_networks import VXLAN_OVERHEAD
from worker.network.ingress.nat_table import mesh_mac_bytes

_ETHERTYPE = 0x88B5  # IEEE 802 leaves this number to local use
_HEAD = struct.Struct("!BQH")  # kind, number of the attempt, size of the packet between the nodes
_PROBE, _ANSWER = 1, 2
_WAIT_S = 0.5  # for the answers of one attempt
# The share of that time for each attempt. The first ones are short, because a join waits for them,
# and they are lost until both nodes know each other's address.
_ATTEMPTS = (0.05, 0.05, 0.1, 0.2, 0.6, 1, 1)
_HEARD_S = 10.0  # a node counts as heard for this many seconds after its probe
# Sizes that are tried after a full-size probe was lost: the MTUs of usual links and tunnels.
_SIZES = (9000, 8000, 1500, 1492, 1480, 1460, 1450, 1420, 1400, 1390, 1350, 1280, 1200, 1000, 576)
_SAMPLED_MAX = 5  # nodes at a time; more answers might overflow the socket's buffer
_SAMPLE_BYTES = 128
_AT_ONCE = 32  # maximum number of frames that are read before the event loop does other work


def open_socket() -> socket.socket:
    """Return a socket in the calling thread's namespace. It gets no frames before `bind`."""
    return socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, 0)


def bind(sock: socket.socket, link: str) -> None:
    """Bind `sock` to the VXLAN device. Repeat it, because the device may be created again."""
    sock.bind((link, _ETHERTYPE))


class PeerProber:
    """Uses a socket of `open_socket` on the event loop. `mtu`: the full size of a packet."""

    def __init__(self, sock: socket.socket, link: str, rng: random.Random) -> None:
        self.sock = sock
        self.mtu = 0
        self._link = link
        self._rng = rng
        # number of a running attempt -> the largest size that got an answer, and its event
        self._waiting: dict[int, tuple[int, asyncio.Event]] = {}
        self._heard: dict[bytes, float] = {}  # MAC of a node that was probed -> its last own probe

    def listen(self) -> None:
        """Read frames. Call it after each `bind`.

        The socket gets an error when its device goes down, and then uvloop stops watching it.
        """
        self.stop()
        self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # clears the error
        asyncio.get_running_loop().add_reader(self.sock, self._read)

    def stop(self) -> None:
        """Stop reading. The caller closes the socket."""
        asyncio.get_running_loop().remove_reader(self.sock)

    async def find_unreachable(self, indexes: Iterable[int]) -> dict[int, int]:
        """Return the nodes that answer no full-size probe: index -> largest size that passes."""
        full = self.mtu
        async with asyncio.TaskGroup() as group:
            tasks = {index: group.create_task(self._largest(index, full)) for index in indexes}
        return {index: task.result() for index, task in tasks.items() if task.result() < full}

    async def measure_packet_loss(self, indexes: Sequence[int]) -> dict[int, int]:
        """Measure the packet loss to the first of these nodes. Return `PathReport.dropped`."""
        sent = {self._rng.getrandbits(64): at for at in [*indexes[:_SAMPLED_MAX]] * SAMPLES}
        try:
            for number, index in sent.items():
                self._waiting[number] = 0, asyncio.Event()
                self._send(mesh_mac_bytes(index), _PROBE, number, _SAMPLE_BYTES)
            async with at_most(_WAIT_S):
                for number in sent:
                    await self._waiting[number][1].wait()
            return dict(Counter(at for number, at in sent.items() if not self._waiting[number][0]))
        finally:
            for number in sent:
                self._waiting.pop(number, None)

    def has_recent_probe_from(self, index: int) -> bool:
        """Whether a probe of this node has arrived lately. If so, its packets get here."""
        last = self._heard.get(mesh_mac_bytes(index), -math.inf)
        return asyncio.get_running_loop().time() - last < _HEARD_S

    async def _largest(self, index: int, full: int) -> int:
        self._heard.setdefault(mesh_mac_bytes(index), -math.inf)
        number, answered = self._rng.getrandbits(64), asyncio.Event()
        self._waiting[number] = 0, answered
        smaller = [size for size in _SIZES if size < full]
        try:
            for share in _ATTEMPTS:
                for size in [full] if share < 1 else [full, *smaller]:
                    self._send(mesh_mac_bytes(index), _PROBE, number, size)
                async with at_most(_WAIT_S * share):
                    while self._waiting[number][0] < full:
                        await answered.wait()
                        answered.clear()
                    break
            return self._waiting[number][0]
        finally:
            del self._waiting[number]

    def _send(self, mac: bytes, kind: int, number: int, size: int) -> None:
        frame = _HEAD.pack(kind, number, size).ljust(min(size, self.mtu) - VXLAN_OVERHEAD, b"\0")
        with contextlib.suppress(OSError):  # the frame counts as lost
            self.sock.sendto(frame, (self._link, _ETHERTYPE, 0, 0, mac))

    def _read(self) -> None:
        for _ in range(_AT_ONCE):
            try:
                head, sender = self.sock.recvfrom(_HEAD.size)
            except OSError:  # nothing is left, or the device is down
                return
            if len(head) < _HEAD.size:
                continue
            kind, number, size = _HEAD.unpack(head)
            if kind == _PROBE:
                self._send(sender[4], _ANSWER, number, size)
                if sender[4] in self._heard:
                    self._heard[sender[4]] = asyncio.get_running_loop().time()
            elif kind == _ANSWER and number in self._waiting:
                largest, answered = self._waiting[number]
                self._waiting[number] = max(largest, size), answered
                answered.set()
