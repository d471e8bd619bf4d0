"""Tests how `volume set-home` undoes moves and restores."""

import asyncio
import contextlib
import copy
import random

import pytest
from msgspec.structs import replace

from common.errors import ShoalError
from common.ids import IdGenerator
from common.model.node import Availability, Node, NodeState
from common.model.service import Service, UpdateConfig
from common.model.task import RestartPolicy, TaskState
from common.protocol.local_volumes import PLACE, SET_ASIDE, SWAP, LocalVolume
from manager.backups.restore.request import RestoreRequest
from manager.specs.outdated_tasks import constraints
from manager.volume_operations.reverts import VolumeReverts
from manager.volume_rules.retained_copies import RetainedCopies
from tests.unit.manager.volume_operations.disks import Disks, other
from tests.unit.manager.volume_operations.move_cluster import Moving, moving, said_by
from tests.unit.manager.volume_operations.scenarios import with_backups

__all__ = ["moving"]

IDS = IdGenerator(random.Random(3))


async def set_home(disks: Disks, volume: str, node: str, *copies: str) -> list[str]:
    """Do what the route does."""
    returns = VolumeReverts(store=disks.world.store, moves=disks.moves, ids=IDS)
    steps = await returns.revert(volume, node, "", copies, background=True)
    if steps is None:
        await disks.homes.set(volume, node)
    said = await said_by(steps) if steps is not None else []
    await disks.rest()
    return said


async def undo(disks: Disks, said: list[str]) -> list[str]:
    """Run the command that a change has printed for that."""
    [line] = (line for line in said if line.startswith("to undo"))
    *flags, volume, node = line.partition("set-home")[2].split()
    return await set_home(disks, volume, node, *flags[1::2])


def started_with(disks: Disks) -> dict[str, int]:
    """Return a dict that gets the content with which each volume is mounted from now on."""
    found, start = {}, disks._start

    def note(task) -> None:
        mounts = task.spec.container_spec.mounts
        found.update({m.source: disks.on[task.node_id].get(m.source) for m in mounts})
        start(task)

    disks._start = note
    return found


@pytest.mark.parametrize("home", ["up", "down", "removed"])
@pytest.mark.parametrize("is_pinned", [False, True])
@pytest.mark.parametrize("change", ["move", "restore"])
async def test_a_service_returns_to_the_node_with_its_old_files(
    disks: Disks, change: str, is_pinned: bool, home: str
) -> None:
    db = await with_backups(disks, "data", "wal", constraints=["node.hostname==n1"] * is_pinned)
    [old] = disks.where(db)
    before, new = dict(disks.on[old]), other(old)
    await (disks.move("data", new) if change == "move" else disks.restore(new))
    if home != "up":
        await disks.node(new, state=NodeState.DOWN)
    if home == "removed":
        await disks.world.store.update(lambda tx: tx.delete(Node, new))
        await disks.rest()
    newer, found = dict(disks.on[new]), started_with(disks)
    await set_home(disks, "wal", old)
    assert (disks.where(db), found, disks.on[new]) == ([old], before, newer)
    pins = constraints(disks.world.services.get("db").spec.task_template)
    assert pins == ("node.hostname==n1",) * is_pinned
    await disks.update(db)
    assert disks.where(db) == [old]
    assert home != "up" or disks.why(db) == ""


@pytest.mark.long_matrix
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
async def test_the_printed_command_undoes_each_change_and_no_files_vanish(
    disks: Disks, seed: int
) -> None:
    rng = random.Random(seed)
    db = await with_backups(disks, "data", "wal", constraints=["node.hostname==n1"] * (seed % 2))
    found, said = started_with(disks), []
    earlier: tuple[list[str], dict[str, int]] = ([], {})
    for _ in range(8):
        [at] = disks.where(db)
        files = {name: disks.on[at][name] for name in ("data", "wal")}
        count = sum(map(len, disks.on.values()))
        to, kind = rng.choice(sorted(disks.on)), rng.choice(["move", "restore", "undo", "undo"])
        if kind == "undo" and said:
            said = await undo(disks, said)
            assert (disks.where(db), {name: found[name] for name in files}) == earlier
        elif kind == "move" and "data" not in disks.on[to]:
            said = await disks.move("data", to)
        else:
            said = await disks.restore(to)
        earlier = [at], files
        assert sum(map(len, disks.on.values())) >= count
        assert disks.why(db) == ""


