"""Creates the network interfaces of the node's own network: macvlan links with a common parent.

    sandbox: eth0 ─┐
    sandbox: eth0 ─┤
    node:  shoal0 ─┴─ shoal0-trunk ── shoal0-port ─ shoal0-lan

`shoal0-trunk` is the parent, and `shoal0-lan` is the node's bridge. Some sandboxes need a veth pair
instead (see `MacvlanParent.create_link`); they are connected to this bridge.

Packets between macvlan links cross no bridge and no veth pair. Each macvlan link also takes 60 KB
less of the kernel's memory than a veth pair with a bridge port.
"""

import errno

from worker.network import netns
from worker.network.netlink import rtnl
from worker.network.netlink.connection import NetlinkError, NetlinkSocket
from worker.network.sandbox.sandbox import Endpoint

# The kernel's errors if another link has the same MAC address or interface number. Linux 6.1 also
# refuses interface numbers of links in the machine's own namespace.
_IN_USE = {errno.EADDRINUSE, errno.EBUSY, errno.EEXIST}


class MacvlanParent:
    """The parent of the macvlan links of the node's own network, connected to the node's bridge.

    `machine`: descriptor of the machine's network namespace. `name`: name of the node's interface
    to its sandboxes, such as shoal0.

    The parent and the bridge have the same MAC. This is safe, because no packet is ever addressed
    to the parent.
    """

    def __init__(self, home: NetlinkSocket, machine: int, name: str) -> None:
        self._home = home
        self._machine = machine
        self._name = name
        self._index = 0
        self._mtu = 0  # MTU of the parent link; 0: not known yet
        self._has_macvlan = True  # whether the kernel supports macvlan; assumed until it refuses

    def create(self, bridge: str) -> bool:
        """Create the parent link, and the node's interface to its sandboxes.

        If the kernel does not support macvlan, remove the parent link again, and return False.

        The node's interface takes the MAC of the bridge, because sandboxes of an earlier daemon
        know this MAC as that of their gateway. The bridge gets another MAC.
        """
        trunk, port = f"{self._name}-trunk", f"{self._name}-port"
        lan = rtnl.parse_link(self._home.query(rtnl.get_link(bridge)))
        own, other = f"02{lan.mac[2:]}", f"06{lan.mac[2:]}"
        pair = rtnl.add_veth(trunk, 0, port, mac=other, mtu=lan.mtu, namespace=self._machine)
        self._home.send([pair], {errno.EEXIST})
        netns.try_write_sysctl(f"net.ipv6.conf.{trunk}.disable_ipv6", "1")
        self._index = rtnl.parse_link(self._home.query(rtnl.get_link(trunk))).index
        self._home.send([rtnl.set_mac(self._index, other), rtnl.disable_arp(self._index)])
        last = [rtnl.disable_ipv6_addrgen(port), rtnl.enslave(port, lan.index)]
        self._home.send(last, {errno.EAFNOSUPPORT})
        self._mtu = 0
        try:
            child = rtnl.add_macvlan(self._name, self._index, "bridge", mac=own)
            self._home.send([child], {errno.EEXIST})
        except NetlinkError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            self._has_macvlan = False
            # nothing needs the parent now, and packets could enter the node through it
            self._home.send([rtnl.del_link(trunk)])
            return False
        self._home.send([rtnl.set_mac(lan.index, other), rtnl.disable_arp(lan.index)])
        return True

    def create_link(self, endpoint: Endpoint, namespace: int, mtu: int) -> bool:
        """Create the macvlan link of `endpoint` in `namespace` (a descriptor).

        Return False if the sandbox needs a veth pair instead. This is so if the kernel does not
        support macvlan, or if another link has the same MAC or interface number. The other link can
        belong to a sandbox that was just removed.

        Raises NetlinkError. Its errno is ENODEV if another program removed the parent link. The
        node's interface to its sandboxes is then gone, too.
        """
        if not self._has_macvlan:
            return False
        if mtu != self._mtu:
            self.set_mtu(mtu)
        child = rtnl.add_macvlan(
            endpoint.name,
            self._index,
            "bridge",
            index=endpoint.ifindex,
            mac=endpoint.mac,
            namespace=namespace,
        )
        try:
            self._home.send([child])
        except NetlinkError as error:
            if error.errno not in _IN_USE:
                raise
            return False
        return True

    def set_mtu(self, mtu: int) -> None:
        """Set the MTU of the parent link, of its port on the bridge, and of the node's interface.

        If needed, the kernel also lowers the MTU of the sandboxes' interfaces.
        """
        for name in (f"{self._name}-port", f"{self._name}-trunk", self._name):
            link = rtnl.parse_link(self._home.query(rtnl.get_link(name)))
            self._home.send([rtnl.set_mtu(link.index, mtu)])
        self._mtu = mtu
