"""Deploys workers that boot, crash and end as their programs say, and reads the outcomes."""

import asyncio
import datetime as dt
import os
import random

import pytest
from msgspec.structs import replace

from common.model.alert import Consumer, Incident, IncidentKind, Shortage, ShortageKind
from common.model.deployment import Deployment
from common.model.extension_labels import DEPENDS_ON, STATEFUL
from common.model.service import Service, UpdateConfig
from common.model.stack import StackSpec
from common.model.task import (
    SECOND,
    Placement,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    Task,
    TaskState,
)
from common.reason_codes import Reason
from manager.alerts.notifications import ErrorTracker, format_message
from manager.deployments import history
from manager.deployments.release_watcher import ReleaseWatcher
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.crash_problems import crash_problems
from manager.diagnosis.deployment_problems import deployment_problems, release_error_problems
from manager.diagnosis.service_problems import service_problems
from manager.diagnosis.shortage_problems import shortage_problems
from manager.routes.readings import read_routes
from manager.routes.traffic_history import STEP
from manager.verdicts import outside_causes
from manager.verdicts.progress import evaluate_deploy_step, evaluate_service
from tests.support import build
from tests.support.cluster.registry import Program
from tests.support.deployment_driver import (
    CRASHES,
    FOREVER,
    IS_LONG_RUN,
    cluster,
)
from tests.support.fakes.memory_proposer import LoopClock

__all__ = ["cluster"]

SEEDS = int(os.environ.get("RELEASE_SEEDS", "20" if IS_LONG_RUN else "3"))


def worker(boots_s=0, ends_s=FOREVER, times=FOREVER, exit_code=1):
    """Return a program without ports. It ends in the first `times` tasks of each slot."""

    def on_start(process):
        started = process.machine.cluster.started
        runs = [run for run in started if (run.name, run.image) == (process.name, process.image)]
        if len(runs) <= times:
            # Nodes look at ports at whole seconds. `test_verdicts.py` has an end at such a look.
            process.exit_after(ends_s + 0.01, exit_code)

    return Program(boot_s=boots_s, ports=(), on_start=on_start)


