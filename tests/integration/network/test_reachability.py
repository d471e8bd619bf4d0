"""Tries each cell of the isolation table in docs/operations/security.md with real packets."""

from pathlib import Path

import pytest

from lab.api import patience
from lab.cluster import Cluster
from tests.support.lab.reachability import ENCRYPTED, Walk, World, documented, prepare

pytestmark = [pytest.mark.root, pytest.mark.timeout(300 * patience())]


def test_packets_get_through_exactly_where_the_table_says(cluster: Cluster, tmp_path: Path) -> None:
    prepare(cluster)
    cluster.up(3, 1)
    world = World(cluster, tmp_path)
    with world.building():
        walk = Walk(world)
    assert not walk.leaks, "\n".join(map(str, walk.leaks))
    assert walk.tried == {cell for cell in documented() if world.encrypts or cell[0] != ENCRYPTED}
