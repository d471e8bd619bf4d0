"""Tests which volumes of a node a prune has to keep."""

import pytest

from common.model.node import Availability, Node
from common.protocol.local_volumes import SWAP, ReportedVolume, VolumeCopyMetadata
from manager.volume_rules.node_reports import desired_copy_metadata
from tests.unit.manager.volume_operations.disks import NODES, Disks, other
from tests.unit.manager.volume_operations.scenarios import with_backups


def kept(disks: Disks) -> set[tuple[str, str]]:
    """Return node and name of the volumes that exist, and that a prune leaves."""
    view = disks.world.store.view()
    return {
        (n, name)
        for n in NODES
        for name in disks.on[n]
        if desired_copy_metadata(view, view.get(Node, n), ReportedVolume(name=name)).is_kept
    }


@pytest.mark.parametrize("policy", ["home", "anywhere"])
@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("source", ["data", "d-{{.Task.Slot}}", "d-{{.Node.ID}}"])
async def test_all_files_of_a_service_stay_until_it_is_removed(disks, policy, replicas, source):
    db = await disks.create("db", source, replicas=replicas, labels={"shoal.volumes": policy})
    await disks.node(disks.where(db)[0], availability=Availability.DRAIN)
    files = {(node, name) for node in NODES for name in disks.on[node]}
    await disks.put_files(NODES[0], "of-nobody")
    assert kept(disks) == files != set()
    await disks.remove(db)
    assert kept(disks) == set()


async def test_the_homes_of_slots_that_were_scaled_away_stay(disks):
    db = await disks.create("db", "d-{{.Task.Slot}}", replicas=3)
    await disks.update(db, replicas=0)
    assert {name for _, name in kept(disks)} == {"d-1", "d-2", "d-3"}


async def test_a_service_that_is_created_again_keeps_its_home_but_no_other_copy(disks):
    db = await disks.create("DB")
    [home] = disks.where(db)
    await disks.put_files(other(home))
    await disks.node(home, availability=Availability.DRAIN)
    await disks.remove(db)
    await disks.create("DB")
    assert kept(disks) == {(home, "data")}


async def test_the_copies_among_which_the_user_has_to_choose_stay(disks):
    for node in NODES[:2]:
        await disks.put_files(node)
    assert disks.where(await disks.create()) == []
    assert kept(disks) == {(node, "data") for node in NODES[:2]}


async def test_a_volume_with_options_stays_while_a_service_names_it(disks):
    for node in NODES:
        await disks.mount(node)
    asked = []
    disks.refuses = lambda request: asked.extend(request.marks.items())
    db = await disks.create()
    assert [(name, mark.is_kept) for name, mark in asked[:3]] == [("data", True)] * 3
    view = disks.world.store.view()
    marked = ReportedVolume(name="data", is_plain=False, mark=asked[0][1])
    assert desired_copy_metadata(view, view.get(Node, NODES[0]), marked).is_kept
    await disks.remove(db)
    assert not desired_copy_metadata(
        disks.world.store.view(), view.get(Node, NODES[0]), marked
    ).is_kept


@pytest.mark.parametrize("is_refused", [False, True])
async def test_restored_files_stay_until_they_have_their_name(disks, is_refused):
    [home] = disks.where(await with_backups(disks, "data"))
    were_kept = []

    def note(request):
        if request.action == SWAP:
            were_kept.append(disks.marks[home].get(request.new_name, VolumeCopyMetadata()).is_kept)
        return is_refused and request.action == SWAP

    disks.refuses = note
    await disks.restore()
    assert were_kept == [True]
    assert [name for name, mark in disks.marks[home].items() if mark.is_kept] == ["data"]
