"""Tests how changes of roles are coordinated with Raft's membership."""

import datetime as dt

import pytest
from msgspec.structs import replace

from common.model.node import ManagerStatus, Node, NodeSpec, Role
from manager import role_manager
from manager.raft.membership import PromoteLearner, RemoveMember
from manager.raft.message import Member
from manager.role_manager import SetManagerStatus, SetRole, TransferLeadership, plan_role_changes
from tests.support import build

M, W = Role.MANAGER, Role.WORKER


def node(id: str, spec: Role, role: Role, *, managing: bool = False) -> Node:
    status = ManagerStatus(addr=f"{id}:1", raft_id=f"r{id}") if managing else None
    return Node(id=id, spec=NodeSpec(role=spec), role=role, manager_status=status)


def member(id: str, *, learner: bool = False) -> Member:
    return Member(f"r{id}", id, f"{id}:1", learner)


A = node("a", M, M, managing=True)


@pytest.mark.parametrize(
    ("nodes", "members", "expect"),
    [
        pytest.param([A], [member("a")], [], id="all is well"),
        pytest.param(
            [A, node("b", M, W)], [member("a")], [SetRole("b", M)], id="promoted: role at once"
        ),
        pytest.param(
            [A, node("b", M, M, managing=True)],
            [member("a"), member("b", learner=True)],
            [PromoteLearner("rb")],
            id="a learner gets its vote",
        ),
        pytest.param(
            [A, node("b", M, M)],
            [member("a"), member("b", learner=True)],
            [SetManagerStatus("b", ManagerStatus(addr="b:1", raft_id="rb")), PromoteLearner("rb")],
            id="a member is recorded with its node",
        ),
        pytest.param(
            [A, node("b", W, M, managing=True)],
            [member("a"), member("b")],
            [RemoveMember("rb")],
            id="demoted: out of Raft first",
        ),
        pytest.param(
            [A, node("b", W, M, managing=True)],
            [member("a")],
            [SetRole("b", W), SetManagerStatus("b", None)],
            id="demoted and out of Raft: now its role",
        ),
        pytest.param(
            [replace(A, spec=NodeSpec(role=W)), node("b", M, M, managing=True)],
            [member("a"), member("b")],
            [TransferLeadership()],
            id="the leader itself is demoted: another must lead",
        ),
        pytest.param(
            [replace(A, spec=NodeSpec(role=W))], [member("a")], [], id="the last manager stays"
        ),
        pytest.param(
            [replace(A, spec=NodeSpec(role=W)), node("b", M, M, managing=True)],
            [member("a"), member("b", learner=True)],
            [PromoteLearner("rb")],
            id="a learner needs a vote before it can take over",
        ),
        pytest.param([A], [member("a"), member("b")], [RemoveMember("rb")], id="a deleted node"),
        pytest.param(
            [replace(A, spec=NodeSpec(role=W)), node("b", W, M, managing=True)],
            [member("a"), member("b"), member("c")],
            [RemoveMember("rb")],
            id="one at a time, itself last",
        ),
    ],
)
def test_roles_and_raft_membership_change_in_the_right_order(
    nodes: list[Node], members: list[Member], expect: list[object]
) -> None:
    assert plan_role_changes(nodes, members, "ra") == expect


def test_a_slow_learner_does_not_delay_the_next_promotion() -> None:
    nodes = [A, node("b", M, M, managing=True), node("c", M, M, managing=True)]
    members = [member("a"), member("b", learner=True), member("c", learner=True)]
    assert plan_role_changes(nodes, members, "ra", {"rb"}) == [PromoteLearner("rc")]
    assert plan_role_changes(nodes, members, "ra", {"rb", "rc"}) == [PromoteLearner("rb")]


def test_a_refused_removal_does_not_block_the_changes_that_make_it_possible() -> None:
    nodes = [A, node("b", W, M, managing=True)]
    members = [member("a"), member("b"), member("c")]
    assert plan_role_changes([*nodes, node("c", W, M, managing=True)], members, "ra", {"rb"}) == [
        RemoveMember("rc")
    ]
    nodes += [node("c", M, M, managing=True), node("d", M, M, managing=True)]
    members.append(member("d", learner=True))
    assert plan_role_changes(nodes, members, "ra", {"rb"}) == [PromoteLearner("rd")]
    assert plan_role_changes(nodes, members, "ra", {"rb", "rd"}) == [RemoveMember("rb")]


def test_removed_nodes_are_forgotten_after_their_certificates_expired() -> None:
    """Until then, the cluster refuses their certificates."""
    now, hour = dt.datetime(2026, 1, 1, tzinfo=dt.UTC), dt.timedelta(hours=1)
    times = {"old": (now - hour).isoformat(), "new": (now + hour).isoformat()}
    assert role_manager._expired(build.cluster(removed_nodes=times), now) == ["old"]
