"""Tests what a node reports about its paths. `tests/kernel/network` sends real probes."""

import socket
from pathlib import Path
from unittest.mock import AsyncMock, create_autospec

import pytest

from common.protocol.overlay_probes import PathCheck
from tests.support.fakes.fake_kernel import FakeKernel
from tests.unit.worker.network.refusing_kernel import running_node
from worker.network.controller import controller, peer_probes


async def test_each_peer_is_reported_only_with_its_first_fault(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A peer that is not reached is silent in the tunnel, too, and loses all samples."""
    prober = create_autospec(peer_probes.PeerProber, instance=True)
    prober.sock = create_autospec(socket.socket, instance=True)
    prober.find_unreachable.return_value = {3: 0, 4: 1400}
    prober.measure_packet_loss.side_effect = lambda peers: {at: 5 for at in peers if at in (3, 5)}
    prober.has_recent_probe_from.side_effect = lambda peer: peer != 3
    monkeypatch.setattr(peer_probes, "open_socket", lambda: prober.sock)
    monkeypatch.setattr(peer_probes, "PeerProber", lambda *_: prober)
    monkeypatch.setattr(
        controller.ConnectivityChecker, "find_closed_tunnels", AsyncMock(return_value={8, 2, 3})
    )
    async with running_node(kernel, tmp_path) as node:
        report = await node.check_paths(PathCheck(number=7, mtu=1500, peers=(2, 3, 4, 5, 6, 8)))

    assert (report.number, report.probes) == (7, True)
    assert report.lost == {3: 0, 4: 1400}
    assert report.heard == (4,)
    assert report.dropped == {5: 5}
    assert report.closed_tunnels == (2, 8)