class Site:
    """A stack with a worker and a database."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.programs = cluster.programs
        self.db_node = "m1"
        self._db_labels = {}
        cluster.server = worker()

    def stack(self, version, program=None, *, other=1, **spec):
        if program:
            self.programs[f"jobs:{version}"] = program
        jobs = build.service("s_jobs", image=f"jobs:{version}", **spec).spec
        db = build.service(
            "s_db",
            image=f"db:{other}",
            labels=self._db_labels,
            constraints=[f"node.hostname=={self.db_node}"],
        ).spec
        return StackSpec(name="s", services=(jobs, db))

    async def deploy(self, *stack, goes_back=False, other=1, **spec):
        stack = self.stack(*stack, other=other, **spec)
        return await self.cluster.deploy(stack, rollback_on_failure=goes_back, author="Ann")

    async def crash(self, name):
        [task] = self.cluster.tasks(name)
        await self.cluster.exit(task, 1)

    def check_database(self):
        """Give it a health check. Only a stateful task goes on when that fails."""
        check = {"Test": ["CMD", "check"], "Interval": 2 * SECOND, "Retries": 1}
        self.cluster.simulation.registry.push("db:1", Healthcheck=check)
        self.programs["db:1"] = Program()
        self._db_labels = {STATEFUL: "on"}

    async def report_health(self, name, reason):
        cluster = self.cluster
        [task] = cluster.tasks(name)
        cluster.process_of(task).program = Program(is_healthy=reason is Reason.HEALTHY)
        await cluster.simulation.until(lambda: cluster.tasks(name)[0].status.reason is reason)

    async def record_kill(self, victim, grower):
        """Store that a node has killed a process of the service `victim` for lack of memory."""
        victim, grower = (
            Consumer(name=name, service_id=self.cluster.api.services.get(name).id)
            for name in (victim, grower)
        )
        now = LoopClock().now()
        kill = Shortage(kind=ShortageKind.NODE_MEMORY, at=now, victim=victim, grower=grower)
        incident = Incident(id=f"n1.{now}", kind=IncidentKind.SHORTAGE, start=now, end=now)
        await self.cluster.put(replace(incident, subject=victim.service_id, shortage=kill))

    def states(self):
        return [past.state for past in history.list_deployments(self.cluster.store.view(), "s")]

    def problems(self):
        snapshot = ClusterSnapshot(self.cluster.store.view(), LoopClock().now())
        return list(deployment_problems(snapshot))


@pytest.fixture
def site(cluster):
    return Site(cluster)


def took_s(deployment):
    return (deployment.finished_at - deployment.created_at).total_seconds()


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", range(SEEDS))
async def test_a_release_fails_exactly_if_its_crashes_repeat(site, seed):
    rng = random.Random(seed)
    boots_s = rng.choice([0, 4, 12, 40])
    ends_s = boots_s + rng.choice([0.5, 2, 4])
    crashes = rng.choice([0, 1, FOREVER])
    order = rng.choice(["start-first", "stop-first"])
    spec = {"replicas": rng.choice([1, 3]), "update": UpdateConfig(order=order)}
    is_first = rng.random() < 0.3
    if not is_first:
        await site.deploy(1, **spec)
    stack = site.stack(2, worker(boots_s, ends_s, crashes), **spec)
    begun = await site.cluster.start(stack, rollback_on_failure=not is_first)
    for _ in range(rng.randrange(3)):
        await asyncio.sleep(rng.random() * ends_s)
        await site.cluster.change_leader()
    ended = await site.cluster.ended(begun.number)
    assert ended.verdict == ("failed" if crashes > 1 else "ready"), ended.error
    if crashes > 1 and is_first:
        return
    await asyncio.sleep(700)
    version = 1 if crashes > 1 else 2
    assert site.cluster.serving("jobs") == [f"jobs:{version}"] * spec["replicas"]
    assert site.problems() == []


@pytest.mark.parametrize("is_first", [False, True])
async def test_a_converged_service_may_still_fail_while_another_is_awaited(site, is_first):
    if not is_first:
        await site.deploy(1)
    site.programs["db:2"] = worker(boots_s=20)
    ended = await site.deploy(2, worker(ends_s=12), other=2)
    assert ended.state == "failed"
    assert ended.error.startswith("s_jobs: a task failed")


async def test_an_app_may_crash_for_as_long_as_its_database_boots(site):
    site.programs["db:1"] = worker(boots_s=35)
    assert (await site.deploy(1, worker(ends_s=1, times=7))).verdict == "ready"
    await site.cluster.change_leader()
    await asyncio.sleep(60)
    assert (await site.cluster.ended(1)).verdict == "ready"


async def test_a_crash_that_the_orchestrator_has_yet_to_see_gets_its_second_attempt(site):
    spec = {"replicas": 2, "update": UpdateConfig(parallelism=0)}
    await site.deploy(1, **spec)
    await site.cluster.start(site.stack(2, worker(boots_s=20), **spec))
    await asyncio.sleep(10)
    crash = {"state": TaskState.FAILED, "err": "exit 1", "reason_code": Reason.CRASHED.value}
    first, second = site.cluster.tasks("jobs")
    await site.cluster.exit(first, 1)
    await asyncio.sleep(1)

    def look(tx):
        task = tx.get(Task, second.id)
        tx.put(replace(task, status=replace(task.status, **crash)))
        steps = history.list_deployments(tx, "s")[0].steps
        return [evaluate_deploy_step(tx, step, LoopClock().now()).verdict for step in steps]

    assert "failed" not in await site.cluster.store.update(look)
    assert (await site.cluster.ended(2)).verdict == "ready"


async def test_no_second_attempt_is_awaited_if_it_would_come_late(site):
    restart = RestartPolicy(delay=3600 * 10**9)
    await site.deploy(1, restart=restart)
    assert (await site.deploy(2, worker(ends_s=1), restart=restart)).state == "failed"


async def test_more_replicas_of_a_busy_worker_are_not_taken_for_booting(site):
    await site.deploy(1)
    await asyncio.sleep(100)
    assert 5 <= took_s(await site.deploy(1, worker(boots_s=FOREVER), replicas=3)) < 7


@pytest.mark.parametrize("ends_s", [12, 17])
async def test_a_crash_in_or_after_the_boot_is_rolled_back_if_the_service_asks(site, ends_s):
    update = UpdateConfig(failure_action="rollback")
    await site.deploy(1, update=update)
    assert (await site.deploy(2, worker(12, ends_s), update=update)).state == "failed"
    await asyncio.sleep(30)
    assert site.cluster.serving("jobs") == ["jobs:1"]


async def test_only_a_slow_boot_makes_a_deployment_longer(site):
    assert took_s(await site.deploy(1)) < 6
    assert took_s(await site.deploy(2)) < 7
    assert 25 < took_s(await site.deploy(3, worker(boots_s=20))) < 29


async def test_a_program_that_is_always_busy_is_awaited_in_full_only_once(site):
    first = await site.deploy(1, worker(boots_s=FOREVER), update=UpdateConfig(order="start-first"))
    assert (first.verdict, took_s(first) < 70) == ("ready", True)
    second = await site.deploy(2, worker(boots_s=FOREVER))
    assert (second.verdict, took_s(second) < 25) == ("ready", True)


@pytest.mark.long_matrix
@pytest.mark.parametrize(("boots_s", "ends_s"), [(0, 8), (7, 7), (4, 9), (30, 30)])
async def test_a_program_may_end_with_0_again_and_again(site, boots_s, ends_s):
    for version in (1, 2):
        site.programs[f"db:{version}"] = worker(boots_s=50)
        program = worker(boots_s, ends_s, exit_code=0)
        assert (await site.deploy(version, program, other=version)).verdict == "ready"
    await asyncio.sleep(700)
    assert (await site.cluster.ended(2)).state == "succeeded"


@pytest.mark.long_matrix
@pytest.mark.parametrize("condition", ["on-failure", "none"])
@pytest.mark.parametrize(
    ("order", "boots_s", "ends_s"),
    [("stop-first", 0, 1), ("stop-first", 12, 13), ("start-first", 12, 13)],
)
async def test_a_worker_that_now_ends_with_0_is_unverified(site, order, condition, boots_s, ends_s):
    spec = {"restart": RestartPolicy(condition=condition), "update": UpdateConfig(order=order)}
    ending = worker(boots_s, ends_s, exit_code=0)
    await site.deploy(1, **spec)
    ended = await site.deploy(2, ending, **spec)
    assert ended.verdict == "unverified"
    assert ended.error.startswith("s_jobs: its command has ended with exit code 0")
    # From now on, it is a setup step.
    assert (await site.deploy(2, **spec)).verdict == "ready"
    assert (await site.deploy(3, ending, **spec)).verdict == "ready"


@pytest.mark.long_matrix
@pytest.mark.parametrize("ends_s", [1, 12])
async def test_an_old_crash_loop_fails_only_a_deployment_that_changes_nothing_else(site, ends_s):
    await site.deploy(1, worker(ends_s, ends_s))
    await asyncio.sleep(100)
    ended = await site.deploy(1, other=2, goes_back=True)
    assert (ended.verdict, ended.rolled_back_by) == ("unverified", 0)
    assert ended.error == "s_jobs: its tasks keep failing, as they did before"
    assert (await site.deploy(1, other=2)).verdict != "ready"


@pytest.mark.long_matrix
@pytest.mark.parametrize("restart", [None, RestartPolicy(condition="none")])
@pytest.mark.parametrize("has_leader", [True, False])
async def test_crashes_after_the_end_mark_the_release_and_alert(site, restart, has_leader):
    for version in (1, 2):
        await site.deploy(version, restart=restart)
    ended = await site.deploy(3, worker(ends_s=30), goes_back=True, restart=restart)
    assert ended.state == "succeeded"
    if not has_leader:
        await asyncio.sleep(50)
        await site.cluster.change_leader(pause_s=50)
    await asyncio.sleep(120)
    alerts = ErrorTracker(0, ())
    for second in range(0, 90, 3):
        assert len(site.problems()) == 1
        alerts.record_problems(site.problems(), second)
        await asyncio.sleep(3)
    assert format_message("m1", alerts.build_notification(()).lines).splitlines()[1:3] == [
        "error s: deployment 3 by Ann has failed since its release",
        "  go back to deployment 2: shoal stack rollback s",
    ]
    latest = history.list_deployments(site.cluster.store.view(), "s")[0]
    assert (latest.number, latest.state, latest.rolled_back_by) == (3, "failed", 0)
    assert (await site.cluster.roll_back()).rollback_to == 2
    assert site.problems() == []
    assert (await site.cluster.roll_back()).rollback_to == 1


async def test_a_release_that_runs_well_again_is_cleared_by_the_next_one(site):
    await site.deploy(1)
    await site.deploy(2, worker(ends_s=20, times=3))
    await asyncio.sleep(140)
    assert (site.states()[0], site.problems()) == ("failed", [])
    await site.deploy(3, worker(ends_s=30))
    await asyncio.sleep(200)
    [problem] = site.problems()
    assert problem.remedy == "go back to deployment 2: shoal stack rollback s"


async def test_a_rollback_skips_a_release_that_failed_later_only_when_it_is_told_to(site):
    digests = [site.cluster.simulation.registry.digest_of(f"jobs:{number}") for number in range(3)]
    for number, digest in enumerate(digests):
        site.programs[f"jobs:{number}"] = worker(ends_s=30 if number else FOREVER)
        await site.deploy(f"{number}@{digest}")
        await asyncio.sleep(200)
    kept = await site.cluster.api.deployments.history("s")
    assert (kept.rollback_to, kept.advised_rollback_to) == (2, 1)
    assert history.old_release_images(site.cluster.store.view(), digests) == []
    [problem] = site.problems()
    assert problem.remedy == (
        "go back to deployment 1, because 2 has failed after its release, too: "
        "shoal stack rollback --to 1 s"
    )
    await site.cluster.roll_back(to=1)
    await asyncio.sleep(200)
    assert site.problems() == []


@pytest.mark.release_check
async def test_the_release_before_many_that_failed_later_is_kept(site):
    await site.deploy(1)
    for version in range(2, history.KEPT + 4):
        await site.deploy(version, worker(ends_s=10))
        await asyncio.sleep(60)
    [problem] = site.problems()
    assert problem.remedy.endswith("--to 1 s")


@pytest.mark.long_matrix
@pytest.mark.parametrize("pause_s", [0, 900])
async def test_a_pause_of_the_database_does_not_change_the_way_back(site, pause_s):
    """A paused database leaves no incident."""
    await site.deploy(1)
    await site.deploy(2, worker(ends_s=10, times=4))
    await asyncio.sleep(70 + pause_s)
    assert site.states() == ["succeeded" if pause_s else "failed", "succeeded"]
    await site.deploy(3, worker(ends_s=1), goes_back=True)
    await asyncio.sleep(60)
    assert site.cluster.serving("jobs") == ["jobs:2"]


@pytest.mark.long_matrix
@pytest.mark.parametrize("has_new_leader", [False, True])
async def test_a_release_that_runs_well_again_is_no_longer_blamed(site, has_new_leader):
    await site.deploy(1)
    good = await site.deploy(2, worker(ends_s=10, times=4))
    await asyncio.sleep(70)
    assert site.states()[0] == "failed"
    if has_new_leader:
        await site.cluster.change_leader()
    await asyncio.sleep(90)
    assert await site.cluster.ended(2) == good
    assert site.problems() == []


async def test_a_release_that_keeps_crashing_stays_blamed(site):
    await site.deploy(1, worker(ends_s=100))
    await asyncio.sleep(330)
    for _ in range(100):
        assert site.states() == ["failed"]
        await asyncio.sleep(13)


async def test_an_unverified_release_is_blamed_and_keeps_its_doubt(site):
    await site.deploy(1)
    site.programs["db:1"] = worker(ends_s=12, boots_s=12)
    await site.crash("db")
    await asyncio.sleep(100)
    assert (await site.deploy(2, worker(ends_s=100))).verdict == "unverified"
    await asyncio.sleep(330)
    assert [problem.text for problem in site.problems()] == [
        "deployment 2 by Ann has failed since its release"
    ]
    assert (await site.cluster.ended(2)).verdict == "unverified"


@pytest.mark.long_matrix
@pytest.mark.parametrize("is_dependency", [True, False])
@pytest.mark.parametrize("is_bad", [False, True])
async def test_only_crashes_that_no_dependency_explains_count(site, is_dependency, is_bad):
    labels = {DEPENDS_ON: "db:started"} if is_dependency else {}
    await site.deploy(1, labels=labels)
    await site.deploy(2, worker(ends_s=10, times=FOREVER if is_bad else 4), labels=labels)
    site.programs["db:1"] = CRASHES
    await site.crash("db")
    await asyncio.sleep(70)
    assert site.states()[0] == ("succeeded" if is_dependency else "failed")
    assert not (is_dependency and site.problems())
    del site.programs["db:1"]
    await asyncio.sleep(200)
    assert site.states()[0] == ("failed" if is_bad else "succeeded")


@pytest.mark.long_matrix
@pytest.mark.parametrize(("after_s", "state"), [(9, "succeeded"), (200, "failed")])
async def test_a_cause_that_is_found_late_counts_if_it_began_in_time(site, after_s, state):
    """The database's node falls silent `after_s` into the third run, whose crash brings blame."""
    simulation = site.cluster.simulation
    await site.cluster.add_workers("w1")
    site.db_node = "w1"
    spec = {"labels": {DEPENDS_ON: "db:started"}, "constraints": ["node.role==manager"]}
    await site.deploy(1, worker(ends_s=10), **spec)
    await simulation.until(lambda: sum(run.image == "jobs:1" for run in simulation.started) == 3)
    await asyncio.sleep(after_s)
    simulation["w1"].cut_off()
    await simulation.until(lambda: site.states() == ["failed"])
    await site.cluster.lose_node("w1")  # It is found to be down some heartbeats after its last one.
    await asyncio.sleep(1)
    assert site.states() == [state]


