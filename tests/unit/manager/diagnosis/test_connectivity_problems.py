"""Tests the problems between nodes that tests/integration/network/test_paths.py does not cause."""

import pytest
from msgspec.structs import replace

from common.model.node import Node, NodeCheckResults, NodeState, NodeStatus, UnreachablePeer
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


def at(node, advertised, *own):
    networks = tuple(address.rpartition(".")[0] + ".0/24" for address in own)
    described = replace(node.description, addresses4=own, networks=networks)
    return replace(node, description=described, status=replace(node.status, addr=advertised))


# Each node has the address that it advertises, and then those of its machine.
@pytest.mark.parametrize(
    ("manager", "worker", "source", "cause", "remedy"),
    [
        ("192.0.2.1 192.0.2.1", "10.1.1.2 10.1.1.2", "192.0.2.9", "w is behind NAT", "VPN"),
        ("192.0.2.1 192.0.2.1", "192.0.2.9 10.1.1.2", "192.0.2.9", "is blocked", "open"),
        ("10.1.1.1 10.1.1.1", "10.1.1.2 10.1.1.2", "192.0.2.9", "is blocked", "open"),
        ("192.0.2.1 192.0.2.1", "10.1.1.2 10.1.1.2", "10.1.1.2", "is blocked", "open"),
        (
            "10.0.2.15 10.0.2.15 192.0.2.1",
            "192.0.2.2 10.0.2.15 192.0.2.2",
            "192.0.2.2",
            "m uses the wrong interface",
            'advertise_addr = "192.0.2.1"',
        ),
    ],
)
async def test_an_address_is_blamed_only_with_evidence(manager, worker, source, cause, remedy):
    new = at(losing("w", "m"), *worker.split())
    new = replace(new, checks=replace(new.checks, connects_from=source))
    [found] = await problems(at(build.node("m"), *manager.split()), new)
    assert found.text.endswith(cause)
    assert remedy in str(found.remedy)


async def test_the_entry_of_an_interrupted_join_is_no_outage():
    [found] = await problems(Node(id="n", status=NodeStatus(state=NodeState.DOWN)))
    assert found.severity == "warning"
    assert str(found.remedy).endswith("shoal node rm --force n")
