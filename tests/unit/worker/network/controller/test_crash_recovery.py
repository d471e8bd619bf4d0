"""Kills the daemon at each step, and checks that the next one finds everything that it left.

A step is a request to the kernel, or a write of a file.
"""

import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.errors import NotFound
from common.model.network import NetworkSpec
from common.protocol.endpoint_table import (
    NetworkChange,
    entry_key,
)
from tests.support.fakes.fake_kernel import FakeKernel
from tests.unit.worker.network.sample_networks import (
    ADDRESS,
    NETWORK,
    OTHER,
    OVERLAYS,
    WEB,
    join,
    networks,
)
from worker.network import netns
from worker.network.controller.conntrack_sweeper import ConntrackSweeper
from worker.network.controller.controller import NetworkController
from worker.network.model import Attachment, SandboxSpec
from worker.network.state_files import JsonFileStore

Scenario = Callable[[NetworkController], Awaitable[None]]


class Killed(BaseException):
    """The process was killed. Nothing that it does now has an effect."""


class Killer:
    """Ends a process before the step with this number."""

    def __init__(self, kernel: FakeKernel, patch: pytest.MonkeyPatch, number: int) -> None:
        self.left = number
        patch.setattr(kernel, "may_refuse", self.step)
        for place, name in ((netns, "persist"), (netns, "unmount"), (JsonFileStore, "put"),
                            (JsonFileStore, "remove")):  # fmt: skip
            patch.setattr(place, name, self._stepping(getattr(place, name)))

    def step(self) -> None:
        self.left -= 1
        if self.left < 0:
            raise Killed

    def _stepping(self, work):  # type: ignore[no-untyped-def]
        def stepped(*args, **kwargs):  # type: ignore[no-untyped-def]
            self.step()
            return work(*args, **kwargs)

        return stepped