@pytest.mark.long_matrix
@pytest.mark.parametrize("is_bad", [False, True])
async def test_crashes_while_the_database_was_unhealthy_do_not_count_afterwards(site, is_bad):
    site.check_database()
    labels = {DEPENDS_ON: "db:started"}
    await site.deploy(1, labels=labels)
    await site.deploy(2, worker(ends_s=10, times=FOREVER if is_bad else 5), labels=labels)
    await site.report_health("db", Reason.FAILING_CHECK)
    await asyncio.sleep(55)
    assert site.states()[0] == "succeeded"
    await site.report_health("db", Reason.HEALTHY)
    await asyncio.sleep(29)
    assert site.states()[0] == "succeeded"
    await asyncio.sleep(100)
    assert site.states()[0] == ("failed" if is_bad else "succeeded")


@pytest.mark.long_matrix
@pytest.mark.parametrize(("grower", "state"), [("s_db", "succeeded"), ("s_jobs", "failed")])
async def test_kills_for_memory_count_only_if_the_release_has_taken_it(site, grower, state):
    await site.deploy(1)
    await site.deploy(2, worker(ends_s=10))
    for _ in range(6):
        await site.record_kill("s_jobs", grower)
        await asyncio.sleep(15)
    assert site.states()[0] == state


async def test_a_stateful_service_does_not_excuse_the_one_that_it_depends_on(site):
    for version, program in ((1, None), (2, worker(ends_s=10))):
        stack = site.stack(version, program)
        jobs, db = stack.services
        db = replace(db, labels={**db.labels, STATEFUL: "on", DEPENDS_ON: "jobs:started"})
        assert (await site.cluster.deploy(replace(stack, services=(jobs, db)))).verdict == "ready"
    site.programs["db:1"] = CRASHES
    await site.crash("db")
    await asyncio.sleep(70)
    assert site.states()[0] == "failed"


