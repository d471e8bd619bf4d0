"""Tests how managers hand shared images over. m1 leads."""

import asyncio
import datetime as dt
import random
from types import SimpleNamespace as Fake
from typing import Any

import pytest

from common.docker.image_reference import parse
from common.errors import Conflict, NotFound, Unavailable
from common.model.node import NodeState, Role
from common.reason_codes import Reason
from common.wire.rpc import unreachable_error
from node.membership.peer_api import image_replication
from node.membership.peer_api.image_replication import CHECK_S, ImageReplicator, ReplicateRequest
from worker.images.store.content_store import DiskFull

NAME = parse(f"shoal.invalid/web@sha256:{'a' * 64}")


class World:
    """The disks of the managers `ids`, and m1's view of them."""

    def __init__(self, *ids: str) -> None:
        self.holders, self.full, self.looks, self.now_s = {"m1"}, set[str](), 0, 0.0
        self.members = [Fake(id=id, node_id=id, address=id, learner=False) for id in ids]
        self.followers = {id: Fake(id=id, recently_active=True, disk_hangs=False) for id in ids[1:]}
        role, ready = Fake(role=Role.MANAGER), Fake(state=NodeState.READY)
        nodes = {
            id: Fake(id=id, spec=role, status=ready, listener="", description=Fake(hostname=id))
            for id in ids
        }
        view = Fake(all=lambda _: nodes.values(), get=lambda _, id: nodes[id])
        status = Fake(members=self.members, followers=self.followers.values(), leader_id="m1")
        self.manager: Any = Fake(raft=Fake(status=status), store=Fake(view=lambda: view))
        shared = Fake(
            fetch_image=self.fetch_image,
            has_images=lambda: False,
            has_all=lambda _: True,
            removed=set(),
        )
        images: Any = Fake(shared=shared, shared_source=lambda *_: None)
        this: Any = self
        self.shim = ImageReplicator(
            images=images, users=list, client=this, node_id="m1", clock=this, rng=random.Random(1)
        )

    def now(self) -> dt.datetime:
        return dt.datetime.fromtimestamp(self.now_s, dt.UTC)

    async def fetch_image(self, *_: object) -> int:
        self.looks += 1
        if "m1" not in self.holders:
            raise NotFound("no node has it")
        return 1

    async def call(
        self, address: str, method: str, path: str, asked: ReplicateRequest, **_: object
    ) -> None:
        if not self.followers[address].recently_active:
            await asyncio.Event().wait()
        if address in self.full:
            raise Unavailable("no space left")
        if asked.sender not in self.holders:
            raise NotFound("no node has it")
        self.holders.add(address)


@pytest.fixture(autouse=True)
def one_image_is_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def at_once(function: Any, *arguments: Any, **more: Any) -> Any:
        return function(*arguments, **more)

    monkeypatch.setattr(asyncio, "to_thread", at_once)  # virtual time does not wait for threads
    monkeypatch.setattr(
        image_replication.NeededImages, "collect", lambda *_, **__: {NAME.digest: NAME}
    )


async def test_a_demotion_waits_for_a_manager_that_was_just_promoted() -> None:
    world = World("m1", "m2")
    asyncio.get_running_loop().call_later(3, world.members.append, world.members.pop())
    await world.shim.hand_over_images(world.manager, "m1")
    assert world.holders == {"m1", "m2"}


@pytest.mark.parametrize(
    ("silent", "reason"), [({"m2"}, Reason.NONE), ({"m2", "m3"}, Reason.NO_LEADER)]
)
async def test_sharing_is_worth_repeating_if_silent_managers_make_a_majority(silent, reason):
    async def call(address: str, *_: object, **__: object) -> None:
        if address in silent:
            raise unreachable_error(address, TimeoutError()) from TimeoutError()
        raise Unavailable("no space left")

    world = World("m1", "m2", "m3", "m4", "m5")
    world.call = call
    with pytest.raises(Unavailable, match="only 1 of 5 managers") as caught:
        await world.shim.share(world.manager, NAME)
    assert caught.value.reason is reason


async def test_others_fetch_a_local_image_at_once_but_the_own_copy_is_needed(monkeypatch):
    async def no_parts(*_: object) -> list[object]:
        return []

    async def fail_slowly(*_: object) -> int:
        await asyncio.sleep(10)
        raise DiskFull("no space left")

    monkeypatch.setattr(image_replication, "image_descriptors", no_parts)
    monkeypatch.setattr(World, "fetch_image", fail_slowly)
    world = World("m1", "m2", "m3")
    with pytest.raises(DiskFull):
        await world.shim.share(world.manager, NAME, is_local=True)
    assert "m2" in world.holders


async def test_a_manager_that_is_down_is_asked_last_for_an_image() -> None:
    asked = []
    world = World("m1", "m2", "m3", "m4")
    world.manager.store.view().get(None, "m2").status = Fake(state=NodeState.DOWN)
    world.shim._images.shared_source = lambda _, nodes, __: asked.extend(nodes)
    await world.shim.share(world.manager, NAME)
    assert [node.node_id for node in asked] == ["m3", "m4", "m2"]


async def test_a_demotion_is_refused_with_the_reason() -> None:
    world = World("m1", "m2", "m3")
    world.full.add("m3")
    with pytest.raises(Conflict, match=r"demote m1 yet.*/web.*\(m3: no space left\)"):
        await world.shim.hand_over_images(world.manager, "m1")


async def test_dead_managers_and_lost_images_do_not_block_a_demotion() -> None:
    world = World("m1", "m2", "m3")
    world.followers["m3"].recently_active = False
    await world.shim.hand_over_images(world.manager, "m3")
    assert world.holders == {"m1"}
    await world.shim.hand_over_images(world.manager, "m1")
    assert world.holders == {"m1", "m2"}
    world.holders.clear()
    await world.shim.hand_over_images(world.manager, "m1")


async def test_a_lost_image_is_logged_once_and_then_rarely_asked_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, checked, logged = World("m1"), dict[str, float](), list[str]()
    monkeypatch.setattr(
        image_replication, "log", Fake(warning=lambda text, **_: logged.append(text))
    )
    world.holders.clear()
    needed = image_replication.NeededImages()
    with pytest.raises(Unavailable):
        await world.shim._reconcile(world.manager, needed, checked)
    for minute in range(20):
        world.now_s = CHECK_S + 60 * minute
        await world.shim._reconcile(world.manager, needed, checked)
    assert (len(logged), world.looks) == (1, 3)


@pytest.mark.parametrize("in_use", [{NAME.digest: NAME}, {}], ids=["current", "earlier revision"])
async def test_a_manager_warns_while_it_lacks_the_image_of_a_service(
    monkeypatch: pytest.MonkeyPatch, in_use: dict[str, Any]
) -> None:
    world, needed = World("m1"), image_replication.NeededImages()
    monkeypatch.setattr(needed, "in_use", lambda: in_use)
    world.holders.clear()
    with pytest.raises(Unavailable):
        await world.shim._reconcile(world.manager, needed, {})
    assert not world.shim.warnings
    world.now_s = CHECK_S
    assert len(world.shim.warnings) == len(in_use)
    world.holders.add("m1")
    await world.shim.share(world.manager, NAME)
    assert not world.shim.warnings
