"""Reads Shoal's netlink messages with pyroute2, another implementation of the format."""

import struct
from ipaddress import IPv4Address, IPv6Address, IPv6Interface, IPv6Network
from typing import Any

from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD, ifaddrmsg
from pyroute2.netlink.rtnl.ifinfmsg import ifinfmsg
from pyroute2.netlink.rtnl.ndmsg import ndmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from worker.network.netlink import rtnl
from worker.network.netlink.codec import Message


def read(kind: Any, message: Message) -> Any:
    """Return a message as pyroute2 decodes it."""
    head = struct.pack("=IHHII", 16 + len(message.body), message.kind, message.flags, 1, 0)
    decoded = kind(head + message.body)
    decoded.decode()
    return decoded


def test_pyroute2_reads_the_request_to_create_a_vxlan_link() -> None:
    device = rtnl.add_vxlan("vx1", 4097, IPv4Address("192.0.2.1"), 4789, mtu=1450)
    link = read(ifinfmsg, device)
    assert link.get_attr("IFLA_IFNAME") == "vx1"
    assert link.get_attr("IFLA_MTU") == 1450
    info = link.get_attr("IFLA_LINKINFO")
    assert info.get_attr("IFLA_INFO_KIND") == "vxlan"
    data = info.get_attr("IFLA_INFO_DATA")
    assert data.get_attr("IFLA_VXLAN_ID") == 4097
    assert data.get_attr("IFLA_VXLAN_LOCAL") == "192.0.2.1"
    assert data.get_attr("IFLA_VXLAN_PORT") == 4789
    assert data.get_attr("IFLA_VXLAN_LEARNING") == 0


def test_pyroute2_reads_the_request_to_create_a_vlan_link() -> None:
    """Few kernels of test machines can create a VLAN, so pyroute2 checks the request."""
    link = read(ifinfmsg, rtnl.add_vlan("eth0.5", 7, 5))
    assert (link.get_attr("IFLA_IFNAME"), link.get_attr("IFLA_LINK")) == ("eth0.5", 7)
    info = link.get_attr("IFLA_LINKINFO")
    assert info.get_attr("IFLA_INFO_KIND") == "vlan"
    assert info.get_attr("IFLA_INFO_DATA").get_attr("IFLA_VLAN_ID") == 5


def test_pyroute2_reads_requests_for_neighbours_and_forwarding_entries() -> None:
    mac = "02:42:0a:00:01:05"
    neighbour = read(ndmsg, rtnl.neighbour_message(7, "10.0.1.5", mac))
    assert neighbour["ifindex"] == 7
    assert neighbour.get_attr("NDA_DST") == "10.0.1.5"
    assert neighbour.get_attr("NDA_LLADDR") == mac
    entry = read(ndmsg, rtnl.vxlan_fdb_entry(7, mac, "192.0.2.2", bridged=False))
    assert entry.get_attr("NDA_DST") == "192.0.2.2"
    assert entry.get_attr("NDA_LLADDR") == mac


def test_pyroute2_reads_requests_for_ipv6_addresses_and_routes() -> None:
    """Duplicate address detection is off, so addresses can be used at once."""
    made = rtnl.add_address(7, IPv6Interface("fd00:1::5/64"))
    address = read(ifaddrmsg, made)
    assert (address["family"], address["prefixlen"]) == (10, 64)
    assert address["flags"] & IFA_F_NODAD
    assert address.get_attr("IFA_LOCAL") == "fd00:1::5"
    assert rtnl.parse_address(made).interface == IPv6Interface("fd00:1::5/64")
    neighbour = read(ndmsg, rtnl.neighbour_message(7, "fd00:1::6", "02:42:0a:00:01:06"))
    assert neighbour["family"] == 10
    assert neighbour.get_attr("NDA_DST") == "fd00:1::6"
    way = read(rtmsg, rtnl.route_message(IPv6Network("::/0"), 7, IPv6Address("fd00:1::1")))
    assert (way["family"], way["dst_len"]) == (10, 0)
    assert way.get_attr("RTA_GATEWAY") == "fd00:1::1"
