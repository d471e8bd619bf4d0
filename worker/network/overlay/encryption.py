"""Encrypts overlay packets between nodes with WireGuard, in a network namespace of its own.

The VXLAN devices of encrypted networks have their sockets in this namespace, and the WireGuard
device is the only way out of it. So packets of these networks never leave the machine unencrypted,
whatever happens to the machine's routes and firewall rules. Unencrypted packets from other machines
cannot reach these networks.

Only WireGuard's own UDP socket is in the machine's namespace. Its port is the port of the overlays
plus 1.

The private key is created here and stored only in the kernel, so the node has a new key after each
reboot. The other nodes get the public key in the endpoint table. WireGuard changes the session keys
every two minutes.
"""

import base64
import logging
import os
import secrets
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from typing import NamedTuple

from common.errors import Unavailable
from common.protocol.endpoint_table import Peer
from worker.network import netns
from worker.network.drift import Drift, KernelFact, diff_state
from worker.network.echo_socket import EchoSocket
from worker.network.ipam import TUNNELS, wireguard_address
from worker.network.netlink import rtnl, wireguard
from worker.network.netlink.connection import (
    GENERIC,
    GONE,
    PASSING,
    ROUTE,
    NetlinkError,
    NetlinkSocket,
)
from worker.network.netns import NetnsThread

OVERHEAD = 60  # bytes that encryption adds to a packet: IPv4 20, UDP 8, WireGuard 32

# VXLAN devices are created from this device's namespace, so its interface number must differ from
# theirs (see `rtnl.AWAY`).
_DEVICE, _INDEX = "wg0", rtnl.AWAY + 1
_KEY_SIZE = 32
log = logging.getLogger(__name__)


class TunnelPeer(NamedTuple):
    """The public key of another node, and its address on the network between the machines."""

    key: bytes
    address: str


def tunnel_peers(peers: Iterable[Peer], reached: Mapping[int, str]) -> dict[int, TunnelPeer]:
    """Return the public key and address of each node in `reached` that has a key, by node index.

    `reached`: index -> address of the cluster's other nodes.
    """
    # A machine that has lost its node id, and joined again, is in the table twice, with the same
    # key. WireGuard allows only one of the two indexes, so use the newer one, which is higher.
    found = {
        key: peer
        for peer in sorted(peers, key=lambda peer: peer.index)
        if reached.get(peer.index) == peer.address and (key := _key(peer.tunnel_key))
    }
    return {peer.index: TunnelPeer(key, peer.address) for key, peer in found.items()}


def _key(text: str) -> bytes:
    """Return the public key in `text`, which another node has reported; b"" if it is not valid."""
    try:
        key = base64.b64decode(text, validate=True)
    except ValueError:
        return b""
    return key if len(key) == _KEY_SIZE else b""


def desired_peer_state(ends: Mapping[int, TunnelPeer]) -> set[KernelFact]:
    """Return the WireGuard peers that the tunnel should have, to compare them with the kernel's."""
    return {("peer", end.key, str(wireguard_address(index))) for index, end in ends.items()}


