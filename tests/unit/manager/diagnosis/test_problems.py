"""Tests which problems of a cluster are found, and the advice for users."""

import datetime as dt

import pytest
from msgspec.structs import replace

from common.model import proxy_network
from common.model.access_control import AccessRole, Caller
from common.model.base import Annotations
from common.model.caller_context import acting_as
from common.model.node import GONE, NodeState, Role
from common.model.service import PortConfig, UpdateStatus
from common.model.task import NetworkAttachment, RestartPolicy, TaskState, TaskStatus
from common.reason_codes import Reason
from manager.access.scoped_view import ScopedView
from manager.api.diagnosis_subject import Subject
from manager.api.manager_status import ManagerInfo
from manager.diagnosis.checks import diagnose, run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.failure_advice import failure_remedies
from manager.history.timeline import Timeline
from tests.support import build
from tests.support.fakes.idle_monitor import idle_monitor
from tests.support.fakes.memory_proposer import START, memory_store
from tests.unit.manager.diagnosis.stored_problems import problems
from worker.agent import not_listening_status


async def of_managers(managers, nodes):
    return [one for one in await problems(*nodes, managers=managers) if one.name == "managers"]


async def test_a_healthy_cluster_has_no_problems():
    web = build.service("web", replicas=1)
    running = build.task(web, node="m1", state=TaskState.RUNNING)
    assert await problems(build.node("m1"), web, running) == []


async def test_nodes_with_one_host_name_are_reported():
    [problem] = await problems(build.node("m", id="a"), build.node("m", id="b"), build.node("n"))
    assert (problem.severity, problem.text[:20]) == ("warning", "2 nodes are called m")


async def test_a_service_without_a_suitable_node_is_reported():
    web = build.service("web", replicas=3, memory=5 * build.GIB)
    error = "no suitable node (insufficient resources on 2 nodes: 1 GiB of memory asked for)"
    waiting = TaskStatus(state=TaskState.PENDING, err=error)
    tasks = [build.task(web, slot=slot, status=waiting) for slot in (2, 3)]
    running = build.task(web, slot=1, node="m1", state=TaskState.RUNNING)
    [problem] = await problems(build.node("m1"), web, running, *tasks)
    assert (problem.severity, problem.name, problem.text) == (
        "error",
        "web",
        "1 of 3 tasks running",
    )
    assert problem.reasons == (
        f"{error} (2 tasks)",
        "a task reserves 5120 MiB of memory; available: 3072 MiB of 8192 MiB on m1",
    )
    assert problem.since == START
    assert "--reserve-memory 1536M web" in problem.remedy


async def test_a_service_whose_tasks_fail_is_reported():
    web = build.service("web", replicas=1)
    failed = TaskStatus(
        state=TaskState.FAILED, err="task: non-zero exit (1): no such table", timestamp=START
    )
    old = build.task(web, id="a", node="m1", status=failed, desired=TaskState.SHUTDOWN)
    new = build.task(web, id="b", node="m1", state=TaskState.READY)
    [problem] = await problems(build.node("m1"), web, old, new)
    assert problem.reasons == (
        "the last task that failed, on m1: exited with code 1: no such table",
    )
    assert problem.tried == "1 failure in the last hour, each followed by a new task"
    assert problem.remedy == "see what the containers print: shoal service logs --tail 50 web"


async def test_an_old_failure_is_not_the_reason_why_another_slot_waits():
    web = build.service("web", replicas=2)
    old = build.task(web, id="a", node="m1", state=TaskState.FAILED, desired=TaskState.SHUTDOWN)
    new = build.task(web, id="b", node="m1", state=TaskState.RUNNING)
    starting = build.task(web, slot=2, node="m1", state=TaskState.PREPARING)
    [problem] = await problems(build.node("m1"), web, old, new, starting)
    assert (problem.severity, problem.reasons) == (
        "warning",
        ("1 task preparing on m1: the image is pulled, and the container created",),
    )