async def test_a_node_that_only_an_earlier_task_has_used_excuses_nothing(site):
    await site.cluster.add_workers("w1")
    await site.deploy(1, constraints=["node.role==worker"])
    await site.deploy(2, worker(ends_s=100), constraints=["node.role==manager"])
    await asyncio.sleep(60)
    await site.cluster.lose_node("w1")
    await asyncio.sleep(275)
    assert site.cluster.store.view().find(Incident, subject=site.cluster.node("w1").id)
    assert site.states()[0] == "failed"


async def test_after_a_rollback_that_failed_later_the_next_goes_further_back(site):
    for version in (1, 2, 3):
        await site.deploy(version)
    site.programs["jobs:2"] = worker(ends_s=30)
    await site.cluster.roll_back()
    await asyncio.sleep(200)
    assert (await site.cluster.ended(4)).state == "failed"
    assert (await site.cluster.roll_back()).rollback_to == 1


@pytest.mark.long_matrix
@pytest.mark.parametrize("program", [worker(ends_s=30, times=2), worker(ends_s=400)])
async def test_few_or_late_crashes_leave_a_release_good(site, program):
    await site.deploy(1, program)
    await asyncio.sleep(1500)
    assert [past.state for past in site.cluster.store.view().all(Deployment)] == ["succeeded"]


