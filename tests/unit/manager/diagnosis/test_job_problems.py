"""Tests what `shoal why` says about jobs, about the start of a problem, and about its cause."""

import datetime as dt

import pytest

from tests.support.cluster.registry import Program
from tests.unit.manager.diagnosis.situations import (
    CRASH,
    WEB,
    cause,
    cluster,
    cured,
    down,
    image,
    runs,
    said,
    ways,
    workers,
)

__all__ = ["cluster"]
pytestmark = pytest.mark.slow

JOB = f"{WEB} --mode replicated-job --schedule '*/10 * * * *'"
IN_STACK = "service create --label com.docker.stack.namespace=s"
HANGS = runs(Program())
CRASHES = runs(CRASH)


def minutes(count):
    return lambda cluster: cluster.wait(60 * count)


def age_s(cluster, problem):
    return (cluster.now - dt.datetime.fromisoformat(problem["Since"])).total_seconds()


# Name -> the steps that cause a problem, its text and severity, and the number of its ways out.
SITUATIONS = {
    "failed": ([CRASHES, f"{JOB} web:1", minutes(12)], "its last run has failed", "error", 1),
    "failed, and the next run is under way": (
        [CRASHES, f"{JOB} web:1", minutes(12), HANGS, minutes(10)],
        "its last run has failed",
        "error",
        1,
    ),
    "retried": (
        [CRASHES, f"{JOB} --restart-delay 1h web:1", minutes(12)],
        "its run has failed, and is tried again",
        "error",
        1,
    ),
    "slow once": ([HANGS, f"{JOB} web:1", minutes(22)], "skips its runs", "warning", 2),
    "hung": ([HANGS, f"{JOB} web:1", minutes(42)], "skips its runs", "error", 2),
    "limit": (
        [HANGS, f"{JOB} --time-limit 1m web:1", minutes(12)],
        "its last run has hit its time limit",
        "error",
        2,
    ),
    "never ends before the next run": (
        [HANGS, f"{JOB} --schedule-overlap replace web:1", minutes(22)],
        "its last run was stopped before its end",
        "error",
        1,
    ),
    "piled up": (
        [HANGS, f"{JOB} --schedule-overlap allow web:1", minutes(52)],
        "has 5 runs at once",
        "warning",
        1,
    ),
    "global job for no node": (
        [f"{WEB} --mode global-job --constraint node.labels.db==1 web:1"],
        "runs on no node",
        "error",
        2,
    ),
}


@pytest.mark.long_matrix
@pytest.mark.parametrize("name", SITUATIONS)
async def test_each_way_out_ends_the_problem_of_a_job(cluster, name):
    steps, text, severity, count = SITUATIONS[name]
    for number in range(count):
        if number:
            await cluster.begin()
            await cluster.wait(-cluster.now.timestamp() % 600 + 1)  # as far from the next run
        await cause(cluster, [*steps, cured])
        [problem] = await cluster.problems("web")
        assert (problem["Text"], problem["Severity"]) == (text, severity)
        assert len(ways(problem)) == count, said(problem)
        way = ways(problem)[number]
        await cluster.run(*(line.replace("DURATION", "1m") for line in way))
        if "--force" not in way[0]:
            await cluster.run("service update --force web")
        assert await cluster.problems("web") == [], way


async def test_a_job_has_no_problem_before_its_first_run_nor_after_a_good_retry(cluster):
    await cause(cluster, [f"{JOB} --restart-delay 3m web:1"])
    assert await cluster.problems() == []
    for step in (CRASHES, minutes(11), cured, minutes(4)):
        await step(cluster)
    assert await cluster.problems() == []


async def test_a_problem_does_not_count_from_an_earlier_failure(cluster):
    pinned = f"{WEB} --constraint node.hostname==m2 web:1"
    await cause(cluster, [workers, CRASHES, pinned, minutes(2)])
    [problem] = await cluster.problems("web")
    assert age_s(cluster, problem) > 120
    for step in (cured, minutes(10), down("m2")):
        await step(cluster)
    await cluster.wait(12)
    [problem] = await cluster.problems("web")
    down_s = (cluster.now - cluster.node("m2").status.down_since).total_seconds()
    assert (age_s(cluster, problem), problem["Tried"]) == (pytest.approx(down_s, abs=0.1), "")


async def test_the_failed_migration_comes_before_those_that_wait_for_it(cluster):
    await cause(
        cluster,
        [
            runs(CRASH, image("migrate")),
            f"{IN_STACK} --name a --depends-on b:healthy a:1",
            f"{IN_STACK} --name b --depends-on c:completed b:1",
            f"{IN_STACK} --name c --mode replicated-job --restart-condition none migrate:1",
        ],
    )
    for subject in ("", "s"):
        found = await cluster.problems(subject)
        assert [problem["Name"] for problem in found] == ["c", "b", "a"]
        assert found[1]["Remedy"] == "fix c first; see: shoal why c"
