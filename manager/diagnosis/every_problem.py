"""Collects the problems from all parts of the diagnosis, for `shoal why` and for alerts."""

import asyncio
import datetime as dt
from collections.abc import Iterator, Sequence

from common.apart import calculate
from common.model.alert import Alert
from common.model.extension_labels import ROUTE, STACK
from common.model.node import Node
from common.model.remedy import OR, command
from common.model.service import Service
from common.model.task import Task, TaskState
from common.reasons import Reason
from manager.api.manager_status import ManagerInfo
from manager.diagnosis.access_problems import access_problems
from manager.diagnosis.backup_problems import backup_problems, backups_needed_by
from manager.diagnosis.certificate_problems import certificate_problems, visit_problems
from manager.diagnosis.crash_problems import crash_problems
from manager.diagnosis.deployment_problems import deployment_problems
from manager.diagnosis.path_problems import concerns
from manager.diagnosis.problems import Problem, all_problems
from manager.diagnosis.route_problems import traffic_problems, tried_routes
from manager.diagnosis.volume_change_problems import volume_change_problems
from manager.history.timeline import TimelineEntry
from manager.routes import proxy_service
from manager.routes.traffic import Traffic
from manager.store.view import View


async def every_problem(
    view: View,
    whole: View,
    managers: Sequence[ManagerInfo],
    history: Sequence[TimelineEntry],
    now: dt.datetime,
    own_id: str,
    *,
    only: Service | None = None,
    traffic: Traffic | None = None,
) -> list[Problem]:
    """Return the problems in `view`, errors first. With `only`, those that affect this service.

    `whole` also has what the caller may not see, such as the proxy. `own_id` is this node's id.
    """
    steps = view.count(Task) * view.count(Node)
    found = await calculate(steps, lambda: all_problems(view, managers, history, only))
    found += other_problems(view, now, history)
    if only:
        # The requests below try one proxy, but visitors come through all of them.
        proxy = proxy_service.find(view) if ROUTE in only.spec.labels else None
        of_proxy = []
        if proxy is not None:
            more = await calculate(steps, lambda: all_problems(view, managers, history, proxy))
            of_proxy = [p for p in (*more, *found) if p.id == proxy.id and p.severity == "error"]
        tasks = view.find(Task, service_id=only.id)
        nodes = {task.node_id for task in tasks if task.desired_state is TaskState.RUNNING}
        backups = backups_needed_by(view, only)
        found = [one for one in found if _affects(one, only, nodes, backups)] + of_proxy
    routed = [only] if only else view.find(Service, routed=True)
    probed = await request_problems(whole, routed, own_id)
    errors = [one for one in found if one.severity == "error"]
    found += probed
    if traffic is not None:
        found += traffic_problems(view, routed, traffic, probed + errors, now)
    return sorted(found, key=lambda problem: problem.severity)


def _affects(problem: Problem, service: Service, node_ids: set[str], backups: set[str]) -> bool:
    return (
        problem.id == service.id
        # On a full disk, a task still counts as running while its writes fail.
        or (problem.id in node_ids and problem.reason_code == Reason.DISK_FULL)
        or (problem.kind, problem.name) == ("stack", service.spec.labels.get(STACK))
        or (problem.kind == "backup" and problem.name in backups)
        or concerns(problem.kind, problem.name, service)
    )


async def request_problems(whole: View, routed: Sequence[Service], own_id: str) -> list[Problem]:
    """Return the problems that only requests to the routes of `routed` show. It takes seconds.

    Do not filter them by service: those of the proxy affect every route.
    """
    inside, outside = await asyncio.gather(
        tried_routes(whole, routed, own_id), visit_problems(whole, routed)
    )
    return inside + outside


def other_problems(
    view: View, now: dt.datetime, history: Sequence[TimelineEntry] = ()
) -> Iterator[Problem]:
    """Yield the problems that depend on the time, or on other objects than nodes and tasks."""
    yield from crash_problems(view, history, now)
    yield from certificate_problems(view, now)
    yield from access_problems(view, now)
    yield from deployment_problems(view, now)
    yield from volume_change_problems(view)
    yield from backup_problems(view, now)
    for alert in view.find(Alert):
        if alert.error:
            yield Problem(
                severity="warning",
                kind="alert",
                id=alert.id,
                name=alert.name,
                text="the alert cannot be delivered",
                reasons=(alert.error,),
                remedy="correct that, and run: "
                + command("alert", "test", alert.name)
                + OR
                + "remove it: "
                + command("alert", "rm", alert.name),
            )
