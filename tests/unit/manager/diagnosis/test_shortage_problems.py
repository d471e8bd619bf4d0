"""Lets nodes report shortages, and reads `shoal why` and `shoal incidents`."""

import datetime as dt
import json
import random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.access_control import AccessRole, Caller
from common.model.alert import Consumer, Incident, IncidentKind, Shortage, ShortageKind
from common.model.service import Service
from common.model.task import Task, TaskState, TaskStatus
from common.protocol.node_resources import ResourceReport, TaskMemory
from common.protocol.shortages import Growth, ShortageReport
from common.reason_codes import Reason
from manager.access.scoped_view import ScopedView
from manager.alerts.notifications import ErrorTracker
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.console_overview import ConsoleOverview
from manager.history import incidents
from manager.history.shortages import NodePressure, ShortageRecorder
from manager.verdicts import progress
from tests.support.cluster.queries import only_process, task_states
from tests.support.cluster.registry import Program
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.diagnosis.situations import (
    CRASH,
    HEALTH_CHECK,
    OUT_OF_MEMORY,
    cluster,
    said,
    ways,
)
from worker.network.ingress.port_publisher import PortPublisher
from worker.pressure.shortage_log import ShortageLog

__all__ = ["cluster"]


MIB, GIB = 1 << 20, 1 << 30
ON_M1 = "--constraint node.hostname==m1"
STACK = "--label com.docker.stack.namespace"


@pytest.fixture
async def shop(cluster):
    await cluster.run(
        f"service create --name shop_db {STACK}=shop {ON_M1} --label shoal.stateful=on db:1",
        f"service create --name shop_web {STACK}=shop {ON_M1} web:1",
        f"service create --name blog_web {STACK}=blog {ON_M1} web:1",
        rest_s=1,
    )
    cluster.log = ShortageLog(IdGenerator(random.Random(2)))
    return cluster


async def start_far_service(cluster):
    await cluster.add_workers("m2")
    await cluster.run("service create --name far --constraint node.hostname==m2 web:1")


async def fill_disk(cluster):
    cluster.simulation["m1"].disk = 20 * GIB
    cluster.simulation["m1"].disk_available = GIB
    await cluster.describe("m1", warnings=("a disk is full: shop_up has filled volume uploads",))


def part(cluster, name, before=0, now=0):
    view = cluster.store.view()
    [service] = view.find(Service, name=name)
    task = max(view.find(Task, service_id=service.id), key=lambda task: task.desired_state.to_run)
    return Consumer(
        name=name, service_id=service.id, task_id=task.id, before=before * MIB, now=now * MIB
    )


async def suffer(cluster, kind, times=1, **facts):
    """Let m1 report a shortage."""
    for _ in range(times):
        cluster.log.record(Shortage(kind=kind, at=cluster.now, **facts))
    report = ShortageReport(sent_at=cluster.now, shortages=tuple(cluster.log.entries))
    recorder = cluster.simulation.manager.leader_components.shortages
    with cluster.store.watch(kinds=frozenset({Incident})) as watcher:
        recorder.on_report(cluster.node("m1").id, report)
        await watcher.wait()
    await cluster.wait(1)


async def kill_database(cluster, grower="shop_web"):
    victim, grown = part(cluster, "shop_db"), part(cluster, grower, 50, 700)
    await suffer(cluster, ShortageKind.NODE_MEMORY, victim=victim, process="postgres", grower=grown)


async def listed(cluster, name=""):
    result = await cluster.attempt(f"incidents --format json {name}")
    return [json.loads(line) for line in result.stdout.splitlines()]


async def test_why_names_victim_grower_and_a_command_that_ends_the_problem(shop):
    await start_far_service(shop)
    await kill_database(shop)
    for name in ("", "m1", "shop", "shop_db", "shop_web"):
        [problem] = await shop.problems(name)
        assert (problem["Severity"], problem["Name"]) == ("error", "m1")
    assert said(problem).startswith(
        "ran out of memory | postgres of shop_db was killed (just now) | "
        "shop_web grew from 50 MiB to 700 MiB | limit shop_web"
    )
    assert not await shop.problems("far")
    assert ways(problem) == [["service update --limit-memory 432M shop_web"]]
    await shop.run(*ways(problem)[0])
    assert not await shop.problems()