async def test_a_failed_task_that_is_not_replaced_is_reported():
    web = build.service("web", replicas=1, restart=RestartPolicy(condition="none"))
    failed = TaskStatus(state=TaskState.FAILED, err="task: non-zero exit (1)", timestamp=START)
    [problem] = await problems(
        build.node("m1"), web, build.task(web, node="m1", status=failed, desired=TaskState.SHUTDOWN)
    )
    assert problem.reasons == ("the last task that failed, on m1: exited with code 1",)
    assert problem.tried == "1 failure in the last hour; the restart policy allows no new task"


@pytest.mark.parametrize(
    ("attempts", "follows"),
    [(0, "; a new task is due"), (1, "; the restart policy allows no new task")],
)
async def test_a_task_that_failed_during_its_restart_delay_is_replaced_later(attempts, follows):
    """As with a missing image: the node rejects each task before its delay has passed."""
    web = build.service("web", replicas=1, restart=RestartPolicy(max_attempts=attempts))
    rejected = TaskStatus(state=TaskState.REJECTED, err="not found", timestamp=START)
    old = build.task(web, id="a", node="m1", status=rejected, desired=TaskState.SHUTDOWN)
    new = build.task(web, id="b", node="m1", status=rejected, desired=TaskState.READY)
    [problem] = await problems(build.node("m1"), web, old, new)
    assert problem.tried == f"2 failures in the last hour{follows}"


async def test_a_failure_was_followed_by_a_task_that_runs():
    web = build.service("web", replicas=2, restart=RestartPolicy(max_attempts=1))
    old = build.task(web, id="a", node="m1", state=TaskState.FAILED, desired=TaskState.SHUTDOWN)
    new = build.task(web, id="b", node="m1", state=TaskState.RUNNING)
    lost = build.task(web, slot=2, node="m2", state=TaskState.RUNNING)
    down = build.node("m2", state=NodeState.DOWN)
    found = await problems(build.node("m1"), down, web, old, new, lost)
    [tried] = [problem.tried for problem in found if problem.kind == "service"]
    assert tried == "1 failure in the last hour, each followed by a new task"


async def test_a_paused_update_is_reported():
    paused = UpdateStatus(state="paused", message="task x failed", started_at=START)
    web = build.service("web", replicas=0)
    web = replace(web, update_status=paused, previous_spec=web.spec)
    [problem] = await problems(web)
    assert (problem.text, problem.reasons) == ("its update is paused", ("task x failed",))
    assert "shoal service rollback web" in problem.remedy
    [problem] = await problems(replace(web, update_status=replace(paused, state="rollback_paused")))
    assert "shoal service rollback" not in problem.remedy


async def test_a_paused_update_has_the_error_of_a_held_task_once():
    error = "GET a.test/ got status 500"
    paused = UpdateStatus(state="paused", message=f"update paused due to task x: {error}")
    web = replace(build.service("web", replicas=1), update_status=paused)
    held = TaskStatus(state=TaskState.STARTING, err=error, reason_code=Reason.BAD_RESPONSE.value)
    problem, *_ = await problems(build.node("m1"), web, build.task(web, node="m1", status=held))
    assert problem.reasons == (paused.message,)
    assert "shoal service logs web" in problem.remedy


async def test_a_node_that_is_down_is_reported():
    node = build.node("m2", state=NodeState.DOWN)
    since = START - dt.timedelta(minutes=5)
    node = replace(node, status=replace(node.status, down_since=since, message="no heartbeat"))
    [problem] = await problems(node)
    assert (problem.kind, problem.name, problem.text) == ("node", "m2", "is down")
    assert (problem.since, problem.reasons) == (since, ("no heartbeat",))
    assert problem.remedy.endswith("permanently gone: shoal node rm --force m2")
    [problem] = await problems(replace(node, role=Role.MANAGER))
    assert problem.remedy.endswith("gone: shoal node demote m2; shoal node rm --force m2")


