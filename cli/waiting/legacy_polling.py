"""Waits for services as the docker command does. Leaders before release 0.5.0 give no verdict."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.status_reasons import rollout_reason_code
from common.model.extension_labels import ROUTE
from common.readiness_verdict import Verdict, VerdictState
from common.reason_codes import Reason

if TYPE_CHECKING:
    from cli.client.api_types import Service, Task, VerdictReport

POLL_S = 0.2
STABLE_S = 5.0  # for so long, no task may start or end
ERROR_TIMEOUT_S = 60.0  # the wait ends if tasks have had errors, or routes no answer, for so long


def poll_progress(
    client: Client, ids: Sequence[str], *, rollback: bool, forced: bool
) -> Iterator[VerdictReport]:
    """Yield what the leader would report, for one service after the other."""
    report: VerdictReport = {"Verdict": VerdictState.WAITING, "Reason": "", "Services": []}
    for id in ids:
        before = report["Services"]
        for name, (state, text) in _follow(client, id, rollback=rollback, forced=forced):
            report["Services"] = [*before, {"Name": name, "Verdict": state, "Status": text}]
            if state in (VerdictState.FAILED, VerdictState.UNVERIFIED):
                report.update({"Verdict": state, "Reason": f"{name}: {text}"})
            yield report
    yield report | {"Verdict": VerdictState.READY}


def _follow(
    client: Client, id: str, *, rollback: bool, forced: bool
) -> Iterator[tuple[str, Verdict]]:
    seen, most = set[str](), 0
    changed_at = calm_at = time.monotonic()
    while True:
        if not (found := client.get("/services", filters={"id": [id]}, status=True)):
            raise CliError("the service was removed before all its tasks ran")
        service, now = found[0], time.monotonic()
        tasks = client.get("/tasks", filters={"service": [id], "_up-to-date": ["true"]})
        run = service.get("JobStatus", {}).get("JobIteration")
        tasks = [task for task in tasks if task.get("JobIteration") == run]
        state, text = _count(service, tasks, rollback=rollback, forced=forced)
        running = {task["ID"] for task in tasks if task["Status"]["State"] == "running"}
        if running != seen:
            seen, changed_at = running, now
        error = next(filter(None, (task["Status"].get("Err") for task in reversed(tasks))), "")
        if state is VerdictState.READY and running and run is None:
            if now - changed_at < STABLE_S:
                state, text = (
                    VerdictState.WAITING,
                    f"waiting {STABLE_S:g} s to see that the tasks stay up",
                )
            elif (service.get("ServiceStatus") or {}).get("RunningTasks") == 0:
                state, text = VerdictState.UNVERIFIED, "its tasks are on nodes that are down"
            elif error := _silent_route(client, service):
                state, text = VerdictState.WAITING, "its tasks run"
        if (tasks and not error) or len(running) > most:
            calm_at, most = now, max(most, len(running))
        if state is VerdictState.WAITING and now - calm_at >= ERROR_TIMEOUT_S:
            state = VerdictState.UNVERIFIED
        if error and state is not VerdictState.READY and error not in text:
            text += f": {error}"
        yield service["Spec"]["Name"], Verdict(state, text)
        if state is not VerdictState.WAITING:
            return
        time.sleep(POLL_S)


def _count(service: Service, tasks: list[Task], *, rollback: bool, forced: bool) -> Verdict:
    if not forced and (next_run := service.get("JobStatus", {}).get("NextExecution")):
        return Verdict(VerdictState.READY, f"scheduled: next run at {next_run}")
    update, mode = service.get("UpdateStatus") or {}, service["Spec"]["Mode"]
    state = update.get("State", "")
    if (
        state in ("paused", "rollback_paused")
        or (state == "rollback_completed" and not rollback)
        or rollout_reason_code(service) is Reason.REBALANCING_FAILED
    ):
        return Verdict(VerdictState.FAILED, update.get("Message") or state)
    states = [(task["DesiredState"], task["Status"]["State"]) for task in tasks]
    counts = service.get("ServiceStatus") or {}
    wanted, done = counts.get("DesiredTasks", 0), states.count(("running", "running"))
    text, end = f"{done} of {wanted} tasks running", "converged"
    if "JobStatus" in service:
        done = states.count(("complete", "complete"))
        wanted = mode.get("ReplicatedJob", {}).get("TotalCompletions", wanted + done)
        text, end = f"{done} of {wanted} tasks completed", "job done"
    is_stopping = not wanted and any(actual == "running" for _, actual in states)
    lacks_tasks = not wanted and ("Global" in mode or "GlobalJob" in mode)
    if state in ("updating", "rollback_started") or is_stopping or lacks_tasks:
        return Verdict(VerdictState.WAITING, text)
    if done == wanted:
        return Verdict(VerdictState.READY, f"{text}: {end}")
    # A successor is created in the same step in which an ended task is closed.
    is_settled = all(
        desired in (actual, "shutdown") and desired != "ready" for desired, actual in states
    )
    ends = [actual for _, actual in states if actual in ("complete", "failed", "rejected")]
    policy = service["Spec"]["TaskTemplate"].get("RestartPolicy") or {}
    may_end = policy.get("Condition", "") not in ("", "any") or policy.get("MaxAttempts")
    if not (is_settled and ends and may_end) or (
        "JobStatus" in service and set(ends) == {"complete"}
    ):
        return Verdict(VerdictState.WAITING, text)
    has_ports = (service["Spec"].get("EndpointSpec") or {}).get("Ports")
    is_server = has_ports or ROUTE in (service["Spec"].get("Labels") or {})
    if done + ends.count("complete") >= wanted and not is_server:
        return Verdict(VerdictState.READY, f"{text}, {wanted - done} completed")
    return Verdict(VerdictState.FAILED, "a task ended and will not be restarted")


def _silent_route(client: Client, service: Service) -> str:
    if not (service["Spec"].get("Labels") or {}).get(ROUTE):
        return ""
    for route in client.get("/shoal/routes", **{"try": True}):
        if route["ServiceID"] == service["ID"] and route["Answer"] not in ("http", "https"):
            return f"route {route['Name']} does not answer"
    return ""
