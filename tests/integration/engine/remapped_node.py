"""An engine whose containers run in user namespaces."""

from tests.support.fakes.fake_node import EngineNode
from worker.engine.config import userns_remap
from worker.engine.engine import Engine

FIRST, COUNT = 200_000, 65_536


class RemappedNode(EngineNode):
    def _new(self) -> Engine:
        engine = super()._new()
        ids = ((0, FIRST, COUNT),)
        engine._creation._users = engine._bundles._users = userns_remap.UsernsMap(ids, ids)
        return engine