async def test_remedies_name_the_earlier_entry_of_a_machine_by_its_id():
    old, new = build.node("m2", id="old", state=NodeState.DOWN), build.node("m2", id="new")
    [problem] = await problems(old, new)
    assert (problem.severity, problem.remedy) == ("warning", "shoal node rm --force old")
    assert problem.text.startswith("has joined again")
    [problem] = await problems(old, replace(new, status=replace(new.status, addr="192.0.2.99")))
    assert (problem.text, problem.remedy.endswith("--force old")) == ("is down", True)
    states = {"m1": "reachable", "new": "reachable", "old": "unreachable"}
    managers = [ManagerInfo(id, id, "", id == "m1", state) for id, state in states.items()]
    [problem] = await of_managers(managers, [old, new])
    assert problem.remedy.endswith("shoal node demote old")


@pytest.mark.parametrize(
    ("reachable", "all_", "severity"),
    [(3, 3, None), (2, 3, "error"), (4, 5, "warning"), (2, 5, "error")],
)
async def test_lost_managers_are_reported_as_warning_or_error(reachable, all_, severity):
    managers = [
        ManagerInfo(
            f"m{number}", f"r{number}", "", number == 0,
            "reachable" if number < reachable else "unreachable",
        )
        for number in range(all_)
    ]  # fmt: skip
    found = await of_managers(managers, [build.node(f"m{all_ - 1}")])
    assert [problem.severity for problem in found] == ([severity] if severity else [])
    if found:
        assert found[0].reasons[0].startswith("no contact with ")
        assert found[0].reasons[0].endswith(f"m{all_ - 1}")


@pytest.mark.parametrize("state", [NodeState.READY, NodeState.DOWN])
async def test_the_port_of_a_silent_manager_is_named_unless_its_node_is_down(state):
    states = {"m1": "reachable", "m2": "reachable", "m3": "unreachable"}
    managers = [ManagerInfo(id, id, "[fd00::1]:2400", id == "m1", at) for id, at in states.items()]
    *others, silent = map(build.node, states)
    silent = replace(silent, status=replace(silent.status, state=state))
    [problem] = await of_managers(managers, [*others, silent])
    assert problem.remedy.startswith("start m3")
    assert ("open 2400/tcp on m3 for m1 " in problem.remedy) is (state is NodeState.READY)


async def test_a_full_disk_is_an_error_that_is_repeated_when_its_node_is_down():
    node = build.node("m1")
    warnings = (*(f"trouble {number}" for number in range(9)), "a disk is full, that of /")
    node = replace(node, description=replace(node.description, warnings=warnings))
    full, others = await problems(node)
    assert (full.severity, full.text, full.reasons) == ("error", "has a full disk", warnings[-1:])
    assert (others.severity, others.reasons[0]) == ("warning", "trouble 0")
    [down] = await problems(replace(node, status=replace(node.status, state=NodeState.DOWN)))
    assert down.text == "is down"
    assert "its last warning: a disk is full, that of /" in down.reasons


@pytest.mark.parametrize(
    ("managers", "workers", "remedy"),
    [(1, 1, ""), (1, 3, "promote w0 w1"), (2, 0, "add --manager HOST"), (2, 2, "promote w0"),
     (3, 2, "")],
)  # fmt: skip
async def test_too_few_managers_are_a_warning(managers, workers, remedy):
    infos = [ManagerInfo(f"m{n}", f"r{n}", "", n == 0, "reachable") for n in range(managers)]
    found = await of_managers(infos, [build.node(f"w{n}") for n in range(workers)])
    shown = [(one.severity, one.remedy.partition("shoal node ")[2]) for one in found]
    assert shown == [("warning", remedy)] * bool(remedy)


