"""Creates an overlay network on this node: a namespace with a bridge and a VXLAN device.

The bridge and the VXLAN device get permanent entries with the addresses and MACs of endpoints, from
the endpoint table. They do not learn addresses from packets. Otherwise, packets to a task that has
moved could go to its old node for minutes.
"""

import os
import socket
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv4Address
from pathlib import Path
from typing import NamedTuple

import msgspec

from worker.network import netns
from worker.network.drift import KernelFact
from worker.network.endpoint_table import RemoteEndpoint
from worker.network.netlink import rtnl
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import GONE, PASSING, ROUTE, NetlinkError, NetlinkSocket
from worker.network.netns import NetnsThread

BRIDGE, VXLAN = 10, rtnl.AWAY  # interface numbers in the overlay's namespace

_SELF = 0x02
_STATIC = 0x40


class OverlayRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an overlay on this node."""

    network_id: str
    vni: int
    local: str
    port: int
    mtu: int
    netns: str
    ipv6: bool = False
    # Whether packets are encrypted. If so, `local` is this node's address in the tunnel, which does
    # not depend on the machine's address.
    encrypted: bool = False


class ForwardingTable(NamedTuple):
    """The entries of a VXLAN device: MAC -> VXLAN address of its node, and IP address -> MAC."""

    vteps: dict[str, str]
    neighbours: dict[str, str]


def build_forwarding_table(remotes: Mapping[str, RemoteEndpoint]) -> ForwardingTable:
    vteps = dict(sorted(remotes.values()))  # if two nodes have a MAC, always the same one wins
    return ForwardingTable(vteps, {address: remote.mac for address, remote in remotes.items()})


def entries_for_addresses(
    entries: ForwardingTable, addresses: Collection[str], new: ForwardingTable
) -> ForwardingTable | None:
    """Return the entries for `addresses`, which `new` is to replace.

    Return None if other addresses share a MAC with the old or the new ones.
    """
    rest = entries.neighbours.copy()
    neighbours = {address: rest.pop(address) for address in addresses if address in rest}
    macs = set(neighbours.values())
    if not (macs | new.vteps.keys()).isdisjoint(rest.values()):
        return None
    return ForwardingTable(
        {mac: entries.vteps[mac] for mac in macs & entries.vteps.keys()}, neighbours
    )


def plan_fdb_changes(
    old: ForwardingTable, new: ForwardingTable
) -> tuple[list[Message], list[Message]]:
    """Return netlink messages that change the entries in the kernel from `old` to `new`.

    The first list removes wrong entries, the second list adds missing ones. If an IP address only
    gets another MAC address, its entry is not removed, but replaced by the second list.
    """
    wrong = {mac: vtep for mac, vtep in old.vteps.items() if new.vteps.get(mac) != vtep}
    remove = [
        rtnl.vxlan_fdb_entry(VXLAN, mac, vtep, bridged=False, delete=True)
        for mac, vtep in wrong.items()
    ]
    # The bridge's entries need requests of their own: if the bridge now has the MAC at another
    # port, one combined request would remove neither entry.
    remove += [rtnl.bridge_fdb_entry(VXLAN, mac, delete=True) for mac in wrong]
    remove += [
        rtnl.neighbour_message(VXLAN, address, mac, delete=True)
        for address, mac in old.neighbours.items()
        if address not in new.neighbours
    ]
    add = [
        rtnl.vxlan_fdb_entry(VXLAN, mac, vtep, bridged=True)
        for mac, vtep in new.vteps.items()
        if old.vteps.get(mac) != vtep
    ]
    add += [
        rtnl.neighbour_message(VXLAN, address, mac)
        for address, mac in new.neighbours.items()
        if old.neighbours.get(address) != mac
    ]
    return remove, add


def desired_state(remotes: Mapping[str, RemoteEndpoint], ports: Iterable[str]) -> set[KernelFact]:
    """Return the forwarding entries that an overlay should have in the kernel.

    `ports`: the MAC addresses of this node's sandboxes on the overlay.
    """
    entries = build_forwarding_table(remotes)
    return {
        *(("vtep", mac, vtep) for mac, vtep in entries.vteps.items()),
        *(("remote", mac) for mac in entries.vteps),
        *(("neighbour", address, mac) for address, mac in entries.neighbours.items()),
        *(("port", mac) for mac in ports if mac not in entries.vteps),
    }


class Overlay:
    """One overlay in the kernel of this node. Use it only on the thread of `NetnsThread`."""

    def __init__(self, record: OverlayRecord, descriptor: int, channel: NetlinkSocket) -> None:
        self.record = record
        self.descriptor = descriptor
        self._channel = channel
        self._entries = ForwardingTable({}, {})

    @classmethod
    def create(cls, helper: NetnsThread, home: NetlinkSocket, record: OverlayRecord) -> "Overlay":
        """Create the overlay.

        Raises OSError; EEXIST means that its VNI is in use on this machine.
        """
        descriptor, channel = helper.create(lambda: _prepare(record.ipv6))
        overlay = cls(record, descriptor, channel)
        try:
            channel.send(
                [rtnl.set_link_up(1), rtnl.add_bridge("br0", BRIDGE, record.mtu, snoops=False)]
            )
            overlay._add_vxlan(home)
            netns.persist(descriptor, Path(record.netns))
        except BaseException:
            overlay.close()
            raise
        return overlay

    @classmethod
    def adopt(cls, helper: NetnsThread, record: OverlayRecord) -> "Overlay | None":
        """Return the overlay of an earlier daemon, with its entries; None if it is gone.

        If the overlay is incomplete, remove it, and return None. Raises OSError after a temporary
        error, such as a lack of memory.
        """
        descriptor = netns.open_persisted(Path(record.netns))
        if descriptor is None:
            return None
        with helper.enter(descriptor):
            channel = NetlinkSocket.open(ROUTE)
        overlay = cls(record, descriptor, channel)
        try:
            links = map(rtnl.parse_link, channel.dump(rtnl.get_links()))
            if not {("br0", BRIDGE), ("vxlan0", VXLAN)} <= {(one.name, one.index) for one in links}:
                overlay.destroy()
                return None
            overlay._entries = overlay.read_forwarding_table()
        except NetlinkError as error:
            if error.errno in PASSING:  # containers may still use the overlay, so it is not removed
                overlay.close()
                raise
            overlay.destroy()
            return None
        return overlay

    def _add_vxlan(self, home: NetlinkSocket) -> None:
        record = self.record
        device = rtnl.add_vxlan(
            "vxlan0",
            record.vni,
            IPv4Address(record.local),
            record.port,
            index=VXLAN,
            mtu=record.mtu,
            master=BRIDGE,
            namespace=self.descriptor,
        )
        home.send([device])
        self._channel.send([rtnl.set_learning(VXLAN, False)])

    def recreate_vxlan(self, home: NetlinkSocket, record: OverlayRecord) -> None:
        """Create the VXLAN device again, after the node has got another address or number.

        The device's entries for remote endpoints are lost.
        """
        self._channel.send([rtnl.del_link("vxlan0")], GONE)
        self.record = record
        self._entries = ForwardingTable({}, {})
        self._add_vxlan(home)

    def set_mtu(self, mtu: int) -> None:
        """Set the MTU of the bridge and its ports. The caller changes `record`."""
        links = map(rtnl.parse_link, self._channel.dump(rtnl.get_links()))
        own = [link for link in links if link.kind in ("bridge", "vxlan", "veth")]
        self._channel.send(rtnl.set_mtus(own, mtu), GONE)

    def set_remote_endpoints(self, remotes: Mapping[str, RemoteEndpoint]) -> None:
        """Set the remote endpoints. On errors, the kernel's state is read again.

        Raises NetlinkError.
        """
        self._replace(self._entries, build_forwarding_table(remotes))

    def update_remote_endpoints(
        self, addresses: Collection[str], remotes: Mapping[str, RemoteEndpoint]
    ) -> bool:
        """Like `set_remote_endpoints`, but only for `addresses`.

        Return False if that is not possible.
        """
        new = build_forwarding_table(remotes)
        old = entries_for_addresses(self._entries, addresses, new)
        if old is not None:
            self._replace(old, new)
        return old is not None

    def _replace(self, old: ForwardingTable, new: ForwardingTable) -> None:
        remove, add = plan_fdb_changes(old, new)
        try:
            self._channel.send(remove, GONE)
            self._channel.send(add)
        except NetlinkError:
            self._entries = self.read_forwarding_table()
            raise
        for entries, was, now in zip(self._entries, old, new, strict=True):
            for key in was.keys() - now.keys():
                del entries[key]
            entries.update(now)

    def attach_port(self, port: str, mac: str) -> None:
        """Connect the outer end of a sandbox's veth pair to the overlay's bridge."""
        self._channel.send([rtnl.enslave(port, BRIDGE)])
        index = rtnl.parse_link(self._channel.query(rtnl.get_link(port))).index
        self._channel.send([rtnl.set_learning(index, False), rtnl.bridge_fdb_entry(index, mac)])

    def bridge_ports(self) -> set[str]:
        """Return the names of the veth links on the bridge."""
        links = [rtnl.parse_link(found) for found in self._channel.dump(rtnl.get_links())]
        return {link.name for link in links if link.kind == "veth"}

    def repair(self, remotes: Mapping[str, RemoteEndpoint]) -> None:
        """Like `set_remote_endpoints`, but first read the kernel's real state."""
        requests = []
        for fact in self.actual_state() - desired_state(remotes, ()):
            match fact:
                case "vtep", str(mac), str(vtep):
                    requests.append(
                        rtnl.vxlan_fdb_entry(VXLAN, mac, vtep, bridged=False, delete=True)
                    )
                case "remote", str(mac):
                    requests.append(rtnl.bridge_fdb_entry(VXLAN, mac, delete=True))
                case "neighbour", str(address), str(mac):
                    requests.append(rtnl.neighbour_message(VXLAN, address, mac, delete=True))
        self._channel.send(requests, GONE)
        self._entries = ForwardingTable({}, {})
        self.set_remote_endpoints(remotes)

    def read_forwarding_table(self) -> ForwardingTable:
        """Return the kernel's entries for remote endpoints."""
        vteps = {}
        for message in self._channel.dump(rtnl.get_neighbours(rtnl.AF_BRIDGE)):
            found = rtnl.parse_neighbour(message)
            if found.index == VXLAN and found.flags & _SELF and found.address:
                vteps[found.mac] = found.address
        return ForwardingTable(vteps, dict(self._neighbours()))

    def _neighbours(self) -> Iterator[tuple[str, str]]:
        """Yield the IP address and MAC of each permanent neighbour entry."""
        for family in (socket.AF_INET, socket.AF_INET6) if self.record.ipv6 else (socket.AF_INET,):
            for message in self._channel.dump(rtnl.get_neighbours(family)):
                found = rtnl.parse_neighbour(message)
                if found.index == VXLAN and found.is_permanent:
                    yield found.address, found.mac

    def actual_state(self) -> set[KernelFact]:
        """Return the kernel's entries of the VXLAN device, the bridge and the neighbour tables."""
        found: set[KernelFact] = set()
        for message in self._channel.dump(rtnl.get_neighbours(rtnl.AF_BRIDGE)):
            entry = rtnl.parse_neighbour(message)
            if entry.flags & _SELF:
                if entry.index == VXLAN and entry.address:
                    found.add(("vtep", entry.mac, entry.address))
            elif entry.state & _STATIC:
                found.add(("remote" if entry.index == VXLAN else "port", entry.mac))
        return found | {("neighbour", *entry) for entry in self._neighbours()}

    def destroy(self) -> None:
        """Remove the overlay. The VXLAN device goes first, so that its VNI is free at once."""
        self._channel.send([rtnl.del_link("vxlan0")], GONE)
        netns.unmount(Path(self.record.netns))
        self.close()

    def close(self) -> None:
        """Close the descriptors. The overlay continues to work."""
        self._channel.close()
        os.close(self.descriptor)


def _prepare(ipv6: bool) -> NetlinkSocket:
    """Prepare the namespace of an overlay, and return a netlink connection into it.

    The links get no addresses. With `ipv6`, IPv6 is on, because neighbour entries need it.
    """
    for name in ("iptables", "ip6tables", "arptables"):
        netns.try_write_sysctl(f"net.bridge.bridge-nf-call-{name}", "0")
    for scope in ("all", "default"):
        netns.try_write_sysctl(f"net.ipv6.conf.{scope}.disable_ipv6", str(int(not ipv6)))
    if ipv6:
        netns.try_write_sysctl("net.ipv6.conf.default.addr_gen_mode", "1")
        netns.try_write_sysctl("net.ipv6.conf.default.accept_ra", "0")
    return NetlinkSocket.open(ROUTE)
