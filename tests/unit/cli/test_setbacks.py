"""Tests when a deployment ends because its tasks keep failing or cannot start."""

import io

import pytest

from cli.daemon.errors import CliError
from cli.output.progress.service_progress import Watch
from cli.output.progress.stack_progress import check, wait_deployed

EXIT = "task: non-zero exit (1)"
NO_NODE = "no suitable node (scheduling constraints not satisfied on 1 node)"
NODES = [{"ID": "n", "Status": {"State": "ready"}}]


def task(number, state, error="", desired="running"):
    status = {"State": state, "Err": error, "Timestamp": f"{number:05}"}
    if state in ("failed", "complete"):
        status["ContainerStatus"] = {"ExitCode": 1}
    return {
        "ID": f"t{number}",
        "Slot": 1,
        "NodeID": "n",
        "CreatedAt": f"{number:05}",
        "DesiredState": desired,
        "Status": status,
        "Spec": {},
    }


def failing(every=5, until=10_000, state="failed", error=EXIT):
    """Return a slot whose tasks fail until a time. Managers keep five old tasks."""

    def at(now):
        count = int(min(now, until - 1) // every) + 1
        old = [task(number, state, error, "shutdown") for number in range(count)][-5:]
        return [*old, task(count, "running" if now >= until else "ready")]

    return at


def waiting(state, error="", until=10_000):
    return lambda now: [task(0, "running") if now >= until else task(0, state, error)]


class Cluster:
    """Plays services whose tasks are functions of the time."""

    def __init__(self, slots, **fields):
        self.now, self.slots, self.fields = 0.0, slots, fields

    def get(self, path, **_):
        if path == "/nodes":
            return NODES
        if path == "/tasks":
            slots = self.slots.items()
            return [one | {"ServiceID": id} for id, at in slots for one in at(self.now)]
        spec = {"Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": {}}
        return [{"ID": id, "Spec": spec} | self.fields.get(id, {}) for id in self.slots]

    def open(self, method, path, **_):
        line = b"\x1b[31mno database\x1b]0;title\x07\n"
        return io.BytesIO(b"\2\0\0\0" + len(line).to_bytes(4) + line)

    def deploy(self):
        """Return the error of a deployment, or ""."""

        def pause(_):
            self.now += 1

        names = {id: id for id in self.slots}
        try:
            clock = {"clock": lambda: self.now, "pause": pause}
            check(wait_deployed(self, names, timeout_s=600, quiet=False, **clock))
        except CliError as error:
            return str(error)
        return ""


DEPENDS = waiting("new", "waits for service db (healthy)")
NO_IMAGE = failing(state="rejected", error="No such image")


@pytest.mark.parametrize(
    ("slots", "seconds", "error"),
    [
        ({"app": failing()}, 20, f"app: a task failed 5 times: {EXIT}"),
        ({"app": failing(every=1)}, 20, "app: a task failed 21 times"),
        ({"app": failing(every=90)}, 180, "app: a task failed 3 times"),
        ({"app": failing(state="complete", error="")}, 20, "app: a task failed 5 times: its"),
        ({"app": NO_IMAGE, "db": waiting("preparing")}, 10, "app: a task failed 3 times: No such"),
        ({"a": failing(), "b": failing()}, 20, "a: a task failed 5 times"),
        ({"db": failing(every=40), "app": DEPENDS}, 80, "db: a task failed 3 times"),
        ({"db": failing(), "app": waiting("starting")}, 60, "db: a task failed 13 times"),
        ({"app": waiting("pending", NO_NODE)}, 30, "app: a task could not start for 30 s: no suit"),
        ({"app": DEPENDS, "db": waiting("pending", NO_NODE)}, 30, "db: a task could not start"),
        ({"app": DEPENDS}, 30, "app: a task could not start for 30 s: waits for service db"),
        ({"app": failing(until=12)}, 17, ""),
        ({"app": failing(until=50), "db": waiting("starting", until=45)}, 55, ""),
        ({"app": failing(until=310), "db": waiting("preparing", until=300)}, 315, ""),
        ({"app": waiting("new", "waits for volume v, which is being moved", until=99)}, 104, ""),
        ({"app": waiting("pending", NO_NODE, until=20)}, 25, ""),
    ],
)
def test_a_deployment_ends_when_waiting_is_useless(slots, seconds, error):
    cluster = Cluster(slots)
    found = cluster.deploy()
    assert found.startswith(error) if error else not found
    assert cluster.now == seconds


def test_a_crash_loop_shows_its_count_what_ctrl_c_does_and_the_log(capsys):
    assert Cluster({"db": failing(), "app": DEPENDS}).deploy().splitlines() == [
        f"db: a task failed 5 times: {EXIT}; still under way: app",
        "Last log lines of task t4:",
        "  no database ]0;title ",
        "The service stays in place. For what to do, run: shoal why",
    ]
    said = capsys.readouterr()
    assert f"db: 0 of 1 tasks running, 2 failed attempts: {EXIT}\n" in said.out
    assert said.err == "Ctrl-C stops waiting and leaves the services in place.\n"


def test_failures_before_the_deployment_do_not_count():
    def old_and_one_new(now):
        return failing(until=21)(30) if now < 3 else failing(until=26)(30 if now > 25 else 25)

    assert Cluster({"app": old_and_one_new}).deploy() == ""


def test_a_service_that_crashes_after_it_has_converged_fails_the_deployment():
    def late(now):
        return failing()(now - 10) if now >= 10 else [task(0, "running")]

    error = Cluster({"app": late, "db": waiting("starting", until=15)}).deploy()
    assert error.startswith("app: a task failed")


def test_an_update_that_waits_for_a_crashing_service_does_not_delay_the_error(capsys):
    status = {"State": "updating", "Message": "update waits for service db (healthy)"}
    app = {"UpdateStatus": status, "ServiceStatus": {"RunningTasks": 1}}
    cluster = Cluster({"db": failing(), "app": lambda _: []}, app=app)
    assert (cluster.deploy()[:17], cluster.now) == ("db: a task failed", 20)
    assert "app: 0 of 1 updated, 1 running: waits for service db" in capsys.readouterr().out


def test_a_global_service_that_no_node_may_run_fails():
    spec = {"Mode": {"Global": {}}, "TaskTemplate": {}}
    assert "no node is available" in Cluster({"app": lambda _: []}, app={"Spec": spec}).deploy()


@pytest.mark.parametrize("mode", [{"Global": {}}, {"Replicated": {"Replicas": 1}}])
@pytest.mark.parametrize("update", [None, {"State": "completed"}])
def test_a_task_that_is_not_restarted_fails_at_once(mode, update):
    spec = {"Mode": mode, "TaskTemplate": {"RestartPolicy": {"Condition": "none"}}}
    service = {"Spec": spec, "UpdateStatus": update}
    now = Watch().progress(service, [task(0, "failed", EXIT, "shutdown")], NODES)
    assert str(now.failure) == f"1 task failed and will not be restarted: {EXIT}"


def test_a_single_service_waits_for_a_dependency_without_a_limit():
    cluster = Cluster({"app": DEPENDS})
    watch = Watch(clock=lambda: cluster.now)
    for cluster.now in (0, 1000, 2000):
        assert not watch.progress(cluster.get("/services")[0], DEPENDS(0), NODES).over


def test_an_error_names_only_a_few_of_many_failed_services():
    error = Cluster({f"s{n}": waiting("new", "no free address") for n in range(30)}).deploy()
    assert (error.count("no free address"), error.count("; 27 more failed")) == (3, 1)


def test_a_global_service_has_not_converged_if_it_failed_for_good_on_one_node():
    spec = {"Mode": {"Global": {}}, "TaskTemplate": {"RestartPolicy": {"Condition": "none"}}}
    failed = task(1, "failed", EXIT, "shutdown") | {"Slot": 0, "NodeID": "other"}
    now = Watch().progress({"Spec": spec}, [task(0, "running") | {"Slot": 0}, failed], NODES)
    assert (now.text, bool(now.failure)) == ("1 of 2 tasks running, 1 will not be restarted", True)


def test_a_task_that_has_done_its_work_is_called_completed():
    spec = {"Mode": {"Replicated": {}}, "TaskTemplate": {"RestartPolicy": {"Condition": "none"}}}
    now = Watch().progress({"Spec": spec}, [task(0, "complete", desired="shutdown")], NODES)
    assert now == ("1 of 1 tasks completed", True, None)


def test_a_second_writer_of_a_volume_is_blocked_and_has_no_dependency():
    reason = "waits for service old to stop, which runs the same program on its volume data"
    twin = waiting("pending", reason)
    cluster = Cluster({"db": twin})
    watch = Watch(clock=lambda: cluster.now)
    for cluster.now in (0, 30):
        now = watch.progress(cluster.get("/services")[0], twin(0), NODES)
    assert str(now.failure).endswith(reason)
    assert Cluster({"app": DEPENDS, "db": twin}).deploy().startswith("db: a task could not start")


def test_a_global_service_with_only_ended_tasks_and_no_node_fails():
    spec = {"Mode": {"Global": {}}, "TaskTemplate": {}}
    slots = {"app": lambda _: [task(0, "shutdown", desired="shutdown")]}
    assert "no node is available" in Cluster(slots, app={"Spec": spec}).deploy()


def test_an_old_task_gets_its_own_grace_period_to_make_room():
    before = {"TaskTemplate": {"ContainerSpec": {"StopGracePeriod": 60 * 10**9}}}
    cluster = Cluster({"db": waiting("pending", NO_NODE, until=55)}, db={"PreviousSpec": before})
    assert cluster.deploy() == ""
