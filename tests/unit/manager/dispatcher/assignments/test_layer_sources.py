"""Tests from which other nodes a node gets the layers of an image."""

from hypothesis import given
from hypothesis import strategies as st

from common.model.task import TaskState
from common.protocol.layer_peers import HOLDERS_MAX, ImagePeer, choose_layer_source
from manager.dispatcher.assignments.assignments import Assignments
from manager.routes.route_table import RouteTable
from tests.support import build
from tests.support.simulation.assignments import load


def peer(number: int, *, has: bool = False) -> ImagePeer:
    return ImagePeer(node_id=f"n{number}", address=f"192.0.2.{number}:2377", has=has)


@given(st.integers(1, 12), st.integers(0, 12), st.integers(0, 99))
def test_at_most_one_node_gets_a_layer_from_the_registry(new: int, old: int, layer: int) -> None:
    """All other nodes get the layer from another node."""
    nodes = [peer(number) for number in range(new)]
    nodes += [peer(new + number, has=True) for number in range(old)]
    digest = f"sha256:{layer:064x}"
    sources = {
        node.node_id: choose_layer_source(digest, nodes, node.node_id)
        for node in nodes
        if not node.has
    }
    assert sum(found is None for found in sources.values()) <= (0 if old else 1)
    for begin in sources:
        at, steps = begin, 0
        while (found := sources.get(at)) is not None:
            at, steps = found.node_id, steps + 1
            assert steps <= 2


def test_a_node_without_peers_gets_layers_from_the_registry() -> None:
    assert choose_layer_source("sha256:1", [], "n1") is None
    assert choose_layer_source("sha256:1", [peer(1)], "n1") is None


def test_nodes_learn_only_of_peers_with_the_same_service_and_image() -> None:
    web, other = build.service("web"), build.service("other")
    tasks = [
        build.task(web, id="t1", slot=1, node="n1", state=TaskState.PREPARING),
        build.task(web, id="t2", slot=2, node="n2", state=TaskState.RUNNING),
        build.task(web, id="t3", slot=3, node="n3", state=TaskState.REJECTED),
        build.task(web, id="t4", slot=4, node="n4", spec=build.task_spec("web:2"),
                   state=TaskState.RUNNING),
        build.task(other, id="t5", node="n5", state=TaskState.RUNNING),
        build.task(web, id="t6", slot=6, node="down", state=TaskState.RUNNING),
    ]  # fmt: skip
    found = Assignments(RouteTable)
    nodes = [build.node(f"n{number}") for number in range(1, 6)]
    load(found, nodes, [], [web, other], tasks)
    assert found.index.nodes_with_image("n1", "t1") == {"n1": False, "n2": True}
    assert found.index.nodes_with_image("n2", "t1") == {}
    assert found.index.nodes_with_image("n1", "nothing") == {}


def test_all_nodes_of_a_large_service_learn_of_the_same_few_peers() -> None:
    web = build.service("web")
    numbers = range(HOLDERS_MAX + 9)
    tasks = [
        build.task(web, id=f"t{number}", slot=number, node=f"n{number}", state=TaskState.PREPARING)
        for number in numbers
    ]
    found = Assignments(RouteTable)
    load(found, [build.node(f"n{number}") for number in numbers], [], [web], tasks)
    answers = {tuple(found.index.nodes_with_image(task.node_id, task.id)) for task in tasks}
    assert len(answers) == 1
    assert len(answers.pop()) == HOLDERS_MAX