async def test_a_manager_with_a_hung_disk_is_not_to_be_started():
    managers = [ManagerInfo(id, id, "", id == "m1", "reachable") for id in ("m1", "m3")]
    hung = ManagerInfo("m2", "m2", "", False, "unreachable", disk_hangs=True)
    [problem] = await of_managers([*managers, hung], [])
    assert problem.reasons == ("m2 answers, but its disk hangs or is too slow",)
    assert "start" not in problem.remedy


async def test_a_cluster_without_a_leader_has_a_problem():
    """Without a leader, no manager knows which managers are reachable."""
    managers = [
        ManagerInfo(f"m{number}", f"r{number}", "", False, "unknown") for number in (1, 2, 3)
    ]
    [problem] = await of_managers(managers, [])
    assert (problem.severity, problem.reasons) == ("error", ("a leader needs 2 of the 3 managers",))
    assert "check the network" in str(problem.remedy).partition("--force-new-cluster")[0]
    node = build.node("m2")
    described = replace(node.description, warnings=("a disk is full, that of /",))
    [problem] = await of_managers(
        managers, [replace(node, role=Role.MANAGER, description=described)]
    )
    assert problem.remedy.startswith("free space on m2, whose disk was full; or start")


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("docker.io/library/wbe:1 was not found: manifest unknown", "--image IMAGE web"),
        ("pull of x: unauthorized: authentication required", "--with-registry-auth web"),
        ("task: unhealthy container: connection refused", "--health-start-period 60s"),
        ("cannot reach registry nowhere.invalid: no such name", "reach its registry"),
        ("registry hub.invalid: too many requests: try again later", "the registry limits pulls"),
        ('exec: "/run.sh": permission denied', "make its file executable"),
        ("task: non-zero exit (1): no room left", "see what the containers print"),
        ("task: non-zero exit (1): access denied: manifest not found", "see what the containers"),
        ("task: non-zero exit (137)", "see what the containers print"),
        ("task: non-zero exit (137): out of memory", "m1 itself lacks memory"),
        ("invalid mount: bind source path does not exist: /srv", "put the directory on m1"),
        ("mkdir /x: permission denied", "m1 logs more"),
    ],
)  # fmt: skip
def test_the_advice_fits_the_error_that_a_node_reports(error, advice):
    web = build.service("web")
    task = build.task(web, status=TaskStatus(state=TaskState.FAILED, err=error))
    assert advice in str(failure_remedies(web, task, build.node("m1")))


async def test_an_update_is_stuck_behind_a_service_that_does_not_listen():
    api, web = (
        build.service("api"),
        build.service("web", labels={"shoal.depends_on": "api:healthy"}),
    )
    web = replace(web, update_status=UpdateStatus(state="updating"))
    closed = TaskStatus(
        state=TaskState.STARTING, message=not_listening_status.OVERDUE, err="port is closed"
    )
    deaf = build.task(api, node="m1", status=closed)
    old = build.task(web, node="m1", state=TaskState.RUNNING)
    found = await problems(build.node("m1"), api, web, deaf, old)
    assert [one.text for one in found] == ["0 of 1 task running", "its update waits"]


async def test_a_node_that_has_left_is_told_to_join_again():
    node = build.node("m2", state=NodeState.DOWN)
    [problem] = await problems(replace(node, status=replace(node.status, message=GONE)))
    assert problem.remedy.startswith("let m2 join again. If it is permanently gone")