async def serve(site, seconds, percent):
    """Send 100 requests in each step, and return the problems of the release afterwards."""
    simulation = site.cluster.simulation
    [process] = simulation.running("s_jobs")
    for _ in range(seconds // STEP.seconds):
        for status, count in ((500, percent), (200, 100 - percent)):
            process.program = Program(http_status=status)
            assert simulation.proxies.visit("shop.test", times=count).status == status
        await asyncio.sleep(STEP.seconds)
    view = simulation.view()
    readings = read_routes(simulation.manager.leader_components.routes.monitor, view, [])
    return list(release_error_problems(ClusterSnapshot(view, LoopClock().now(), routes=readings)))


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("before", "after", "delay_s", "is_jump"),
    [
        (0, 5, 0, True),
        (0, 50, 400, True),
        (20, 25, 0, False),
        (20, 90, 0, True),
        (0, 50, 700, False),
    ],
)
async def test_a_jump_in_errors_names_the_release(site, before, after, delay_s, is_jump):
    labels = {"shoal.route": "shop.test:80"}
    site.cluster.server = Program()
    await site.deploy(1, labels=labels)
    await serve(site, 300, before)
    await site.deploy(2, labels=labels)
    assert await serve(site, delay_s, before) == []
    for seconds in (60, 900):
        problems = [(problem.text, problem.remedy) for problem in await serve(site, seconds, after)]
        text = "deployment 2 by Ann is followed by a jump in errors"
        assert problems == [(text, "go back to deployment 1: shoal stack rollback s")] * is_jump
    assert await serve(site, 60, before) == []
    assert (await site.cluster.ended(2)).state == "succeeded"