@pytest.fixture(autouse=True)
def searches_only_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the order of the steps fixed, and let nothing of a killed daemon continue."""
    monkeypatch.setattr(ConntrackSweeper, "wake", lambda self: None)


async def use_local_networks(daemon: NetworkController) -> None:
    """Do everything that a node outside a cluster does with networks."""
    await daemon.open()
    await daemon.create(NetworkSpec(name="one"), NETWORK)
    await daemon.create(NetworkSpec(name="two"), OTHER)
    one = Attachment(network_id=NETWORK, network_name="one")
    two = Attachment(network_id=OTHER, network_name="two")
    await daemon.open_sandbox(SandboxSpec(id="c", attachments=(one,)))
    await daemon.set_attachments("c", (one, two))
    await daemon.set_attachments("c", (two,))
    await daemon.close_sandbox("c")
    await daemon.remove("one")
    await daemon.close()


async def use_cluster_networks(daemon: NetworkController) -> None:
    """Do everything that a node in a cluster does with networks."""
    await daemon.open()
    await join(daemon)
    for number, overlay in enumerate(OVERLAYS):
        item = Attachment(
            network_id=overlay.id,
            network_name=overlay.name,
            address=f"10.0.{number}.5/24",
            mac=f"02:42:0a:00:0{number}:05",
        )
        await daemon.open_sandbox(SandboxSpec(id=overlay.name, attachments=(item,)))
    await daemon.apply(NetworkChange(removes=(entry_key(WEB),)))
    for overlay in OVERLAYS:
        await daemon.close_sandbox(overlay.name)
    await daemon.leave()
    await daemon.close()


async def restart_in_cluster(daemon: NetworkController) -> None:
    """Start the daemon of a node in a cluster again, while its links and tables still exist."""
    await daemon.open()
    await daemon.close()


@pytest.mark.long_matrix
@pytest.mark.sweep
@pytest.mark.usefixtures("sockets")
@pytest.mark.parametrize("scenario", [use_local_networks, use_cluster_networks, restart_in_cluster])
async def test_a_daemon_killed_at_any_step_leaves_nothing_behind(
    tmp_path: Path, kernel: FakeKernel, scenario: Scenario
) -> None:
    number, killed = 0, True
    while killed:
        directory, machine = tmp_path / str(number), kernel.machine(ADDRESS)
        home = kernel.namespace(machine)
        if scenario is restart_in_cluster:
            before = networks(directory, machine)
            await before.open()
            await join(before)
            await before.close()
        first = networks(directory, machine)
        with pytest.MonkeyPatch.context() as patch:
            Killer(kernel, patch, number)
            try:
                await scenario(first)
                killed = False
            except Killed:
                first._operations.opened = False
                await first._resolvers.close()
        second = networks(directory, machine)
        await second.open()
        if scenario is not use_local_networks:
            await join(second)
            own = (home.named("shoal0-ing").index, "10.192.4.1/32")
            assert own in set(home.addresses), f"killed before step {number}"
        assert await second.repair_drift() == [], f"killed before step {number}"
        for name in second.sandboxes():
            await second.close_sandbox(name)
        for name in ("one", "two"):
            with contextlib.suppress(NotFound):
                await second.remove(name)
        await second.leave()
        await second.close()
        links = [link.name for link in home.links.values()]
        assert (links, list(home.tables)) == (["eth0"], []), f"killed before step {number}"
        assert not list((directory / "run/netns").glob("*")), f"killed before step {number}"
        number += 1
    assert number > 15


@pytest.mark.usefixtures("sockets")
@pytest.mark.parametrize("driver", ["bridge", "macvlan"])
async def test_after_a_crash_a_container_is_on_the_network_in_its_record(
    tmp_path: Path, kernel: FakeKernel, driver: str
) -> None:
    """The crash interrupts a change that moves eth0 from one network to another."""
    number, killed = 0, True
    one = Attachment(network_id=NETWORK, network_name="one")
    two = Attachment(network_id=OTHER, network_name="two")
    options = {"parent": "eth0"} if driver == "macvlan" else {}
    while killed:
        directory, machine = tmp_path / str(number), kernel.machine(ADDRESS)
        home = kernel.namespace(machine)
        first = networks(directory, machine)
        await first.open()
        for name, id in (("one", NETWORK), ("two", OTHER)):
            await first.create(NetworkSpec(name=name, driver=driver, options=options), id)
        await first.open_sandbox(SandboxSpec(id="c", attachments=(one,)))
        with pytest.MonkeyPatch.context() as patch:
            Killer(kernel, patch, number)
            with contextlib.suppress(Killed):
                await first.set_attachments("c", (two,))
                killed = False
        first._operations.opened = False
        await first._resolvers.close()
        second = networks(directory, machine)
        await second.open()
        (endpoint,) = second._machine.records["c"].legs
        inside = kernel.kept(Path(second.sandboxes()["c"].netns))
        link = inside.named("eth0")
        if endpoint.near:
            bridge = home.links[home.named(endpoint.near).master].name
            assert bridge == f"br-{endpoint.network_id[:12]}", f"killed before step {number}"
        assert link.mac == endpoint.mac, f"killed before step {number}"
        assert (link.index, endpoint.address) in inside.addresses, f"killed before step {number}"
        await second.close_sandbox("c")
        await second.close()
        number += 1
    assert number > 5


@pytest.mark.usefixtures("sockets")
async def test_macvlan_networks_can_be_created_after_any_crash(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    """The daemon creates a link to check that the kernel has macvlan, and removes it again."""
    number, killed = 0, True
    spec = NetworkSpec(name="lan", driver="macvlan", options={"parent": "eth0"})
    while killed:
        directory, machine = tmp_path / str(number), kernel.machine(ADDRESS)
        home = kernel.namespace(machine)
        first = networks(directory, machine)
        await first.open()
        before = [link.name for link in home.links.values()]
        with pytest.MonkeyPatch.context() as patch:
            Killer(kernel, patch, number)
            with contextlib.suppress(Killed):
                await first.create(spec, NETWORK)
                killed = False
        first._operations.opened = False
        second = networks(directory, machine)
        await second.open()
        assert [link.name for link in home.links.values()] == before, f"killed at step {number}"
        await second.create(replace(spec, name="other", options={"parent": "eth0.5"}), OTHER)
        await second.close()
        number += 1
    assert number > 2


@pytest.mark.usefixtures("sockets")
async def test_a_vlan_stays_as_long_as_a_network_uses_it(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    """Containers would lose their macvlan links together with the VLAN."""
    number, killed = 0, True
    while killed:
        directory, machine = tmp_path / str(number), kernel.machine(ADDRESS)
        first = networks(directory, machine)
        await first.open()
        for name, id in (("one", NETWORK), ("two", OTHER)):
            spec = NetworkSpec(name=name, driver="macvlan", options={"parent": "eth0.5"})
            await first.create(spec, id)
        before = kernel.namespace(machine).named("eth0.5")
        with pytest.MonkeyPatch.context() as patch:
            Killer(kernel, patch, number)
            with contextlib.suppress(Killed):
                await first.remove("one")
                killed = False
        first._operations.opened = False
        second = networks(directory, machine)
        await second.open()
        assert kernel.namespace(machine).named("eth0.5") is before, f"killed before step {number}"
        await second.close()
        number += 1
    assert number > 2
