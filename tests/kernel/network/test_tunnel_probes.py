"""Checks which nodes are pinged in the tunnel of encrypted networks, and what is reported.

Without WireGuard in the kernel, a plain VXLAN link on its port takes its place.
"""

import asyncio
import base64
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.protocol.overlay_probes import PathCheck
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, Lab, Service, sh
from worker.network import netns
from worker.network.ipam import TUNNELS, wireguard_address
from worker.network.netlink.connection import ROUTE, NetlinkSocket
from worker.network.overlay import encryption

pytestmark = pytest.mark.root


class PlainTunnel:
    """Like `WireGuardDevice`, it answers only the nodes that `set_peers` has named."""

    def __init__(self, helper, path: Path) -> None:
        self.netns_fd, self.channel = helper.create(lambda: NetlinkSocket.open(ROUTE))
        netns.persist(self.netns_fd, path)
        self.key = base64.b64encode(os.urandom(32)).decode()
        self._path = path
        self._ends = None

    def _inside(self, line: str) -> None:
        sh("nsenter", f"--net={self._path}", *line.split())

    def configure(self, index: int, port: int, mtu: int) -> None:
        if self._ends is None:
            self._ends = {}
            sh(*f"ip link add wg0 index 999 netns {self._path} type vxlan id 9".split(),
               "dstport", str(port), "nolearning")  # fmt: skip
            self._inside(f"ip address add {wireguard_address(index)}/{TUNNELS.prefixlen} dev wg0")
            self._inside("ip link set wg0 up")

    def set_peers(self, ends) -> None:
        for verb, changed in (("del", self._ends or {}), ("append", ends)):
            for end in changed.values():
                self._inside(f"bridge fdb {verb} 00:00:00:00:00:00 dev wg0 dst {end.address}")
        self._ends = dict(ends)

    def reread_peers(self) -> None:
        """Do nothing: no test changes them behind its back."""

    def actual_state(self):
        return encryption.desired_peer_state(self._ends or {})

    def destroy(self) -> None:
        netns.unmount(self._path)
        self.close()

    def close(self) -> None:
        self.channel.close()
        os.close(self.netns_fd)


@pytest.fixture(autouse=True)
def some_tunnel(monkeypatch: pytest.MonkeyPatch) -> None:
    open_real = encryption.WireGuardDevice.open

    def open_device(helper, home, path):
        try:
            return open_real(helper, home, path)
        except OSError:
            return PlainTunnel(helper, path)

    monkeypatch.setattr(encryption.WireGuardDevice, "open", open_device)


async def closed_tunnels(lab: Lab) -> list[tuple[int, ...]]:
    """Return what each node reports about all the others."""
    numbers = {node.number for node in lab.nodes}
    checks = [PathCheck(number=1, mtu=0, peers=(*numbers - {one.number},)) for one in lab.nodes]
    pairs = zip(lab.nodes, checks, strict=True)
    reports = await asyncio.gather(*(node.networks.check_paths(check) for node, check in pairs))
    return [report.closed_tunnels for report in reports]


def drop(lab: Lab, port: int) -> None:
    chain = f"chain c {{ type filter hook input priority 0; udp dport {port} drop; }}"
    sh("ip", "netns", "exec", lab.nodes[1].netns, "nft", f"table ip firewall {{ {chain}; }}")


async def test_a_closed_port_is_reported_by_the_nodes_that_need_it(make_lab: MakeLab) -> None:
    """The third node has no encrypted network, so it would not answer in the tunnel."""
    lab = await make_lab(3)
    await lab.join()
    web = Service(lab, "web", "10.0.1.2")
    await lab.put(replace(NETWORK, encrypted=True), web.entry)
    await closed_tunnels(lab)  # from now on, the nodes answer probes
    for number, node in enumerate(lab.nodes[:2], 10):
        await web.add(node, f"10.0.1.{number}")
    starting = replace(web.replicas[0].endpoint, task_id="new", node_id="n3", active=False)
    await lab.put(replace(starting, address="10.0.1.12", mac="02:42:0a:00:01:0c"))
    assert await closed_tunnels(lab) == [(), (), ()]
    drop(lab, 4790)
    assert await closed_tunnels(lab) == [(2,), (1,), ()]
    drop(lab, 4789)  # the node may just be dead
    assert await closed_tunnels(lab) == [(), (), ()]