async def release_with_visitors(site, **labels):
    labels["shoal.route"] = "shop.test:80"
    site.cluster.server = Program()
    await site.deploy(1, labels=labels)
    await serve(site, 100, 0)
    await site.deploy(2, labels=labels)


async def test_the_first_errors_after_a_release_are_a_warning_without_a_rollback(site):
    await release_with_visitors(site)
    assert await serve(site, 20, 1) == []
    [problem] = await serve(site, 10, 30)
    assert (problem.severity, problem.text) == (
        "warning",
        "deployment 2 is followed by some errors",
    )
    assert "rollback" not in problem.remedy
    assert await serve(site, 20, 0) == []


@pytest.mark.long_matrix
@pytest.mark.parametrize("is_bad", [False, True])
async def test_errors_while_the_database_is_down_are_not_the_releases(site, is_bad):
    await release_with_visitors(site, **{DEPENDS_ON: "db:started"})
    site.programs["db:1"] = CRASHES
    await site.crash("db")
    assert await serve(site, 90, 50) == []
    del site.programs["db:1"]
    assert await serve(site, 20, 50) == []
    problems = await serve(site, 90, 50 * is_bad)
    assert [problem.severity for problem in problems] == ["error"] * is_bad


async def test_errors_while_the_database_was_unhealthy_do_not_count_afterwards(site):
    site.check_database()
    await release_with_visitors(site, **{DEPENDS_ON: "db:started"})
    await site.report_health("db", Reason.FAILING_CHECK)
    assert await serve(site, 90, 50) == []
    await site.report_health("db", Reason.HEALTHY)
    assert await serve(site, 10, 50) == []
    assert [problem.severity for problem in await serve(site, 90, 50)] == ["error"]


@pytest.mark.long_matrix
@pytest.mark.parametrize("grower", ["s_db", "s_jobs"])
async def test_a_release_that_takes_the_memory_of_its_database_is_not_excused(site, grower):
    await release_with_visitors(site, **{DEPENDS_ON: "db:started"})
    for _ in range(4):
        await site.crash("db")
        await site.record_kill("s_db", grower)
        problems = await serve(site, 30, 50)
    assert [problem.severity for problem in problems] == ["error"] * (grower == "s_jobs")


async def test_no_cause_is_sought_for_a_route_without_errors(site, monkeypatch):
    """The search reads the whole stack, and a console asks several times a second."""
    await release_with_visitors(site)
    monkeypatch.delattr(outside_causes, "find")
    assert await serve(site, 60, 0) == []


async def test_no_rollback_is_advised_after_the_service_has_gone_back_by_itself(site):
    update = UpdateConfig(failure_action="rollback")
    await site.deploy(1, update=update)
    await site.deploy(2, worker(ends_s=1), update=update)
    await asyncio.sleep(60)
    [problem] = site.problems()
    assert problem.severity == "warning"
    assert problem.remedy.startswith("correct the cause")


@pytest.mark.parametrize("is_deployed", [True, False])
async def test_a_paused_update_is_first_told_to_go_back_as_it_came(site, is_deployed):
    await site.deploy(1)
    site.programs["jobs:2"] = worker(ends_s=1)
    if is_deployed:
        await site.deploy(2)
    else:
        [jobs] = site.cluster.store.view().find(Service, name="s_jobs")
        await site.cluster.api.services.update(
            jobs.id,
            jobs.version.index,
            replace(jobs.spec, task_template=site.stack(2).services[0].task_template),
        )
    await asyncio.sleep(60)
    found = service_problems(ClusterSnapshot(site.cluster.store.view(), LoopClock().now()))
    commands = [part.text for part in found[0].remedy_parts if part.command]
    back = "shoal stack rollback s" if is_deployed else "shoal service rollback s_jobs"
    assert commands[1:] == [back, "shoal service update --force s_jobs"]


async def test_a_release_that_runs_well_again_is_not_blamed_for_another_service(site):
    await site.deploy(1)
    await site.deploy(2, worker(ends_s=20, times=3), other=2)
    await asyncio.sleep(140)
    await site.crash("db")
    assert (site.states()[0], site.problems()) == ("failed", [])


@pytest.mark.parametrize(("version", "is_over"), [(2, True), (1, False)])
async def test_a_higher_limit_ends_the_advice_to_go_back(site, version, is_over):
    await site.deploy(1)
    await site.deploy(2, worker(ends_s=1), other=2)
    site.programs.clear()
    [jobs] = site.cluster.store.view().find(Service, name="s_jobs")
    task = replace(
        site.stack(version).services[0].task_template if version == 1 else jobs.spec.task_template,
        resources=ResourceRequirements(limits=Resources(memory_bytes=1 << 30)),
    )
    spec = replace(jobs.spec, task_template=task)
    await site.cluster.api.services.update(jobs.id, jobs.version.index, spec)
    await asyncio.sleep(120)
    assert (site.problems() == []) == is_over


