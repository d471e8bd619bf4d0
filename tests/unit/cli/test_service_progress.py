"""Tests when a command reports that a service runs. Its tasks must not end at once."""

from typing import Any

import pytest

from cli.output.progress.service_progress import Progress, Watch

NODES = [{"ID": "n", "Status": {"State": "ready"}}]
WAITING = Progress("1 of 1 tasks running; waiting 5 s to see that they stay up")
DONE = Progress("1 of 1 tasks running: converged", over=True)


def service(**container: Any) -> dict[str, Any]:
    template = {"ContainerSpec": container}
    return {"Spec": {"Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": template}}


def task(id: str, state: str = "running", error: str = "") -> dict[str, Any]:
    status = {"State": state, "Err": error, "Timestamp": "2026-01-01T00:00:00Z"}
    return {"ID": id, "NodeID": "n", "DesiredState": "running", "Status": status}


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def test_a_service_has_converged_when_its_tasks_ran_for_5_seconds() -> None:
    """Each new task starts these five seconds again."""
    clock = Clock()
    watch = Watch(clock=clock)
    looks = []
    crashed = task("a", "failed", "task: non-zero exit (1)")
    for clock.now, tasks in [
        (0, [task("a")]),
        (4, [crashed]),
        (5, [crashed, task("b")]),
        (9, [crashed, task("c")]),
        (13.9, [task("c")]),
        (14, [task("c")]),
    ]:
        looks.append(watch.progress(service(), tasks, NODES))
    down = Progress("0 of 1 tasks running, 1 failed attempt: task: non-zero exit (1)")
    again = Progress(f"{WAITING.text}, as one ended: task: non-zero exit (1)")
    assert looks == [WAITING, down, again, again, WAITING, DONE]


@pytest.mark.parametrize(
    ("test", "expected"),
    [
        (["CMD-SHELL", "true"], DONE),
        (["CMD", "true"], DONE),
        (["NONE"], WAITING),
        ([], WAITING),
        (None, WAITING),
    ],
)
def test_a_service_with_a_health_check_needs_no_further_wait(
    test: list[str] | None, expected: Progress
) -> None:
    """A task with a health check is RUNNING only when it is healthy."""
    checked = service(Healthcheck={"Test": test})
    assert Watch(clock=Clock()).progress(checked, [task("a")], NODES) == expected


@pytest.mark.parametrize(
    ("test", "expected"), [([], DONE), (["NONE"], WAITING), (["CMD", "true"], DONE)]
)
def test_the_health_check_of_the_image_counts_unless_disabled(
    test: list[str], expected: Progress
) -> None:
    checked = service(Image="web:1", Healthcheck={"Test": test})
    watch = Watch(clock=Clock(), has_check={"web:1"}.__contains__)
    assert watch.progress(checked, [task("a")], NODES) == expected


@pytest.mark.parametrize("state", ["starting", "running"])
def test_scaling_to_zero_waits_until_the_tasks_have_stopped(state: str) -> None:
    """The next command may copy or remove their files."""
    stopped = service(Healthcheck={"Test": ["CMD", "true"]})
    stopped["Spec"]["Mode"]["Replicated"]["Replicas"] = 0
    last = task("a", state) | {"DesiredState": "remove"}
    assert Watch().progress(stopped, [last], NODES) == Progress("waiting for 1 task to stop")
    assert Watch().progress(stopped, [last], [{"ID": "n", "Status": {"State": "down"}}]).over
    assert Watch().progress(stopped, [last | {"Status": {"State": "shutdown"}}], NODES).over


@pytest.mark.parametrize(
    ("state", "availability", "ends"),
    [("down", "active", True), ("ready", "drain", True), ("ready", "active", False)],
)
def test_the_wait_for_a_global_job_ends_if_only_unavailable_nodes_are_left(
    state: str, availability: str, ends: bool
) -> None:
    run = {"JobIteration": {"Index": 1}}
    job = {"Spec": {"Mode": {"GlobalJob": {}}, "TaskTemplate": {}}, "JobStatus": run}
    nodes = [
        *NODES,
        {"ID": "m", "Status": {"State": state}, "Spec": {"Availability": availability}},
    ]
    stopped = task("b") | run | {"NodeID": "m", "DesiredState": "shutdown"}
    assert not Watch().progress(job, [task("a") | run, stopped], nodes).over
    now = Watch().progress(job, [task("a", "complete") | run, stopped], nodes)
    assert (now.over, "has not completed on 1 node" in str(now.failure)) == (ends, ends)
