"""Tests the addresses of a manager that has lost its state.json."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from common.errors import Invalid
from node.host.address import Interface
from node.membership import identity_recovery
from node.membership.credentials.identity import IdentityFiles
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.node.membership.stored_state import STATE, write_log

pytestmark = pytest.mark.real_time


@pytest.mark.parametrize(
    ("host", "own", "behind_nat"),
    [
        ("11.0.0.1", ("10.0.0.5",), True),
        ("11.0.0.1", ("11.0.0.1",), False),
        ("11.0.0.1", ("11.0.0.2",), False),
        ("11.0.0.1", (), False),
        ("100.64.0.1", ("10.0.0.5",), False),  # a VPN that starts late
    ],
)
async def test_a_manager_does_not_listen_at_the_address_of_its_router(
    tmp_path: Path, monkeypatch, host: str, own: tuple[str, ...], behind_nat: bool
) -> None:
    monkeypatch.setattr(identity_recovery, "machine_interfaces", lambda: [Interface("eth0", own)])
    files = IdentityFiles(tmp_path)
    await write_log(files, replace(STATE, address=f"{host}:2377"), build.cluster())
    found = await identity_recovery.rebuild_identity(files, LoopClock(), Invalid("it is lost"))
    assert found.listen == ("0.0.0.0:2377" if behind_nat else f"{host}:2377")
    assert found.behind_nat == behind_nat