async def update_by_hand(site, version, **fields):
    jobs = site.cluster.api.services.get("s_jobs")
    container = replace(jobs.spec.task_template.container_spec, image=f"jobs:{version}")
    task = replace(jobs.spec.task_template, container_spec=container, **fields)
    spec = replace(jobs.spec, task_template=task)
    await site.cluster.api.services.update(jobs.id, jobs.version.index, spec)


def service_findings(site):
    snapshot = ClusterSnapshot(site.cluster.store.view(), LoopClock().now())
    return [*service_problems(snapshot), *crash_problems(snapshot)]


def advised_rollbacks(site):
    parts = (part for problem in service_findings(site) for part in problem.remedy_parts)
    return {part.text for part in parts if "rollback" in part.command}


async def record(site, kind, name, start, end):
    id = site.cluster.api.services.get(name).id
    await site.cluster.put(Incident(id=f"{id}.1", kind=kind, subject=id, start=start, end=end))


@pytest.mark.parametrize(("second", "flags"), [(2, "--to 1 "), (3, "")])
async def test_two_broken_updates_are_both_taken_back(site, second, flags):
    await site.deploy(1)
    site.programs[f"jobs:{second}"] = worker(ends_s=1)
    await update_by_hand(site, 2)
    await update_by_hand(site, second, placement=Placement(constraints=("node.labels.a!=b",)))
    await asyncio.sleep(20)
    assert advised_rollbacks(site) == {f"shoal service rollback {flags}s_jobs"}
    if flags:
        jobs = site.cluster.api.services.get("s_jobs")
        await site.cluster.api.services.update(
            jobs.id, jobs.version.index, jobs.spec, rollback_to=1
        )
        await asyncio.sleep(120)
        assert (site.cluster.serving("jobs"), service_findings(site)) == (["jobs:1"], [])


async def test_a_revision_that_crashed_until_its_end_is_skipped(site):
    await site.deploy(1)
    site.programs |= {"jobs:2": worker(ends_s=100), "jobs:3": worker(ends_s=1)}
    await update_by_hand(site, 2)
    await asyncio.sleep(110)
    now = LoopClock().now() - dt.timedelta(seconds=5)
    await record(site, IncidentKind.TASK_FAILED, "s_jobs", now, now)
    await update_by_hand(site, 3)
    await asyncio.sleep(20)
    assert advised_rollbacks(site) == {"shoal service rollback --to 1 s_jobs"}


@pytest.mark.parametrize(("times", "state"), [(3, "succeeded"), (FOREVER, "failed")])
async def test_an_update_by_hand_does_not_bring_back_the_blame_for_past_crashes(site, times, state):
    await site.deploy(1)
    await site.deploy(2, worker(ends_s=20, times=times), other=2)
    await asyncio.sleep(130)
    now = LoopClock().now()
    await record(site, IncidentKind.TASK_FAILED, "s_jobs", now - dt.timedelta(seconds=110), now)
    assert site.states()[0] == "failed"
    site.programs["jobs:3"] = worker(ends_s=1)
    await update_by_hand(site, 3)
    await asyncio.sleep(20)
    flags = "--to 1 " if state == "failed" else ""
    assert site.states()[0] == state
    assert advised_rollbacks(site) == {f"shoal service rollback {flags}s_jobs"}


async def test_the_next_release_marks_one_that_the_watcher_has_yet_to_see(site, monkeypatch):
    monkeypatch.setattr(ReleaseWatcher, "on_event", lambda *_: None)
    await site.deploy(1)
    await site.deploy(2, worker(ends_s=20))
    await asyncio.sleep(100)
    assert site.states() == ["succeeded", "succeeded"]
    await site.deploy(3)
    assert site.states() == ["succeeded", "failed", "succeeded"]


@pytest.mark.long_matrix
@pytest.mark.parametrize(("ends_s", "is_blamed"), [(100, True), (700, False)])
async def test_an_update_by_hand_that_crashes_after_its_watch_is_told_to_go_back(
    site, ends_s, is_blamed
):
    await site.deploy(1)
    site.programs["jobs:2"] = worker(ends_s=ends_s)
    await update_by_hand(site, 2)
    await asyncio.sleep(3.5 * ends_s)
    assert [problem.text for problem in service_findings(site)] == ["its tasks keep failing"]
    assert advised_rollbacks(site) == ({"shoal service rollback s_jobs"} if is_blamed else set())


