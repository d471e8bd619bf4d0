"""Creates the managers' API with its own store."""

import random
from collections.abc import AsyncIterator

import pytest

from common.ids import IdGenerator
from common.model.base import Object
from manager.api.api import Api
from manager.api.manager_status import ManagerInfo
from manager.raft.keyring import new_unlock_key
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store


class World:
    """The API of a cluster, whose managers the test describes."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.managers: list[ManagerInfo] = []
        rng = self.rng = random.Random(1)
        self.api = Api(
            store=store,
            ids=IdGenerator(rng),
            clock=LoopClock(),
            managers=lambda: self.managers,
            new_token=lambda root: f"token-of-{root}-{rng.random()}",
            new_unlock_key=lambda: new_unlock_key(rng),
            new_root=self._new_root,
        )

    async def _new_root(self, cluster_id: str, certificate: str, key: str) -> tuple[str, str]:
        return certificate or f"root-{self.rng.random()}", key or "new key"

    async def put(self, *objects: Object) -> None:
        await self.store.update(lambda tx: [tx.put(object) for object in objects])


@pytest.fixture
async def world() -> AsyncIterator[World]:
    store = memory_store()
    world = World(store)
    await world.put(build.cluster())
    yield world
    await store.close()