class WireGuardTunnel:
    """The tunnel to the other nodes. It does not exist if the kernel lacks WireGuard.

    Use it only on the thread of `NetnsThread`.
    """

    def __init__(self, helper: NetnsThread, home: NetlinkSocket, path: Path) -> None:
        """Prepare the tunnel; `open` creates it. `path`: where its namespace is mounted."""
        self._helper = helper
        self._home = home
        self._path = path
        self._device: WireGuardDevice | None = None
        self._why = "this node is in no cluster"
        # whether the namespace may still exist, although it could not be opened
        self._may_exist = False

    @property
    def public_key(self) -> str:
        """Return this node's public key; "" if there is none."""
        return self._device.key if self._device is not None else ""

    @property
    def netns_paths(self) -> list[str]:
        """Return the path where the namespace is mounted, if it exists or may exist."""
        return [str(self._path)] if self._device is not None or self._may_exist else []

    @property
    def netlink_socket(self) -> NetlinkSocket:
        """Return the netlink connection that creates VXLAN devices of encrypted networks.

        Raises Unavailable if this node cannot encrypt.
        """
        if self._device is None:
            raise Unavailable(f"encrypted networks are not possible on this node: {self._why}")
        return self._device.channel

    def open(self) -> None:
        """Create the WireGuard device if the kernel supports it. Safe to repeat.

        After a temporary error, `configure` tries again.
        """
        with suppress(OSError):
            self._open()

    def _open(self) -> None:
        """Do the work of `open`. Raises OSError after a temporary error."""
        if self._device is None:
            try:
                self._device = WireGuardDevice.open(self._helper, self._home, self._path)
                self._may_exist = False
            except OSError as error:
                self._may_exist = error.errno in PASSING
                self._why = f"the kernel cannot create a WireGuard device ({error.strerror})"
                log.info("encrypted networks are not possible on this node: %s", self._why)
                if self._may_exist:
                    raise

    def configure(self, index: int, port: int, mtu: int) -> None:
        """Set this node's number, and the UDP port and MTU of the tunnel. Safe to repeat.

        `mtu` is that of the network between the machines. Raises OSError after a temporary error,
        such as a lack of memory. After other errors, the tunnel is removed, and a warning is
        logged.
        """
        self._open()
        if self._device is None:
            return
        try:
            self._device.configure(index, port, mtu)
        except OSError as error:
            if error.errno in PASSING:
                raise
            self.destroy()
            self._why = f"cannot open UDP port {port} ({error.strerror})"
            log.warning("encrypted networks are not possible on this node: %s", self._why)

    def set_peers(self, ends: Mapping[int, TunnelPeer]) -> None:
        """Set which nodes may exchange packets with this node. `ends` has these nodes by index."""
        if self._device is not None:
            self._device.set_peers(ends)

    def open_echo_socket(self) -> EchoSocket | None:
        """Return a socket whose pings go through the tunnel, if there is one. Raises OSError."""
        if self._device is None:
            return None
        with self._helper.enter(self._device.netns_fd):
            return EchoSocket()

    def reread_peers(self) -> None:
        """Read the kernel's state again, so that `set_peers` then corrects all differences."""
        if self._device is not None:
            self._device.reread_peers()

    def find_drift(self, ends: Mapping[int, TunnelPeer], needed: bool) -> list[Drift]:
        """Return the nodes that wrongly have access to the tunnel.

        With `needed`, also return the nodes that wrongly lack access.
        """
        if self._device is None:
            return []
        found, right = self._device.actual_state(), desired_peer_state(ends)
        return diff_state("tunnel", "", right if needed else right & found, found)

    def destroy(self) -> None:
        """Remove the tunnel, and with it the VXLAN devices that use it."""
        if self._device is not None:
            self._device.destroy()
            self._device = None

    def close(self) -> None:
        """Close the descriptors. The tunnel continues to work."""
        if self._device is not None:
            self._device.close()


