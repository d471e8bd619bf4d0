"""Managers on loopback whose Raft log finds the disk full, and later has room again."""

import contextlib
import errno
import os
from pathlib import Path

import pytest

from common.errors import ShoalError
from common.model.node import Role
from common.model.secret import Config, ConfigSpec
from manager.raft import file_io
from node.membership import disk_full_manager
from tests.integration.cluster.manager_group import form_cluster
from tests.support.formation import Machine, machines, until


class FullDisk:
    """Refuses the writes of one machine's Raft log, after half of the next record."""

    def __init__(self, patch: pytest.MonkeyPatch, machine: Machine, number: int) -> None:
        self.is_full = True
        write_at, has_room = file_io.write_at, disk_full_manager.has_disk_space

        def write(handle: int, data: bytes, offset: int) -> None:
            path = Path(os.readlink(f"/proc/self/fd/{handle}"))
            if self.is_full and any(data) and path.is_relative_to(machine.directory):
                write_at(handle, data[: len(data) // 2], offset)
                raise OSError(number, os.strerror(number))
            write_at(handle, data, offset)

        patch.setattr(file_io, "write_at", write)
        patch.setattr(
            disk_full_manager, "has_disk_space", lambda at: not self.is_full and has_room(at)
        )


async def write(made: list[Machine], name: str) -> None:
    await until("one leads", lambda: any(machine.leads for machine in made))
    store = next(machine.store for machine in made if machine.leads)
    await store.update(lambda tx: tx.put(Config(id=name, spec=ConfigSpec(name=name, data=b"x"))))


def has(machine: Machine, name: str) -> bool:
    return machine.swarm.is_manager and machine.store.view().get(Config, name) is not None


@pytest.mark.parametrize(
    ("count", "which", "number"),
    [
        pytest.param(3, 2, errno.ENOSPC, marks=pytest.mark.release_check),
        (3, 0, errno.EDQUOT),
        (1, 0, errno.ENOSPC),
    ],
    ids=["follower", "leader", "alone"],
)
async def test_a_manager_pauses_while_its_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, which: int, number: int
) -> None:
    async with machines(tmp_path, count) as made:
        await form_cluster(made)
        full = made[which]
        await write(made, "before")
        disk = FullDisk(monkeypatch, full, number)
        confirmed = ["before"]
        with contextlib.suppress(ShoalError):
            await write(made, "cut")
            confirmed.append("cut")
        await until("it pauses", lambda: full.swarm.paused_manager is not None)
        assert (full.swarm.state, full.swarm.is_manager) == ("active", False)
        assert "no room for the Raft log" in full.swarm.warnings[-1]
        if count == 1:
            assert confirmed == ["before"]
        else:
            await write(made, "meanwhile")
            confirmed.append("meanwhile")
        disk.is_full = False
        await until("it has all", lambda: all(has(full, name) for name in confirmed))
        assert full.swarm.warnings == ()
        await write(made, "after")
        await until("it writes again", lambda: has(full, "after"))


async def test_a_paused_manager_can_be_demoted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        leader, full = made[0], made[2]
        FullDisk(monkeypatch, full, errno.ENOSPC)
        await write(made, "cut")
        await until("it pauses", lambda: full.swarm.paused_manager is not None)
        await leader.set_role(full.swarm.node_id, Role.WORKER)
        await until("it is a worker", lambda: not full.swarm.deps.files.has_raft_log())
        assert (full.swarm.state, full.swarm.warnings) == ("active", ())


async def test_a_manager_does_not_try_a_broken_disk_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with machines(tmp_path, 1) as made:
        await form_cluster(made)
        FullDisk(monkeypatch, made[0], errno.EIO)
        with contextlib.suppress(ShoalError):
            await write(made, "cut")
        await until("it says so", lambda: "Check the disk, then restart" in made[0].swarm.error)
