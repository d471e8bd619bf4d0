"""Lets several nodes pull the same image at the same time, some of which fail."""

import pytest
from aiohttp import web

from tests.kernel.images.faulty_registry import (
    FaultyRegistry,
    answer_path,
    faulty,
)
from tests.kernel.images.peer_nodes import World, world
from tests.support.registry import TestImage, layer
from worker.images.store import manifest as manifests

pytestmark = pytest.mark.root
__all__ = ["faulty", "world"]


async def test_nodes_load_each_layer_only_once_from_the_registry(
    world: World, faulty: FaultyRegistry
) -> None:
    layers = [layer({f"f{number}": bytes(range(256)) * 9000}) for number in range(6)]
    faulty.image = TestImage(*layers, architecture=manifests.parse_platform().architecture)
    await world.pull(f"{faulty.host}/web")
    asked = [
        request.path.rpartition("/")[2] for request in faulty.seen if "/blobs/" in request.path
    ]
    assert sorted(digest for digest in asked if digest in faulty.image.layers) == sorted(
        faulty.image.layers
    )
    assert sum(node.asked for node in world.nodes) == 2 * len(layers)


async def test_a_layer_comes_from_the_registry_if_another_node_fails(
    world: World, faulty: FaultyRegistry
) -> None:
    digest = faulty.image.layers[0]
    forged = bytes(len(faulty.image.blobs[digest]))
    seed = world.in_charge(digest)
    first, second = (node for node in world.nodes if node is not seed)
    seed.before = answer_path("/layers/", lambda _: web.Response(body=forged))
    await world.pull(f"{faulty.host}/web", first)
    seed.before = answer_path("/layers/", lambda _: web.Response(status=503))
    await world.pull(f"{faulty.host}/web", second)
    assert len(faulty.blob_requests()) == 2
    for node in (first, second):
        assert node.images.get(faulty.image.id).layers