@pytest.mark.parametrize(
    ("crashes", "run_s", "image", "is_loop"),
    [
        (3, 90, "web:1", True),
        (3, 130, "web:1", False),
        (2, 1, "web:1", False),
        (3, 1, "web:2", False),
    ],
)
async def test_a_crash_loop_is_an_error_between_two_crashes(crashes, run_s, image, is_loop):
    store, timeline = memory_store(), Timeline()
    old, web = build.service("web"), build.service("web", image=image)
    oom = TaskStatus(state=TaskState.FAILED, err="task: non-zero exit (137): out of memory")
    # The store gives all tasks the same creation time, so these have run for a minute.
    ended = {
        "status": oom,
        "desired": TaskState.SHUTDOWN,
        "start_after": START - dt.timedelta(minutes=1),
    }
    tasks = [build.task(old, id=f"a{n}", node="m1", **ended) for n in range(crashes)]
    tasks.append(build.task(web, id="b", node="m1", state=TaskState.RUNNING))
    with store.watch() as watcher:
        await store.update(lambda tx: [tx.put(item) for item in (build.node("m1"), web, *tasks)])
        for event in watcher.take_events():
            timeline.record_event(event)
    view, now = store.view(), START + dt.timedelta(seconds=run_s)
    await store.close()
    found = await diagnose(ClusterSnapshot(view, now, history=[*timeline]), view, idle_monitor())
    assert [(one.severity, one.text) for one in found] == [
        ("error", "its tasks keep failing")
    ] * is_loop
    assert all("out of memory" in one.reasons[0] for one in found)


@pytest.mark.parametrize(
    ("settings", "severity"),
    [
        ({}, "warning"),
        ({"image": "postgres:17"}, "error"),
        ({"labels": {"shoal.route": "shop.test:80"}}, "error"),
        ({"ports": [PortConfig(target_port=80)]}, "error"),
        ({"ports": [PortConfig(target_port=80)], "global_": True}, "error"),
    ],
)
async def test_a_server_that_stays_down_after_exit_code_0_is_an_error(settings, severity):
    web = build.service(replicas=2, restart=RestartPolicy(condition="on-failure"), **settings)
    first, second = (0, 0) if "global_" in settings else (1, 2)
    done = build.task(
        web, slot=first, id="a", node="m1", state=TaskState.COMPLETE, desired=TaskState.SHUTDOWN
    )
    up = build.task(web, slot=second, id="b", node="m2", state=TaskState.RUNNING)
    [problem] = await problems(build.node("m1"), build.node("m2"), web, done, up)
    assert (problem.severity, problem.text) == (severity, "1 of 2 tasks running")


async def test_a_task_that_completes_does_not_hide_the_failure_of_another():
    web = build.service(replicas=2, restart=RestartPolicy(condition="none"))
    failed = TaskStatus(state=TaskState.FAILED, timestamp=START)
    done = TaskStatus(state=TaskState.COMPLETE, timestamp=START + dt.timedelta(seconds=1))
    tasks = [
        build.task(web, slot=slot, node="m1", status=status, desired=TaskState.SHUTDOWN)
        for slot, status in enumerate((failed, done), 1)
    ]
    [problem] = await problems(build.node("m1"), web, *tasks)
    assert problem.severity == "error"


async def test_waiting_for_a_service_that_gets_no_task_is_an_error():
    db = build.service("db", global_=True, constraints=["node.labels.db==true"])
    web = build.service("web", labels={"shoal.depends_on": "db:healthy"})
    reason = "waits for service db (healthy)"
    task = build.task(web, waits_for=reason, status=TaskStatus(state=TaskState.PENDING, err=reason))
    found = await problems(build.node("m1"), db, web, task)
    [problem] = [one for one in found if one.name == "web"]
    assert (problem.severity, problem.remedy[:12]) == ("error", "fix db first")


async def test_a_node_that_another_stack_has_filled_is_an_error_for_a_restricted_caller():
    web = build.service(memory=5 * build.GIB, labels={"com.docker.stack.namespace": "shop"})
    other = build.service("hidden", memory=5 * build.GIB)
    refused = TaskStatus(state=TaskState.PENDING, err="no suitable node (insufficient resources)")
    waiting = replace(
        build.task(web, status=refused),
        service_annotations=Annotations(name="web", labels=web.spec.labels),
    )
    objects = web, other, waiting, build.task(other, node="m1", state=TaskState.RUNNING)
    store = memory_store()
    await store.update(lambda tx: [tx.put(item) for item in (build.node("m1"), *objects)])
    caller = Caller(name="ci", via="access", role=AccessRole.VIEW, stacks=("shop",))
    view = ScopedView(store.view(), caller)
    await store.close()
    with acting_as(caller):
        [problem] = run_checks(ClusterSnapshot(view, START))
    assert (problem.severity, problem.remedy) == ("error", "ask an admin to run: shoal why web")
    assert "hidden" not in str(problem)