class WireGuardDevice:
    """The WireGuard device in the kernel."""

    def __init__(
        self, *, path: Path, descriptor: int, channel: NetlinkSocket, devices: NetlinkSocket
    ) -> None:
        self.channel = channel
        self._path = path
        self._descriptor = descriptor
        self._devices = devices
        self._family = wireguard.parse_genl_family(devices.query(wireguard.get_genl_family()))
        self._port = 0
        own, peers = self._read()
        self.key = base64.b64encode(own).decode()
        self._known: dict[
            int, TunnelPeer
        ] = {}  # the other nodes by index, as last sent to the kernel
        self._keys = set(peers)  # public keys of all nodes that the kernel may know

    @property
    def netns_fd(self) -> int:
        return self._descriptor

    @classmethod
    def open(cls, helper: NetnsThread, home: NetlinkSocket, path: Path) -> "WireGuardDevice":
        """Return the WireGuard device of an earlier daemon at `path`, or create one.

        Raises OSError; EOPNOTSUPP means that the kernel has no WireGuard.
        """
        return cls._adopt(helper, path) or cls._create(helper, home, path)

    @classmethod
    def _adopt(cls, helper: NetnsThread, path: Path) -> "WireGuardDevice | None":
        descriptor = netns.open_persisted(path)
        if descriptor is None:
            return None
        with helper.enter(descriptor):
            channels = _channels()
        try:
            return cls(path=path, descriptor=descriptor, channel=channels[0], devices=channels[1])
        except NetlinkError as error:
            _close(descriptor, channels)
            if error.errno in PASSING:
                raise
            netns.unmount(path)  # the device is gone, perhaps because a daemon was killed
            return None

    @classmethod
    def _create(cls, helper: NetnsThread, home: NetlinkSocket, path: Path) -> "WireGuardDevice":
        descriptor, channels = helper.create(_prepare)
        try:
            home.send([rtnl.add_wireguard(_DEVICE, _INDEX, descriptor)])
            family = wireguard.parse_genl_family(channels[1].query(wireguard.get_genl_family()))
            key = secrets.token_bytes(_KEY_SIZE)
            channels[1].send([wireguard.set_device(family, _DEVICE, private_key=key)])
            device = cls(path=path, descriptor=descriptor, channel=channels[0], devices=channels[1])
            netns.persist(descriptor, path)
        except BaseException:
            _close(descriptor, channels)
            raise
        return device

    def configure(self, index: int, port: int, mtu: int) -> None:
        """Set this node's number, and the UDP port and MTU of the WireGuard device. Safe to repeat.

        `mtu` is that of the network between the machines. Raises NetlinkError; EADDRINUSE means
        that another program uses the port.
        """
        if port != self._port:
            self._port, self._known = port, {}  # the other nodes use this port, too
        self._devices.send([wireguard.set_device(self._family, _DEVICE, port=port)])
        address = IPv4Interface((wireguard_address(index), TUNNELS.prefixlen))
        found = map(rtnl.parse_address, self.channel.dump(rtnl.get_addresses(socket.AF_INET)))
        before = [item.interface for item in found if item.index == _INDEX]
        self.channel.send(
            [
                rtnl.set_mtu(_INDEX, mtu - OVERHEAD),
                *(rtnl.del_address(_INDEX, one) for one in before if one != address),
                rtnl.add_address(_INDEX, address),
                rtnl.set_link_up(_INDEX),
            ]
        )

    def set_peers(self, ends: Mapping[int, TunnelPeer]) -> None:
        """Set which nodes may exchange packets with this node. `ends` has these nodes by index."""
        keys = {end.key for end in ends.values()}
        requests = [
            wireguard.remove_peer(self._family, _DEVICE, key) for key in sorted(self._keys - keys)
        ]
        for index, end in ends.items():
            if self._known.get(index) != end:
                place = IPv4Address(end.address)
                peer = wireguard.Peer(end.key, place, self._port, wireguard_address(index))
                requests.append(wireguard.add_peer(self._family, _DEVICE, peer))
        # If the kernel refuses a request, it is not known which nodes it has. Then the next call
        # sends all nodes again.
        self._known, self._keys = {}, self._keys | keys
        self._devices.send(requests)
        self._known, self._keys = dict(ends), keys

    def reread_peers(self) -> None:
        """Read the nodes that the kernel knows. The next `set_peers` then sends all nodes again."""
        self._known, self._keys = {}, set(self._read()[1])

    def _read(self) -> tuple[bytes, dict[bytes, set[IPv4Address]]]:
        dump = self._devices.dump(wireguard.get_device(self._family, _DEVICE))
        return wireguard.parse_device(dump)

    def actual_state(self) -> set[KernelFact]:
        """Return the nodes that the kernel knows, in the form of `desired_peer_state`.

        The nodes' addresses outside the tunnel are left out, because WireGuard itself updates them.
        """
        peers = self._read()[1].items()
        return {("peer", key, str(inner)) for key, allowed in peers for inner in allowed}

    def destroy(self) -> None:
        """Remove the WireGuard device, and with it the VXLAN devices that use it."""
        self.channel.send([rtnl.del_link(_DEVICE)], GONE)
        netns.unmount(self._path)
        self.close()

    def close(self) -> None:
        """Close the descriptors. The WireGuard device continues to work."""
        _close(self._descriptor, (self.channel, self._devices))


def _channels() -> tuple[NetlinkSocket, NetlinkSocket]:
    return NetlinkSocket.open(ROUTE), NetlinkSocket.open(GENERIC)


def _prepare() -> tuple[NetlinkSocket, NetlinkSocket]:
    for scope in ("all", "default"):
        netns.try_write_sysctl(f"net.ipv6.conf.{scope}.disable_ipv6", "1")
    return _channels()


def _close(descriptor: int, channels: Iterable[NetlinkSocket]) -> None:
    for channel in channels:
        channel.close()
    os.close(descriptor)