async def test_a_volume_without_a_service_returns_before_its_node_has_reported(
    disks: Disks,
) -> None:
    await disks.put_files("n1")
    disks.report_s, files = 100, dict(disks.on["n1"])
    await disks.move("data", "n2")
    await set_home(disks, "data", "n1")
    assert disks.on["n1"] == files
    await asyncio.sleep(300)
    assert disks.where(await disks.create()) == ["n1"]


async def test_bad_input_changes_nothing_and_says_what_to_type(disks: Disks) -> None:
    db = await with_backups(disks, "data", "wal", cpus=3, constraints=["node.hostname==n1"])
    await disks.restore()
    await disks.move("data", "n2")

    async def refusal(volume: str, node: str, *copies: str) -> str:
        before = copy.deepcopy(disks.on), disks.world.tasks(db.id)
        with pytest.raises(ShoalError) as caught:
            await set_home(disks, volume, node, *copies)
        assert (disks.on, disks.world.tasks(db.id)) == before
        return str(caught.value)

    both = "\n  --copy data.before-restore  (1 bytes)\n  --copy data.moved-to-n2  (1 bytes)"
    assert (await refusal("data", "n1")).endswith(both)
    assert (await refusal("data", "n1", "data.moved")).endswith(both)
    assert "shoal volume homes" in await refusal("date", "n1")
    assert "no copy data.moved-to-n2 of volume date" in await refusal(
        "date", "n1", "data.moved-to-n2"
    )
    assert "give one" in await refusal("data", "n1", "data.moved-to-n2", "data.before-restore")
    assert "shoal volume move data n3" in await refusal("data", "n3")
    assert "n9" in await refusal("data", "n9")
    await disks.node("n1", availability=Availability.DRAIN)
    assert "--availability active n1" in await refusal("data", "n1", "data.moved-to-n2")
    await disks.node("n1", availability=Availability.ACTIVE)
    await disks.world.create("big", cpus=3, constraints=["node.hostname==n1"])
    await disks.rest()
    assert "db cannot run on n1" in await refusal("data", "n1", "data.moved-to-n2")
    await disks.delete("n1", "wal.moved-to-n2")
    assert "--copy wal.before-restore" in await refusal("data", "n1", "data.moved-to-n2")
    await disks.delete("n1", "wal.before-restore")
    assert "shoal volume create wal" in await refusal("data", "n1", "data.moved-to-n2")


@pytest.mark.parametrize("change", ["move", "restore"])
async def test_a_refused_swap_gives_all_names_back(disks: Disks, change: str) -> None:
    db = await with_backups(disks, "data", "wal", constraints=["node.hostname==n1"])
    await (disks.move("data", "n2") if change == "move" else disks.restore("n2"))
    before = dict(disks.on["n1"])
    disks.refuses = lambda request: (request.action, request.name) == (SWAP, "wal")
    assert (await set_home(disks, "data", "n1"))[-1].endswith("Nothing was changed")
    assert (disks.on["n1"], disks.where(db), disks.why(db)) == (before, ["n2"], "")


async def test_the_next_leader_finishes_a_return_whose_swap_was_not_answered(
    moving: Moving,
) -> None:
    service = await moving.service(constraints=["node.hostname==n1"])
    moving.volumes.add("n1")
    moving.volumes.add("n1", "data.before-restore", size=5)
    moving.volumes.away.add(SWAP)
    returns = VolumeReverts(store=moving.world.store, moves=moving.moves, ids=IDS)
    steps = await returns.revert("data", "n1", "", ["data.before-restore"], background=True)
    async with contextlib.aclosing(steps):
        await anext(steps)
    await asyncio.sleep(10)
    assert moving.world.store.view().get(Service, service.id).volume_move.state == "placing"
    await moving.lead()
    moving.volumes.away.clear()
    await moving.runs(service, "n1")
    sizes = {name: volume.size for name, volume in moving.volumes.on["n1"].items()}
    assert sizes == {"data": 5, "data.before-undo": 1000}
    assert (
        "the return of volume data" in (await said_by(moving.moves.runner.follow_progress("db")))[0]
    )


def test_copies_with_equal_numbers_belong_together_only_if_none_was_removed() -> None:
    def choose(*names: str) -> object:
        copies = RetainedCopies("n1", (LocalVolume(name=name, changed_at=86400) for name in names))
        return copies.choose_copies(["data", "wal"], ["data.before-restore"])["wal"]

    names = (
        "data.before-restore",
        "data.before-restore-2",
        "wal.before-restore",
        "wal.restored-a1",
    )
    assert choose(*names, "wal.before-restore-2") == "wal.before-restore"
    with pytest.raises(ShoalError, match=r"wal\.before-restore  \(last changed 1970-01-02 00:00"):
        choose(*names)


