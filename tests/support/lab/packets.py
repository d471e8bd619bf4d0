"""Sends packets from many network namespaces at once, and records which of them arrive."""

import contextlib
import json
import resource
import selectors
import socket
import struct
import subprocess
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from lab.api import wait_until
from lab.namespaces import LabError
from worker.network.netns_syscalls import setns_net

PORT = 7000
_MARK = b"probe"
_IPV4 = b"\x08\x00"


class Address(NamedTuple):
    ip: str
    link: str
    mac: str


@dataclass(eq=False)
class Place:
    """A network namespace, with its addresses except loopback and link-local ones."""

    name: str
    netns: str
    addresses: list[Address] = field(init=False)

    def __post_init__(self):
        command = ["nsenter", f"--net={self.netns}", "ip", "-j", "address"]
        self.addresses = [
            Address(one["local"], link["ifname"], link["address"])
            for link in json.loads(subprocess.check_output(command))
            for one in link["addr_info"]
            if one["scope"] == "global"
        ]

    def socket(self, family, kind):
        with open("/proc/thread-self/ns/net") as home, open(self.netns) as there:
            setns_net(there.fileno())
            try:
                return socket.socket(family, kind | socket.SOCK_NONBLOCK)
            finally:
                setns_net(home.fileno())


def frame(macs: tuple[str, str], ips: tuple[str, str], data: bytes, port: int = PORT) -> bytes:
    """Return an Ethernet frame with a UDP packet. `macs` and `ips` are (source, destination)."""
    udp = struct.pack("!HHHH", PORT + 1, port, 8 + len(data), 0) + data
    head = struct.pack("!BBHIBBH", 0x45, 0, 20 + len(udp), 0, 64, socket.IPPROTO_UDP, 0)
    head += b"".join(map(socket.inet_aton, ips))
    checksum = -sum(struct.unpack("!10H", head)) % 0xFFFF
    ether = bytes.fromhex((macs[1] + macs[0]).replace(":", "")) + _IPV4
    return ether + head[:10] + struct.pack("!H", checksum) + head[12:] + udp


def vxlan(vni: int, inner: bytes) -> bytes:
    return struct.pack("!II", 1 << 27, vni << 8) + inner


def _family(ip):
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


class Probes(contextlib.ExitStack):
    """Listens at `PORT` of all addresses of `places`, and echoes UDP packets.

    Each probe has a label. `arrived` has the labels of those that reached a listener, and
    `answered` of those whose sender got an answer.
    """

    def __init__(self, places):
        super().__init__()
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)  # each probe has a socket
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        self.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        self.arrived, self.answered = set(), set()
        self._labels = []
        self._senders = {}
        self._selector = self.enter_context(selectors.DefaultSelector())
        for place in places:
            for ip in {address.ip for address in place.addresses}:
                self._listen(place, ip)

    def _listen(self, place, ip):
        for kind, handle in ((socket.SOCK_DGRAM, self._echo), (socket.SOCK_STREAM, self._accept)):
            sock = self.enter_context(place.socket(_family(ip), kind))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((ip, PORT))
            if kind == socket.SOCK_STREAM:
                sock.listen(128)
            self._selector.register(sock, selectors.EVENT_READ, handle)

    def token(self, label) -> bytes:
        """Return the data of a packet whose arrival is recorded as `label`."""
        self._labels.append(label)
        return _MARK + b"%d" % (len(self._labels) - 1)

    def connect(self, place, ip, port, label):
        sock = self.enter_context(place.socket(_family(ip), socket.SOCK_STREAM))
        sock.connect_ex((ip, port))
        self._selector.register(sock, selectors.EVENT_WRITE, partial(self._connected, label))

    def send(self, place, ip, port, data, source_port=0):
        """Send a UDP packet, if the namespace has a route for it."""
        key = (place, _family(ip), source_port)
        if key not in self._senders:
            sock = self._senders[key] = self.enter_context(place.socket(key[1], socket.SOCK_DGRAM))
            sock.bind(("", source_port))
            self._selector.register(sock, selectors.EVENT_READ, self._hear)
        with contextlib.suppress(OSError):
            self._senders[key].sendto(data, (ip, port))
        self._work(0)

    def send_frame(self, place, link, data):
        if place not in self._senders:
            self._senders[place] = self.enter_context(
                place.socket(socket.AF_PACKET, socket.SOCK_RAW)
            )
        with contextlib.suppress(OSError):  # a rule of the link has dropped it
            self._senders[place].sendto(data, (link, 0x0800))
        self._work(0)

    def wait(self, answered, arrived=frozenset()):
        """Wait for these probes. Raises AssertionError with those that are missing."""

        def missing():
            self._work(0.05)
            return (answered - self.answered) | (arrived - self.arrived)

        with contextlib.suppress(LabError):
            wait_until(lambda: not missing(), "all probes are through", 20, 0)
        assert not (lost := missing()), "\n".join(map(str, sorted(lost)))

    def _work(self, timeout_s):
        while ready := self._selector.select(timeout_s):
            timeout_s = 0
            for key, _ in ready:
                key.data(key.fileobj)

    def _label(self, data):
        return self._labels[int(data.rpartition(_MARK)[2])]

    def _echo(self, sock):
        data, sender = sock.recvfrom(2048)
        if data.startswith(_MARK):  # otherwise, it is still wrapped in another packet
            self.arrived.add(self._label(data))
        with contextlib.suppress(OSError):
            sock.sendto(data, sender)

    def _hear(self, sock):
        self.answered.add(self._label(sock.recv(2048)))

    def _accept(self, sock):
        sock.accept()[0].close()

    def _connected(self, label, sock):
        self._selector.unregister(sock)
        with contextlib.suppress(OSError):
            sock.getpeername()  # fails unless the connection was accepted
            self.arrived.add(label)
            self.answered.add(label)
