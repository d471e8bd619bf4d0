"""Tests the problems between nodes that tests/integration/network/test_paths.py does not cause."""

from msgspec.structs import replace

from common.model.node import NodeCheckResults, NodeState, UnreachablePeer
from tests.support import build
from tests.unit.manager.diagnosis.stored_problems import problems


def losing(name, other, largest=0):
    checks = NodeCheckResults(lost=(UnreachablePeer(node_id=other, largest=largest),))
    return replace(build.node(name), checks=checks)


async def test_a_path_to_a_node_that_is_down_or_removed_is_no_problem_of_its_own():
    down = build.node("m3", state=NodeState.DOWN)
    found = await problems(losing("m1", "m3"), losing("m2", "gone"), down)
    assert [problem.name for problem in found] == ["m3"]


async def test_many_pairs_are_one_problem():
    [found] = await problems(build.node("m0"), *(losing(f"m{n}", "m0") for n in range(1, 9)))
    assert found.reasons[5:] == ("and 3 more",)


async def test_an_mtu_that_nodes_do_not_follow_has_to_be_set_on_all():
    [found] = await problems(losing("m1", "m2", 1280), build.node("m2"))
    assert "mtu = 1280 to /etc/shoal/shoald.toml on every node" in str(found.remedy)