@pytest.mark.long_matrix
@pytest.mark.parametrize(("back_s", "is_over"), [(60, True), (None, False), (200, False)])
async def test_crashes_are_over_when_the_database_is_back(site, back_s, is_over):
    start = LoopClock().now()
    await site.deploy(1, worker(ends_s=100, times=3), labels={DEPENDS_ON: "s_db"})
    await asyncio.sleep(380 - (LoopClock().now() - start).total_seconds())
    end = back_s and LoopClock().now() - dt.timedelta(seconds=back_s)
    await record(site, IncidentKind.NO_TASK, "s_db", start, end)
    assert (service_findings(site) == []) == is_over
    jobs = site.cluster.api.services.get("s_jobs")
    waited = evaluate_service(site.cluster.store.view(), jobs, LoopClock().now())
    assert (waited.verdict == "ready") == is_over


@pytest.mark.parametrize("is_back", [False, True])
async def test_the_rollback_comes_second_while_the_database_is_away(site, is_back):
    await site.deploy(1, labels={DEPENDS_ON: "s_db"})
    site.programs["jobs:2"] = worker(ends_s=1)
    await update_by_hand(site, 2)
    await asyncio.sleep(20)
    now = LoopClock().now()
    await record(site, IncidentKind.NO_TASK, "s_db", now, now if is_back else None)
    assert advised_rollbacks(site) == {"shoal service rollback s_jobs"}
    assert service_findings(site)[0].remedy.startswith("fix s_db first") != is_back


async def test_an_update_by_hand_that_found_no_task_to_replace_is_told_to_go_back(site):
    await site.deploy(1)
    site.programs["jobs:2"] = worker(ends_s=1)
    for spec in (site.stack(1, replicas=0), site.stack(2)):
        await asyncio.sleep(20)
        jobs = site.cluster.api.services.get("s_jobs")
        changed = replace(spec.services[0], labels=jobs.spec.labels)
        await site.cluster.api.services.update(jobs.id, jobs.version.index, changed)
    await asyncio.sleep(60)
    assert site.cluster.api.services.get("s_jobs").update_status is None
    assert advised_rollbacks(site) == {"shoal service rollback s_jobs"}


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("ends_s", "is_late", "goes_back"), [(1, False, True), (12, False, True), (12, True, False)]
)
async def test_a_release_that_is_killed_at_its_limit_is_first_told_to_go_back(
    site, ends_s, is_late, goes_back
):
    """After 12 seconds, the update is complete, but the deployment still waits for the database."""
    limits = ResourceRequirements(limits=Resources(memory_bytes=16 << 20))
    await site.deploy(1)
    site.programs["db:2"] = worker(boots_s=20)
    stack = site.stack(2, worker(ends_s=ends_s), other=2)
    spec, db = stack.services
    limited = replace(spec, task_template=replace(spec.task_template, resources=limits))
    await site.cluster.deploy(replace(stack, services=(limited, db)))
    await asyncio.sleep(is_late)
    commands = await advice_after_a_kill(site)
    back = ["shoal stack rollback s"] * goes_back
    assert commands[:-1] == [*back, "shoal service update --limit-memory 32M s_jobs"]


async def test_a_limit_that_was_raised_too_little_is_raised_again(site):
    low, higher = (ResourceRequirements(limits=Resources(memory_bytes=n << 20)) for n in (16, 32))
    await site.deploy(1)
    await update_by_hand(site, 1, resources=low)
    await asyncio.sleep(3600)
    site.programs["jobs:1"] = worker(ends_s=1)
    await update_by_hand(site, 1, resources=higher)
    await asyncio.sleep(20)
    assert site.cluster.api.services.get("s_jobs").update_status.state == "paused"
    assert (await advice_after_a_kill(site))[0] == "shoal service update --limit-memory 64M s_jobs"


async def advice_after_a_kill(site):
    jobs = site.cluster.api.services.get("s_jobs")
    now = LoopClock().now() - dt.timedelta(seconds=0.5)
    killed = site.cluster.store.view().find(Task, service_id=jobs.id)[-1]
    victim = Consumer(name="s_jobs", service_id=jobs.id, task_id=killed.id)
    kill = Shortage(kind=ShortageKind.TASK_MEMORY, at=now, victim=victim)
    incident = Incident(id="n1.1", kind=IncidentKind.SHORTAGE, start=now, end=now)
    await site.cluster.put(replace(incident, subject=jobs.id, shortage=kill))
    [problem] = shortage_problems(ClusterSnapshot(site.cluster.store.view(), now))
    return [part.text for part in problem.remedy_parts if part.command]