@pytest.mark.parametrize("to", ["n1", "n2"])
async def test_files_on_which_an_update_and_its_rollback_fail_can_be_restored(
    disks: Disks, to: str
) -> None:
    back = UpdateConfig(failure_action="rollback")
    db = await with_backups(disks, update=back, constraints=["node.hostname==n1"])
    disks.world.agents.fails = dict.fromkeys(("db:1", "db:bad"), TaskState.FAILED)
    await disks.update(db, image="db:bad")
    await disks.world.state(db, "rollback_paused")
    [prepared] = await disks.restores.prepare(RestoreRequest(name="db", to=to))
    disks.world.agents.fails.clear()
    await said_by(disks.moves.execute(prepared))
    await disks.world.all_running(db, 1, "db:1")
    assert disks.where(db) == [to]


@pytest.mark.parametrize("step", [PLACE, SET_ASIDE])
async def test_a_refusal_names_the_lost_node_for_which_a_move_waits(
    disks: Disks, step: str
) -> None:
    db = await with_backups(disks)
    [old] = disks.where(db)
    lost, left = (other(old), old) if step == PLACE else (old, other(old))
    disks.refuses = lambda request: request.action == step
    async with contextlib.aclosing(
        await disks.moves.move("data", other(old), background=True)
    ) as steps:
        await anext(step async for step in steps if step.has_begun)
    await disks.rest()
    await disks.node(lost, state=NodeState.DOWN)

    async def go_on() -> None:
        await (set_home(disks, "data", old) if step == PLACE else disks.restore())

    with pytest.raises(ShoalError, match=f"shoal node rm {lost}"):
        await go_on()
    await disks.world.store.update(lambda tx: tx.delete(Node, lost))
    await disks.moves.runner.wait_until(lambda view: not view.has(Service, moved_volume="data"))
    await go_on()
    assert disks.where(db) == [left]


async def test_a_restore_says_how_to_start_a_service_without_restarts_left(disks: Disks) -> None:
    db = await with_backups(disks, restart=RestartPolicy(condition="none"))
    assert "--force" not in (await disks.restore())[-1]
    task = disks.world.tasks(db.id)[-1]
    await disks.world.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
    await disks.rest()
    *_, advice, verdict = await disks.restore()
    assert advice.endswith("shoal service update --force db")
    assert "is done, but db: a task ended and will not be restarted" in verdict
    await disks.update(db, task={"force_update": 1})
    assert disks.where(db)


async def test_the_undo_of_one_volume_leaves_an_earlier_restore_of_another(disks: Disks) -> None:
    await with_backups(disks, "data", "media", constraints=["node.hostname==n1"])
    await disks.restore(name="media")
    await undo(disks, await disks.restore(name="data"))
    assert {*disks.on["n1"]} == {"data", "data.before-undo", "media", "media.before-restore"}


async def test_files_of_another_volume_are_replaced_only_by_a_named_copy(disks: Disks) -> None:
    db = await with_backups(disks, "data", "media", constraints=["node.hostname==n1"])
    await disks.restore()
    before = dict(disks.on["n1"])
    with pytest.raises(ShoalError, match=r"--copy media  .*\n  --copy media\.before-restore"):
        await set_home(disks, "data", "n1", "data.before-restore")
    assert disks.on["n1"] == before
    await disks.node("n1", state=NodeState.DOWN)
    del disks.on["n1"]["data"]
    await disks.node("n1", state=NodeState.READY)
    assert "--copy data.before-restore --copy media.before-restore data n1" in disks.why(db)
    await set_home(disks, "data", "n1", "data.before-restore", "media")
    assert {*disks.on["n1"]} == {"data", "media", "media.before-restore"}


@pytest.mark.parametrize("is_global", [False, True])
async def test_the_undo_of_a_restore_leaves_the_users_of_other_volumes_alone(
    disks: Disks, is_global: bool
) -> None:
    await with_backups(disks, "data", "logs", constraints=["node.hostname==n1"])
    shipper = await disks.create("shipper", "logs", global_=is_global)
    tasks, files = disks.world.tasks(shipper.id), disks.on["n1"]["data"]
    found = started_with(disks)
    await undo(disks, await disks.restore(name="data"))
    assert found["data"] == files
    assert disks.world.tasks(shipper.id) == tasks
