"""Tests what commands do and say when a group of replicas cannot spare a member, or lost one."""

import shlex

import pytest

from common.model.service import Service
from common.model.task import Task
from tests.support.fakes.fake_agents import image_of, running
from tests.unit.manager.diagnosis.situations import (
    cluster,
    workers,
)

__all__ = ["cluster"]
pytestmark = pytest.mark.slow
MOUNT = shlex.quote("source=pg-{{.Task.Slot}},target=/data")


@pytest.fixture
async def pg(cluster):
    await workers(cluster)
    await cluster.run(
        "service create --name pg --replicas 3 --replicas-max-per-node 1 "
        f"--label shoal.replicated=on --mount {MOUNT} pg:1"
    )
    return cluster


def serving(cluster):
    tasks = running(cluster.store.view().find(Task))
    return {cluster.host_of(task): image_of(task) for task in tasks}


async def test_a_second_drain_waits_says_why_and_goes_on(pg):
    await pg.run("node drain m1")
    waited = await pg.attempt("node drain --wait --timeout 1ms m2")
    assert "the drain continues" in waited.stderr
    assert waited.stderr.count("group pg needs 2 of its 3 members") == 2  # the plan and the wait
    assert "shoal node activate m1" in waited.stderr
    assert serving(pg).keys() == {"m2", "m3"}
    problems = await pg.problems()
    assert {problem["Severity"] for problem in problems} == {"warning"}
    assert any("stays on m2, which is drained" in problem["Text"] for problem in problems)
    await pg.run("node activate m1")
    assert serving(pg).keys() == {"m1", "m3"}


async def test_an_update_waits_for_a_lost_member_until_the_label_is_off(pg):
    await pg.power("m3", on=False)
    await pg.run("service update --image pg:2 pg")
    await pg.wait(1200)
    assert serving(pg) == {"m1": "pg:1", "m2": "pg:1"}
    [waits] = [problem for problem in await pg.problems() if problem["Text"] == "its update waits"]
    way_out = "service update --label-add shoal.replicated=off pg"
    assert way_out in waits["Remedy"]
    await pg.run(way_out)
    assert serving(pg) == {"m1": "pg:2", "m2": "pg:2"}


async def test_a_lost_member_is_a_warning_only_while_the_others_are_a_majority(pg):
    await pg.power("m3", on=False)
    problems = await pg.problems()
    [lost] = [problem for problem in problems if problem["Kind"] == "service"]
    assert (lost["Severity"], lost["ReasonCode"]) == ("warning", "member_lost")
    assert "copy the files from the others: shoal node recover m3" in lost["Remedy"]
    assert "only files" not in str(problems)
    assert "start empty" not in str(problems)
    await pg.power("m2", on=False)
    problems = await pg.problems()
    assert {problem["Severity"] for problem in problems} == {"error"}
    assert "group pg has no majority" in str(problems)
    assert "only files" in str(problems)
    assert "node recover" not in str(problems)


async def test_an_ordinary_update_does_not_report_the_room_that_the_old_task_gives_up(pg):
    pg.ignore_stop_signals()
    await pg.run("service update --image pg:2 pg", rest_s=5)
    [service] = pg.store.view().find(Service)
    assert len(serving(pg)) == 2
    assert service.update_status.message == "update in progress"


async def test_a_node_with_the_majority_is_named_once_another_can_take_a_member(cluster):
    await workers(cluster)
    await cluster.run("node drain m3")
    await cluster.run(
        f"service create --name pg --replicas 3 --label shoal.replicated=on --mount {MOUNT} pg:1"
    )
    assert "loses its majority" not in str(await cluster.problems())
    await cluster.run("node activate m3")
    [crowded] = await cluster.problems()
    assert crowded["Severity"] == "warning"
    assert crowded["Text"].startswith("group pg loses its majority if m")
    assert crowded["Remedy"].endswith("shoal volume move pg-3 m3")