async def test_the_advised_limit_fits_the_node_after_a_leak_has_filled_its_swap(shop):
    memory = shop.node("m1").description.resources.memory_bytes
    grown = part(shop, "shop_web", 50, 3 * memory // MIB)
    await suffer(shop, ShortageKind.NODE_MEMORY, victim=part(shop, "shop_db"), grower=grown)
    [problem] = await shop.problems()
    [[line]] = ways(problem)
    assert 0 < int(line.split()[3].removesuffix("M")) * MIB < memory


async def test_a_last_kill_by_the_replaced_task_does_not_bring_the_problem_back(shop):
    old = part(shop, "shop_web", 50, 700)
    await shop.run("service update --limit-memory 432M shop_web")
    await suffer(shop, ShortageKind.NODE_MEMORY, victim=old, grower=old)
    assert not await shop.problems()


@pytest.mark.release_check
async def test_a_shortage_fades_and_stays_an_incident(shop):
    await start_far_service(shop)
    await kill_database(shop)
    await shop.wait(11 * 60)
    assert [problem["Severity"] for problem in await shop.problems()] == ["warning"]
    await shop.wait(3600)
    assert not await shop.problems()
    for name in ("", "m1", "shop", "shop_db", "shop_web"):
        [incident] = await listed(shop, name)
        assert (incident["Kind"], incident["Name"]) == ("out-of-memory", "shop_db")
    assert incident["Text"] == (
        "lost a process: m1 ran out of memory; postgres of shop_db was killed; "
        "shop_web grew from 50 MiB to 700 MiB"
    )
    assert not await listed(shop, "far")


async def test_a_database_that_has_grown_gets_no_limit(shop):
    await kill_database(shop, grower="shop_db")
    [problem] = await shop.problems()
    assert problem["Remedy"].startswith("give m1 more memory")
    assert not ways(problem)


@pytest.mark.long_matrix
@pytest.mark.parametrize("program", [Program(is_healthy=False), OUT_OF_MEMORY])
async def test_symptoms_on_that_node_come_second_and_lose_their_guesses(shop, program):
    await shop.add_workers("m2")
    shop.registry.push("bad:1", program, Healthcheck=HEALTH_CHECK)
    for name, node in (("a", "m1"), ("b", "m2")):
        flags = f"--constraint node.hostname=={node} --restart-delay 1h"
        await shop.run(f"service create --name {name} {flags} bad:1")
    before = {problem["Name"]: problem for problem in await shop.problems()}
    await kill_database(shop)
    node, near, far = await shop.problems()
    assert node["Name"] == "m1"
    assert near["Reasons"] == ["probably because m1 ran out of memory", *before["a"]["Reasons"]]
    assert "--health-start-period" not in near["Remedy"]
    assert ways(near)[0] == ways(node)[0]
    assert far == before["b"]
    assert [problem["Name"] for problem in await shop.problems("a")] == ["m1", "a"]
    view = shop.store.view()
    shown = await ConsoleOverview(view).collect_changes(ClusterSnapshot(view, shop.now))
    assert [problem.name for problem in shown.problems] == ["m1", "a", "b"]


async def test_a_kill_for_memory_is_not_blamed_on_a_disk(shop):
    shop.program = lambda _: OUT_OF_MEMORY
    await shop.run(f"service create --name a --limit-memory 64M {ON_M1} web:1")
    [before] = await shop.problems()
    await fill_disk(shop)
    await suffer(shop, ShortageKind.DISK_EVICTION, victim=part(shop, "blog_web"))
    *_, after = await shop.problems()
    assert said(after) == said(before)


async def release_that_fits_only_alone(shop, flags=""):
    """Return the service and its killed task."""
    await shop.run(f"service create --name a --update-order start-first {flags} {ON_M1} web:1")
    old = part(shop, "a")

    def program(task):
        other = shop.store.view().get(Task, old.task_id)
        is_beside = task.id != old.task_id and other and other.desired_state.to_run
        return OUT_OF_MEMORY if task.service_id == old.service_id and is_beside else None

    shop.program = program
    await shop.run("service update --image web:2 a")
    await shop.wait(30)
    view = shop.store.view()
    tasks = view.find(Task, service_id=old.service_id)
    return view.get(Service, old.service_id), [task for task in tasks if task.id != old.task_id]


@pytest.mark.parametrize("flags", ["", "--limit-memory 2G"])
async def test_a_release_that_is_killed_beside_the_old_task_is_told_to_stop_first(shop, flags):
    service, killed = await release_that_fits_only_alone(shop, flags)
    new = replace(part(shop, "a", 0, 494), task_id=killed[-1].id)
    await suffer(shop, ShortageKind.NODE_MEMORY, victim=new, grower=new)
    problems = await shop.problems()
    way = ["service update --update-order stop-first --update-failure-action rollback a"]
    assert [ways(problem)[0] for problem in problems] == [way, way]
    assert "beside the old one" in said(problems[0])
    assert "--limit-memory" not in "".join(map(said, problems))
    await shop.run(*way)
    await shop.wait(30)
    tasks = shop.store.view().find(Task, service_id=service.id)
    running = [task for task in tasks if task.status.state is TaskState.RUNNING]
    assert [task.spec.container_spec.image[:5] for task in running] == ["web:2"]
    assert not await shop.problems()


@pytest.mark.parametrize("action", ["pause", "rollback"])
async def test_such_a_release_gets_a_second_try_and_its_error_names_the_way_out(shop, action):
    since = shop.now
    service, killed = await release_that_fits_only_alone(shop, f"--update-failure-action {action}")
    assert sum(task.status.state is TaskState.FAILED for task in killed) == 2
    view = shop.store.view()
    if action == "pause":
        verdict = progress.evaluate_service(view, service, shop.now, since)
    else:
        verdict = progress.evaluate_rollback(view, service, since)
    assert "beside the old one" in verdict.reason
    assert "{order: stop-first, failure_action: rollback}" in verdict.reason


async def test_why_first_offers_to_delete_files_in_the_volume_that_a_task_has_filled(shop):
    mount = "--mount type=volume,source=uploads,target=/uploads"
    await shop.run(f"service create --name shop_up {STACK}=shop {mount} {ON_M1} web:1")
    up = part(shop, "shop_up")
    await fill_disk(shop)
    evicted = TaskStatus(state=TaskState.FAILED, reason_code=Reason.DISK_EVICTED)
    await shop.put(replace(shop.store.view().get(Task, up.task_id), status=evicted))
    await suffer(shop, ShortageKind.DISK_EVICTION, victim=up, grower=up)
    problems = await shop.problems()
    assert {problem["Name"] for problem in problems} == {"m1"}
    for problem in problems:
        assert problem["Remedy"].startswith("delete files in /uploads")
        assert ways(problem)[0] == ["stack run --entrypoint sh shop up"]


async def test_a_disk_error_and_the_advice_to_delete_files_end_with_the_clean_up(shop):
    mount = "--mount type=volume,source=uploads,target=/up"
    await shop.run(f"service create --name shop_up {STACK}=shop {mount} {ON_M1} web:1")
    up = part(shop, "shop_up")
    evicted = TaskStatus(state=TaskState.FAILED, reason_code=Reason.DISK_EVICTED)
    await shop.put(replace(shop.store.view().get(Task, up.task_id), status=evicted))
    await suffer(shop, ShortageKind.DISK_EVICTION, victim=up, grower=up)
    await fill_disk(shop)
    for problem in await shop.problems("m1"):
        assert (problem["Severity"], problem["Remedy"][:19]) == ("error", "delete files in /up")
    await shop.describe("m1", warnings=())
    [problem] = await shop.problems()
    assert problem["Severity"] == "warning"
    assert "delete files" not in problem["Remedy"]
    shop.program = lambda _: CRASH
    await shop.put(
        replace(shop.store.view().get(Task, part(shop, "shop_up").task_id), status=evicted)
    )
    cause, *_ = await shop.problems()
    assert (cause["Severity"], cause["Text"]) == ("error", "ran short of disk space")


@pytest.mark.long_matrix
@pytest.mark.parametrize(("limit", "raised"), [("1G", "2048M"), ("5G", "6144M"), ("6G", "")])
async def test_no_limit_is_advised_that_the_machine_cannot_give(shop, limit, raised):
    shop.program = lambda _: OUT_OF_MEMORY
    await shop.run(f"service create --name a --limit-memory {limit} {ON_M1} web:1")
    [missing] = await shop.problems()
    await suffer(shop, ShortageKind.TASK_MEMORY, victim=part(shop, "a"))
    killed, _ = await shop.problems()
    for problem in (missing, killed):
        assert ways(problem) == [[f"service update --limit-memory {raised} a"]] * bool(raised)
        assert ("give m1 more memory" in problem["Remedy"]) == (not raised)


@pytest.mark.parametrize(("ran_s", "counts_from"), [(20, 1), (1, 0)])
async def test_an_outage_counts_from_the_last_task_that_has_served(shop, ran_s, counts_from):
    await shop.run("service update --health-cmd check --health-start-period 1h shop_web")
    await shop.wait(100)
    stops = [shop.now]
    only_process(shop.simulation, "shop_web").exit(1)
    await shop.wait(0.1)
    await shop.simulation.until(lambda: "running" in task_states(shop.simulation, "shop_web"))
    await shop.wait(ran_s)
    stops.append(shop.now)
    shop.program = lambda _: Program(is_healthy=False)
    only_process(shop.simulation, "shop_web").exit(1)
    await shop.wait(20)
    [problem] = await shop.problems()
    assert dt.datetime.fromisoformat(problem["Since"]) == stops[counts_from]


async def test_a_port_that_another_program_has_on_one_node_concerns_its_stack(shop):
    await shop.add_workers("m3")
    await shop.run("service update --publish-add 8091:80 shop_web")
    allocator = Mock(claim_service_port=lambda *_: "another program has it")
    publisher = PortPublisher(allocator, Mock())
    publisher.publish((), {("tcp", 8091): set()})
    await shop.describe("m3", warnings=tuple(publisher.port_errors()))
    for name in ("", "shop", "shop_web"):
        [problem] = await shop.problems(name)
        assert (problem["Name"], "8091/tcp" in said(problem)) == ("m3", True)
    assert not await shop.problems("blog")
    await shop.describe("m3", warnings=())
    assert not await shop.problems("shop")


async def test_a_slow_first_start_is_not_said_to_last_for_ever(shop):
    status = TaskStatus(state=TaskState.STARTING, reason_code=Reason.NEVER_HEALTHY, err="slow")
    shop.registry.push("slow:1", Program(boot_s=600), Healthcheck={"Test": ["CMD", "check"]})
    await shop.run("service create --name slow slow:1")
    await shop.put(replace(shop.store.view().get(Task, part(shop, "slow").task_id), status=status))
    await shop.run("service create --name a --depends-on slow:healthy web:1")
    [problem] = [problem for problem in await shop.problems() if problem["Name"] == "a"]
    assert "slow is not healthy yet" in said(problem)
    assert "by itself" not in said(problem)


async def test_a_child_that_is_killed_at_its_limit_is_a_problem_of_its_service(shop):
    await shop.run("service update --limit-memory 64M shop_web")
    web = part(shop, "shop_web", 10, 64)
    await suffer(shop, ShortageKind.TASK_MEMORY, 3, victim=web, grower=web, process="php")
    [problem] = await shop.problems()
    assert said(problem).startswith(
        "ran out of memory at its limit of 64 MiB | "
        "php of shop_web was killed at its memory limit (3 times, last just now)"
    )
    assert not await shop.problems("shop_db")
    await shop.run(*ways(problem)[0])
    assert not await shop.problems()


async def test_two_incidents_with_the_same_words_give_one_reason(shop):
    await shop.run("service update --limit-memory 64M shop_web")
    web = part(shop, "shop_web", 10, 64)
    for seed, process in enumerate(("php", "cron", "php")):
        shop.log = ShortageLog(IdGenerator(random.Random(seed)))  # as after a daemon's restart
        await suffer(shop, ShortageKind.TASK_MEMORY, victim=web, process=process)
    assert len(await listed(shop)) == 3
    [problem] = await shop.problems()
    assert problem["Reasons"] == [
        "php of shop_web was killed at its memory limit (just now)",
        "cron of shop_web was killed at its memory limit (just now)",
    ]


async def test_a_full_disk_comes_before_a_limit_whose_remedy_needs_a_new_task(shop):
    await shop.run("service update --limit-memory 64M shop_web")
    web = part(shop, "shop_web", 10, 64)
    await suffer(shop, ShortageKind.TASK_MEMORY, 3, victim=web, grower=web, process="php")
    await fill_disk(shop)
    assert [problem["Name"] for problem in await shop.problems()] == ["m1", "shop_web"]


@pytest.mark.parametrize(("ends", "lines"), [(2, 1), (3, 2)])
async def test_ended_tasks_are_listed_only_if_their_kills_are_not(shop, ends, lines):
    web = part(shop, "shop_web")
    await suffer(shop, ShortageKind.NODE_MEMORY, 2, victim=web)
    ended = Incident(
        id="ended", kind=IncidentKind.OUT_OF_MEMORY, subject=web.service_id, start=shop.now
    )
    await shop.put(replace(ended, end=shop.now, count=ends))
    assert len(await listed(shop)) == lines


async def test_200_releases_that_need_room_are_one_incident_and_no_problem(shop):
    await suffer(shop, ShortageKind.DISK_RECLAIMED, 200, detail="build cache: 200 MB")
    [incident] = await listed(shop)
    assert incident["Text"] == "freed disk space 200 times: build cache: 200 MB"
    assert not await shop.problems()


async def test_a_killed_build_is_no_error(shop):
    build = Consumer(name="a build", now=600 * MIB)
    await suffer(shop, ShortageKind.NODE_MEMORY, victim=build, grower=build, process="node")
    assert [problem["Severity"] for problem in await shop.problems()] == ["warning"]


async def test_names_from_containers_stay_text(shop):
    name = "\x1b[2J; shoal node rm m1"
    await suffer(shop, ShortageKind.DISK_EVICTION, victim=part(shop, "shop_web"), detail=name)
    [problem] = await shop.problems()
    assert said(problem).startswith("ran short of disk space | shop_web was stopped while it wrote")
    assert "node rm" not in problem["Remedy"]
    for command in ("why", "why m1", "incidents"):
        assert "\x1b[2J" not in (await shop.attempt(command)).stdout


@pytest.mark.parametrize(
    ("stack", "secrets"), [("blog", ("shop", "postgres", "/secret")), ("shop", ("blog",))]
)
async def test_a_role_for_one_stack_learns_no_names_of_another(shop, stack, secrets):
    await kill_database(shop, grower="blog_web")
    database = part(shop, "shop_db")
    await suffer(shop, ShortageKind.TASK_MEMORY, victim=database, process="postgres")
    await suffer(shop, ShortageKind.DISK_EVICTION, victim=database, detail="/secret")
    caller = Caller(name="ann", via="tls", role=AccessRole.VIEW, stacks=(stack,))
    view = ScopedView(shop.store.view(), caller)
    web = part(shop, "blog_web")
    tasks = [
        TaskMemory(task_id=c.task_id, service_id=c.service_id, used=1) for c in (web, database)
    ]
    growth = [Growth(task_id=c.task_id, before=1, now=GIB, span_s=1800) for c in (web, database)]
    pressure = NodePressure(shop.now - dt.timedelta(hours=1), tuple(growth))
    problems = run_checks(snapshot(shop, left(0, tasks), pressure, view))
    assert {"ran out of memory", "ran short of disk space"} <= {p.text for p in problems}
    shown = str([problems, view.find(Incident)])
    shown += str([incidents.describe(incident, shop.now) for incident in view.all(Incident)])
    assert [secret for secret in secrets if secret in shown] == []


def left(memory_mib, tasks=()):
    return ResourceReport(
        memory_total=GIB,
        memory_available=memory_mib * MIB,
        disk_total=0,
        disk_available=0,
        tasks=tuple(tasks),
    )


def snapshot(cluster, resources, pressure, view=None):
    view = view or cluster.store.view()
    m1 = cluster.node("m1").id
    return ClusterSnapshot(view, cluster.now, resources={m1: resources}, pressure={m1: pressure})


async def test_hardly_any_memory_is_a_problem_after_a_minute_without_a_break(shop):
    recorder = ShortageRecorder(shop.store, LoopClock())
    texts = []
    for memory_mib in (20, 100, 20, 10, 5, 100):
        recorder.on_resources("m1", left(memory_mib))
        texts.append([p.text for p in run_checks(snapshot(shop, left(0), recorder.pressure["m1"]))])
        await shop.wait(40)
    assert texts == [[], [], [], [], ["has hardly any memory left"], []]


@pytest.mark.parametrize(("free_mib", "severities"), [(20, ["error"]), (41, ["warning"]), (70, [])])
async def test_a_small_machine_without_room_for_a_task_is_named(shop, free_mib, severities):
    recorder = ShortageRecorder(shop.store, LoopClock())
    recorder.on_resources("m1", left(free_mib))
    await shop.wait(61)
    problems = run_checks(snapshot(shop, left(free_mib), recorder.pressure["m1"]))
    assert [problem.severity for problem in problems] == severities


@pytest.mark.parametrize(
    ("free_mib", "limit", "forecast"),
    [
        (300, "0", "m1 runs out of memory in about 3 hours"),
        (8000, "0", ""),
        (8000, "250M", "it reaches its limit of 250 MiB in about 30 minutes"),
        (8000, "4G", ""),
    ],
)
async def test_growth_is_an_alert_only_if_it_soon_meets_a_limit(shop, free_mib, limit, forecast):
    await shop.run(f"service update --limit-memory {limit} shop_web")
    tasks = shop.store.view().find(Task, service_id=part(shop, "shop_web").service_id)
    growth = [Growth(task_id=t.id, before=100 * MIB, now=200 * MIB, span_s=3600) for t in tasks]
    problems = run_checks(snapshot(shop, left(free_mib), NodePressure(growth=tuple(growth))))
    assert [problem.reasons[-1] for problem in problems] == [
        f"at this rate, {text}" for text in (forecast,) if text
    ]
    tracker = ErrorTracker(0, ())
    for at_s in (0, 60):
        tracker.record_problems(problems, at_s)
    assert len(tracker.build_notification(()).lines) == len(problems)
