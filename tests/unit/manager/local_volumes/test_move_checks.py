"""Tests what a move refuses or waits for, before it copies files."""

import pytest

from common.errors import Conflict
from tests.unit.manager.local_volumes.disks import Disks, other


async def test_a_move_is_refused_if_another_volume_of_the_service_is_lost(disks: Disks) -> None:
    [home] = disks.where(await disks.create("db", "data", "wal"))
    await disks.delete(home, "wal")
    with pytest.raises(Conflict, match="volume wal has lost its files"):
        await disks.move("data", other(home))
