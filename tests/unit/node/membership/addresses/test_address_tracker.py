"""Tests for how long a node on other hardware gives way to the machine that it was copied from."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from common.config import DaemonConfig
from node.host.address import Interface
from node.membership.addresses import address_tracker
from node.membership.addresses.address_tracker import REPLACES_S, AddressTracker, MachineIsClone
from tests.unit.node.membership.identities import stored_identity


@pytest.mark.parametrize(("off_s", "gives_way"), [(60, True), (REPLACES_S + 60, False)])
async def test_a_replacement_does_not_give_way_to_an_old_machine_that_returns_late(
    tmp_path, monkeypatch, off_s: float, gives_way: bool
) -> None:
    link = Interface("eth0", ("192.0.2.13",), prefix_lengths=(24,), mac="new")
    monkeypatch.setattr(address_tracker, "machine_interfaces", lambda: [link])
    loop, states = asyncio.get_running_loop(), [replace(stored_identity(), hardware=("old",))]
    returns_at = loop.time() + off_s

    async def is_original_at(address, _) -> bool:
        return address == "192.0.2.3:2377" and loop.time() >= returns_at

    follower = AddressTracker(
        config=DaemonConfig(),
        identity_files=SimpleNamespace(directory=tmp_path),
        trust=SimpleNamespace(client_context=None),
        copies=SimpleNamespace(is_original_at=is_original_at),
        state=lambda: states[-1],
        use=states.append,
    )
    with pytest.raises(MachineIsClone if gives_way else TimeoutError):
        async with asyncio.timeout(off_s + 600):
            await follower.run(SimpleNamespace(subscribe=lambda *_: contextlib.nullcontext()))
    assert states[-1].hardware == (("old",) if gives_way else ("new",))


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"listen_addr": "wg0"}, "advertises 192.0.2.3, but listens only at 10.0.0.3"),
        ({"listen_addr": "wg0", "advertise_addr": "wg0"}, ""),
        ({"listen_addr": "wg0", "advertise_addr": "203.0.113.5"}, ""),
        ({"data_path_addr": "wg1"}, "data_path_addr = 'wg1' is neither"),
        ({"data_path_addr": "wg0"}, ""),
        ({"data_path_addr": "eth0"}, ""),
    ],
)
async def test_address_settings_that_cannot_work_are_reported(
    tmp_path, monkeypatch, settings: dict[str, str], warning: str
) -> None:
    links = [Interface("eth0", ("192.0.2.3", "192.0.2.99")), Interface("wg0", ("10.0.0.3",))]
    monkeypatch.setattr(address_tracker, "machine_interfaces", lambda: links)
    follower = AddressTracker(
        config=DaemonConfig(**settings),
        identity_files=SimpleNamespace(directory=tmp_path),
        trust=None,
        copies=SimpleNamespace(warnings=()),
        state=stored_identity,
        use=lambda _: None,
    )
    await follower.update_addresses()
    assert [warning in line for line in follower.warnings] == ([True] if warning else [])
