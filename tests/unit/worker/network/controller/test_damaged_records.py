"""Checks that a running container keeps its network when its records are damaged."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from common.errors import Unavailable
from common.model.network import NetworkSpec
from tests.support.fakes.fake_kernel import FakeKernel
from tests.unit.worker.network.sample_networks import ADDRESS, NETWORK, OVERLAYS, join, networks
from worker.network import netns
from worker.network.controller.controller import NetworkController
from worker.network.model import Attachment, HostPort, SandboxSpec
from worker.network.sandbox.sandbox_manager import SandboxManager
from worker.network.state_files import JsonFileStore

OVERLAY = OVERLAYS[0]
ON_BRIDGE = Attachment(network_id=NETWORK, network_name="one")
ON_OVERLAY = Attachment(
    network_id=OVERLAY.id, network_name=OVERLAY.name, address="10.0.0.5/24", mac="02:42:0a:00:00:05"
)
PORT = HostPort(protocol="tcp", published=8080, target=80)


class Node:
    """A machine whose daemon was killed while two containers ran."""

    def __init__(self, directory: Path, kernel: FakeKernel) -> None:
        self.directory = directory
        self.machine = kernel.machine(ADDRESS)
        self.home = kernel.namespace(self.machine)
        self.daemon = networks(directory, self.machine)

    async def start_containers(self) -> None:
        await self.daemon.open()
        await join(self.daemon)
        await self.daemon.create(NetworkSpec(name="one"), NETWORK)
        await self.daemon.open_sandbox(
            SandboxSpec(id="near", attachments=(ON_BRIDGE,), host_ports=(PORT,))
        )
        await self.daemon.open_sandbox(SandboxSpec(id="far", attachments=(ON_OVERLAY,)))

    async def restart(self) -> NetworkController:
        """Kill the daemon, and start another one."""
        await self.daemon._resolvers.close()
        self.daemon._operations.opened = False
        self.daemon = networks(self.directory, self.machine)
        # each simulated daemon chooses other random names
        self.daemon._rng.seed(len(self.records("*/*")))
        await self.daemon.open()
        return self.daemon

    def records(self, pattern: str) -> list[Path]:
        return sorted((self.directory / "state/network").glob(pattern))

    def kept(self) -> set[str]:
        """Return the namespaces, except the one that is prepared for the next container."""
        return {path.name for path in (self.directory / "run/netns").iterdir()}


@pytest.fixture
async def node(tmp_path: Path, kernel: FakeKernel, sockets: None) -> Node:
    node = Node(tmp_path, kernel)
    await node.start_containers()
    return node


@pytest.mark.parametrize("damage", [b"", b'{"spec":', None])
async def test_records_with_one_damaged_file_are_read_from_their_copy(
    node: Node, damage: bytes | None
) -> None:
    before = await node.restart()  # after this start, all records have their copies
    boxes, links = before.sandboxes(), set(node.home.links)
    for path in node.records("*/*.json"):
        if damage is None:
            path.unlink()
        else:
            path.write_bytes(damage)
    after = await node.restart()
    assert after.sandboxes() == boxes
    assert boxes["near"].host_ports
    assert set(node.home.links) == links
    assert [row["Name"] for row in after.list()] == [row["Name"] for row in before.list()]
    assert await after.repair_drift() == []
    await after.close()


async def test_a_container_whose_record_is_lost_keeps_its_namespace_and_address(
    node: Node,
) -> None:
    near, kept = node.daemon.sandboxes()["near"], node.kept()
    for path in node.records("sandboxes/*"):
        path.write_bytes(b"{")
    for _ in range(2):
        daemon = await node.restart()
        assert daemon.sandboxes() == {}
        assert node.kept() >= kept
    other = await daemon.open_sandbox(SandboxSpec(id="other", attachments=(ON_BRIDGE,)))
    assert other.interfaces[0].address != near.interfaces[0].address
    await daemon.close_sandbox("other")
    await daemon.close()
    assert node.kept() >= kept


@pytest.mark.parametrize("knows_table", [True, False])
async def test_networks_stay_until_their_damaged_records_are_deleted(
    node: Node, knows_table: bool
) -> None:
    links = set(node.home.links)
    if knows_table:
        await node.daemon._cluster.save_endpoint_table()
    await node.restart()
    for path in [*node.records("networks/*"), *node.records("overlays/*")]:
        path.write_bytes(b"{")
    daemon = await node.restart()
    assert set(node.home.links) >= links
    assert f"overlay-{OVERLAY.id}" in node.kept()
    assert set(daemon.sandboxes()) == {"near", "far"}
    assert not daemon._machine.records["far"].changing
    await daemon.close()
    for path in node.records("networks/*.damaged"):
        path.unlink()
    daemon = await node.restart()
    assert len(node.home.links) < len(links)
    await daemon.close()


async def test_a_start_that_runs_out_of_file_descriptors_loses_no_network(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept, records = node.kept(), node.records("*/*.json")

    def refuse(path: Path) -> int:
        raise OSError(24, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(netns, "open_persisted", refuse)
        with pytest.raises(Unavailable, match="Too many open files"):
            await node.restart()
    assert (node.kept(), node.records("*/*.json")) == (kept, records)
    daemon = await node.restart()
    assert set(daemon.sandboxes()) == {"near", "far"}
    await daemon.close()


async def test_a_node_starts_with_a_read_only_disk(
    node: Node, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power failure, the records of all sandboxes are outdated, but cannot be removed."""
    kernel.power_off(node.directory / "run")
    refused = Mock(side_effect=OSError(errno.EROFS, "Read-only file system"))
    for name in ("put", "remove"):
        monkeypatch.setattr(JsonFileStore, name, refused)
    again = await node.restart()
    assert again.sandboxes() == {}
    await again.close()
    assert refused.call_count > 2


@pytest.mark.parametrize("step", ["_keep", "_complete_links", "_connect"])
async def test_a_network_that_the_start_cannot_restore_comes_back_with_the_next_audit(
    node: Node, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    await node.daemon._cluster.save_endpoint_table()
    netns.unmount(node.directory / f"run/netns/overlay-{OVERLAY.id}")
    with monkeypatch.context() as patch:
        patch.setattr(
            SandboxManager, step, Mock(side_effect=OSError(errno.ENOSPC, "No space left"))
        )
        daemon = await node.restart()
        # On a network without virtual IPs, no missing one causes a repair.
        monkeypatch.setattr(daemon._machine.vips, "find_sandbox_drift", lambda *_: [])
        await daemon.repair_drift()
    await daemon.repair_drift()
    assert f"overlay-{OVERLAY.id}" in node.kept()
    assert not daemon._machine.records["far"].changing
    assert await daemon.repair_drift() == []
    await daemon.close()
