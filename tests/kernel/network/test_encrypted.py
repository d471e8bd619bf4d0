"""Checks that packets of encrypted overlays are not readable between the machines.

If a machine cannot encrypt, such networks are refused. Many kernels have no WireGuard; `make
vm-test` uses one that does.
"""

import os
import socket

import pytest
from msgspec.structs import replace

from common.errors import Unavailable
from common.protocol.endpoint_table import Peer
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, POOL, Lab, Service, ask, spec
from tests.kernel.network.sandboxes import DUAL
from worker.network.netns import NetnsThread

pytestmark = pytest.mark.root
ALL_FRAMES = 0x0003
_IGMP = 2  # protocol number of IGMP; the bridge between the machines sends such packets itself


class Listener:
    """Records all packets that pass the switch."""

    def __init__(self, lab: Lab) -> None:
        self._switch = os.open(f"/run/netns/{lab.prefix}-sw", os.O_RDONLY)
        self._helper = NetnsThread(self._switch)

    async def __aenter__(self) -> "Listener":
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        self._socket = await self._helper.run(
            socket.socket, socket.AF_PACKET, kind, socket.htons(ALL_FRAMES)
        )
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        return self

    async def __aexit__(self, *error: object) -> None:
        self._socket.close()
        self._helper.close()
        os.close(self._switch)

    def heard(self) -> list[bytes]:
        frames = []
        while True:
            try:
                frames.append(self._socket.recv(1 << 16))
            except BlockingIOError:
                return frames


async def two_nodes(make_lab: MakeLab, *, encrypted: bool) -> tuple[Lab, Service]:
    lab = await make_lab(2)
    await lab.join()
    if encrypted and not lab.nodes[0].networks.tunnel_key:
        pytest.skip("this kernel has no WireGuard")
    web = Service(lab, "web", "10.0.1.2", ipv6=True)
    await lab.put(replace(DUAL, encrypted=encrypted), web.entry)
    for number, node in enumerate(lab.nodes, 10):
        await web.add(node, f"10.0.1.{number}")
    return lab, web


@pytest.mark.parametrize("encrypted", [True, False])
async def test_packets_of_encrypted_overlays_are_not_readable(
    make_lab: MakeLab, encrypted: bool
) -> None:
    lab, web = await two_nodes(make_lab, encrypted=encrypted)
    near = web.replicas[0]
    async with Listener(lab) as listener:
        for address in ("10.0.1.11", "fd00:1::11"):
            assert await ask(near.sandbox.netns, address, 80, 5) == {"web.11": 5}
        frames = listener.heard()
    assert any(b"web.11" in frame for frame in frames) is not encrypted
    udp = [frame for frame in frames if frame[12:14] == b"\x08\x00" and frame[23] != _IGMP]
    ports = {frame[36:38] for frame in udp}
    assert ports == {(4790 if encrypted else 4789).to_bytes(2, "big")}


async def test_encrypted_overlays_work_after_a_restart_and_with_new_keys(make_lab: MakeLab) -> None:
    lab, web = await two_nodes(make_lab, encrypted=True)
    near, far = web.replicas
    first, second = lab.nodes
    key = first.networks.tunnel_key
    await lab.restart(first)
    assert first.networks.tunnel_key == key
    assert await ask(near.sandbox.netns, "10.0.1.11", 80) == {"web.11": 1}
    await web.drop(far)
    await second.networks.leave()
    await lab.join()
    assert second.networks.tunnel_key not in ("", key)
    await lab.put(*lab.table.values())
    await web.add(second, "10.0.1.12")
    for address in ("10.0.1.12", "fd00:1::12"):
        assert await ask(near.sandbox.netns, address, 80) == {"web.12": 1}


async def test_encrypted_overlays_in_use_work_after_the_node_got_another_number(
    make_lab: MakeLab,
) -> None:
    """A machine that has lost its node id joins again without leaving."""
    lab, web = await two_nodes(make_lab, encrypted=True)
    near, far = web.replicas
    node = far.node.networks
    await node.join("again", 9, POOL, far.node.address, 4789)
    peer = Peer(node_id="again", index=9, address=far.node.address, tunnel_key=node.tunnel_key)
    await lab.put(peer, replace(far.endpoint, node_id="again"))
    for address in ("10.0.1.11", "fd00:1::11"):
        assert await ask(near.sandbox.netns, address, 80) == {"web.11": 1}
    for address in ("10.0.1.10", "fd00:1::10"):
        assert await ask(far.sandbox.netns, address, 80) == {"web.10": 1}


async def test_a_machine_without_wireguard_refuses_encrypted_overlays(make_lab: MakeLab) -> None:
    """Nothing is sent unencrypted."""
    lab = await make_lab(1)
    await lab.join()
    (node,) = lab.nodes
    if node.networks.tunnel_key:
        node.networks._machine.tunnel.destroy()
    await lab.put(replace(NETWORK, encrypted=True))
    with pytest.raises(Unavailable, match="encrypted networks are not possible on this node"):
        await node.networks.open_sandbox(spec("box", "10.0.1.10"))
    assert node.networks.sandboxes() == {}