@pytest.mark.parametrize("labels", [{"shoal.route": "shop.test:80"}, {}])
async def test_a_proxy_that_fails_on_one_node_affects_the_services_with_routes(labels):
    web = build.service(replicas=0, labels=labels)
    proxy = build.service(proxy_network.PROXY, global_=True, networks=[proxy_network.NETWORK_ID])
    up = build.task(proxy, slot=0, id="a", node="m1", state=TaskState.RUNNING)
    up = replace(up, networks_attachments=(NetworkAttachment(network_id=proxy_network.NETWORK_ID),))
    failed = build.task(proxy, slot=0, id="b", node="m2", state=TaskState.REJECTED)
    objects = build.node("m1"), build.node("m2"), web, proxy, up, failed
    store = memory_store()
    await store.update(lambda tx: [tx.put(item) for item in objects])
    view = store.view()
    await store.close()
    found = await diagnose(ClusterSnapshot(view, START), view, idle_monitor(), Subject((web,)))
    errors = [one.name for one in found if one.severity == "error"]
    assert errors == [proxy_network.PROXY] * len(labels)


@pytest.mark.parametrize(
    ("settings", "severity"),
    [
        ({}, "warning"),
        ({"image": "postgres:17"}, "error"),
        ({"ports": [PortConfig(target_port=80)]}, "error"),
    ],
)
async def test_a_global_server_without_a_node_is_an_error(settings, severity):
    web = build.service(global_=True, constraints=["node.labels.edge==true"], **settings)
    [problem] = await problems(build.node("m1"), web)
    assert (problem.severity, problem.text) == (severity, "runs on no node")


@pytest.mark.parametrize("ports", [[PortConfig(target_port=80)], []])
async def test_a_server_that_keeps_ending_with_exit_code_0_is_in_a_crash_loop(ports):
    store, web = memory_store(), build.service(ports=ports)
    ended = {
        "state": TaskState.COMPLETE,
        "desired": TaskState.SHUTDOWN,
        "start_after": START - dt.timedelta(minutes=1),
    }
    tasks = [build.task(web, id=f"a{n}", node="m1", **ended) for n in range(3)]
    tasks.append(build.task(web, id="b", node="m1", state=TaskState.RUNNING))
    await store.update(lambda tx: [tx.put(item) for item in (build.node("m1"), web, *tasks)])
    view = store.view()
    await store.close()
    found = await diagnose(ClusterSnapshot(view, START), view, idle_monitor())
    assert [one.text for one in found] == ["its tasks keep failing"] * len(ports)


@pytest.mark.parametrize(("full", "named"), [("m1", ["m1"]), ("m2", [])])
async def test_a_full_disk_affects_the_services_that_run_on_it(full, named):
    node, db = build.node(full), build.service("db", replicas=1)
    warnings = ("a disk is full, that of /", "other trouble")
    node = replace(node, description=replace(node.description, warnings=warnings))
    nodes = {"m1": build.node("m1"), full: node}.values()
    old = build.task(db, id="a", node="m2", state=TaskState.SHUTDOWN, desired=TaskState.SHUTDOWN)
    new = build.task(db, id="b", node="m1", state=TaskState.RUNNING)
    store = memory_store()
    await store.update(lambda tx: [tx.put(item) for item in (*nodes, db, old, new)])
    view = store.view()
    await store.close()
    found = await diagnose(ClusterSnapshot(view, START), view, idle_monitor(), Subject((db,)))
    assert [one.name for one in found] == named
