"""A role is told which advised commands it has to leave to an admin."""

import pytest

from common.model.access_control import AccessRole, Caller
from common.model.caller_context import acting_as
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from tests.unit.manager.diagnosis.situations import (
    CRASH,
    WEB,
    cause,
    cluster,
    image,
    runs,
)

__all__ = ["cluster"]


ASK = "ask an admin to run: "


def remedy(cluster, role):
    with acting_as(Caller(name="ann", via="access", role=role, stacks=("*",))):
        problems = run_checks(ClusterSnapshot(cluster.store.view(), cluster.now))
    return next(problem.remedy for problem in problems if problem.name == "web")


@pytest.mark.parametrize(
    ("role", "for_node", "for_service"),
    [(AccessRole.ADMIN, "", ""), (AccessRole.DEPLOY, ASK, ""), (AccessRole.VIEW, ASK, ASK)],
)
async def test_only_what_would_be_refused_is_left_to_an_admin(cluster, role, for_node, for_service):
    await cluster.run(f"{WEB} --constraint node.labels.db==1 web:1")
    first, second = remedy(cluster, role).split("; or ")
    assert first == f"label a node that suits: {for_node}shoal node update --label-add db=1 m1"
    assert second.partition(": ")[2].startswith(f"{for_service}shoal service update")


async def test_each_role_reads_logs_itself(cluster):
    await cause(cluster, [runs(CRASH, image("web")), f"{WEB} web:1"])
    assert remedy(cluster, AccessRole.VIEW) == remedy(cluster, AccessRole.ADMIN)
