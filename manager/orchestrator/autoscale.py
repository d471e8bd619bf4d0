"""Changes a service's number of replicas, depending on the CPU or memory that its tasks use.

The labels `shoal.autoscale…` switch this on, and limit the number. Within these limits, the loop
adds replicas until the average use of a task is near the target, with a short pause after each
step. It removes replicas only if fewer would have been enough during the whole cool-down.

Some running tasks may not have reported their use. When the loop decides about more replicas, these
tasks count as idle. When it decides about fewer replicas, they count as if they used the target. So
a missing report is never a reason to change the number of replicas.
"""

import dataclasses
import datetime as dt
import math
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from msgspec.structs import replace

from common.model.service import AutoscaleStatus, ReplicatedService, Service, ServiceMode
from common.model.task import Resources, Task, TaskSpec, TaskState
from common.protocol.task_usage import MeasuredUsage
from manager.control.chunked_iteration import for_each_in_chunks, sorted_by_age
from manager.orchestrator.rebalance import is_replicated
from manager.orchestrator.reconcile_state import unexpired_deadline
from manager.specs import defaults, extensions
from manager.specs.extensions import AutoscalePolicy, AutoscaleTarget
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds

PERIOD = dt.timedelta(seconds=10)
FRESH = dt.timedelta(seconds=35)  # older reports of CPU and memory use are ignored
# After the loop has changed the number of replicas, it waits this long before it adds more. In this
# time, new replicas take their share of the load.
PAUSE_UP = dt.timedelta(seconds=30)
TOLERANCE = 0.1  # do nothing if the use differs from the target by less than this share
NANO = 1_000_000_000


class UsageSource(Protocol):
    """The interface to get the measured CPU and memory use of tasks.

    `manager/dispatcher/requests/task_stats.py` implements it.
    """

    def request(self, tasks: Mapping[str, str]) -> None: ...
    def get(self, task_id: str) -> MeasuredUsage | None: ...


@dataclasses.dataclass(frozen=True, slots=True)
class ScaleRecommendation:
    """The number of replicas that a service needs for its load.

    If CPU and memory need different numbers, the higher one counts.
    """

    # For adding replicas: the number that is needed if tasks without a report are idle.
    up: int
    # For removing replicas: the number that is needed if tasks without a report use the target.
    down: int
    why: str


def target_usage(target: AutoscaleTarget, spec: TaskSpec, measure: str) -> float:
    """Return the target use of one replica, in CPUs or bytes.

    A target in percent refers to the limit or reservation of the task. Without a limit or
    reservation, return 0, which means that there is no target.
    """
    if not target.percent:
        return target.amount
    wanted = spec.resources
    for amount in (wanted.limits, wanted.reservations) if wanted is not None else ():
        if amount is not None and (whole := _amount(amount, measure)):
            return whole * target.amount / 100
    return 0.0


def _amount(resources: Resources, measure: str) -> float:
    return resources.nano_cpus / NANO if measure == "cpu" else float(resources.memory_bytes)


def recommend_replicas(
    rule: AutoscalePolicy, spec: TaskSpec, replicas: int, used: Sequence[MeasuredUsage | None]
) -> ScaleRecommendation | None:
    """Return how many replicas the load of the running tasks needs.

    Return None if no task has reported its use of a resource that has a target.
    """
    found: list[ScaleRecommendation] = []
    for measure, target in (("cpu", rule.cpu), ("memory", rule.memory)):
        each = target_usage(target, spec, measure) if target is not None else 0.0
        figures = [value for one in used if (value := _figure(one, measure)) is not None]
        if each and figures:
            found.append(_by_one(measure, each, figures, len(used), replicas))
    if not found:
        return None
    most = max(found, key=lambda one: one.up)
    return ScaleRecommendation(most.up, max(one.down for one in found), most.why)


def _figure(used: MeasuredUsage | None, measure: str) -> float | None:
    if used is None:
        return None
    return used.cpus if measure == "cpu" else float(used.memory)


def _by_one(
    measure: str, each: float, figures: Sequence[float], running: int, replicas: int
) -> ScaleRecommendation:
    total = sum(figures)
    up, down = total / each, total / each + max(running - len(figures), 0)
    average = total / len(figures)
    why = (
        f"{measure} {_format_usage(measure, average)} for each replica, target "
        f"{_format_usage(measure, each)}"
    )
    # If few replicas run, and those are at their limits, their total says nothing about the load.
    has_spare = down < replicas * (1 - TOLERANCE) and up <= running
    return ScaleRecommendation(
        up=math.ceil(up) if up > replicas * (1 + TOLERANCE) else replicas,
        down=max(math.ceil(down), 1) if has_spare else replicas,
        why=why,
    )


def _format_usage(measure: str, value: float) -> str:
    return f"{value:.2f}" if measure == "cpu" else f"{value / (1 << 20):.0f} MiB"


class Autoscaler:
    """Loop of the leader that scales services. It requests new reports each time it runs."""

    kinds: Kinds = frozenset({Service})

    def __init__(self, usage: UsageSource) -> None:
        self._usage = usage
        self._services: dict[str, None] = {}
        # Service id -> (time of a measurement, number of replicas that would have been enough).
        self._seen: dict[str, deque[tuple[dt.datetime, int]]] = {}
        self._since: dict[str, dt.datetime] = {}
        self._look_at: dt.datetime | None = None
        self._new = False

    def load_state(self, view: View) -> Iterator[None]:
        self._services, self._seen, self._since = {}, {}, {}
        yield from for_each_in_chunks((yield from sorted_by_age(view.all(Service))), self._note)

    def on_event(self, event: Event) -> None:
        if isinstance(event.object, Service):
            self._services.pop(event.object.id, None)
            if event.action != "remove":
                self._note(event.object)
            if event.object.id not in self._services:
                self._seen.pop(event.object.id, None)
                self._since.pop(event.object.id, None)

    def _note(self, service: Service) -> None:
        if service.stopped_at is not None:
            return
        if is_replicated(service) and extensions.parse_stored(service.spec).autoscale is not None:
            self._services[service.id] = None
            self._new = self._new or service.id not in self._since

    @property
    def is_dirty(self) -> bool:
        return self._new

    @property
    def wake_at(self) -> dt.datetime | None:
        return self._look_at if self._services else None

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        self._new, self._look_at = False, now + PERIOD
        ask: dict[str, str] = {}
        for id in self._services:
            service = tx.get(Service, id)
            rule = extensions.parse_stored(service.spec).autoscale if service is not None else None
            if service is None or rule is None:
                continue
            self._since.setdefault(id, now)
            tasks = [task for task in tx.find(Task, service_id=id) if _counts(task)]
            ask |= {task.id: task.node_id for task in tasks}
            if not tx.is_full:
                self._scale(tx, service, rule, tasks, now)
        self._usage.request(ask)

    def _scale(
        self,
        tx: Tx,
        service: Service,
        rule: AutoscalePolicy,
        tasks: Sequence[Task],
        now: dt.datetime,
    ) -> None:
        replicas = defaults.replicas(service.spec)
        goal, why = self._goal(service, rule, replicas, tasks, now)
        if goal != replicas:
            _change(tx, service, goal, why, now)

    def _goal(
        self,
        service: Service,
        rule: AutoscalePolicy,
        replicas: int,
        tasks: Sequence[Task],
        now: dt.datetime,
    ) -> tuple[int, str]:
        """Return how many replicas `service` should have now, and the reason for a change."""
        if not rule.least <= replicas <= rule.most:
            return min(
                max(replicas, rule.least), rule.most
            ), f"{rule.least} to {rule.most} replicas are allowed"
        used = [_fresh(self._usage.get(task.id), now) for task in tasks]
        found = recommend_replicas(rule, service.spec.task_template, replicas, used)
        if found is None:
            self._since[service.id] = now  # the cool-down begins again with the next measurement
            return replicas, ""
        needed = found.up if found.up > replicas else found.down
        most_down = self._highest_count(service.id, rule, needed, now)
        if found.up > replicas:
            if _changed_lately(service, now):
                return replicas, ""
            return min(found.up, rule.most, max(2 * replicas, replicas + 4)), found.why
        if most_down is not None and most_down < replicas:
            return max(most_down, rule.least), found.why
        return replicas, ""

    def _highest_count(
        self, id: str, rule: AutoscalePolicy, count: int, now: dt.datetime
    ) -> int | None:
        """Return the highest number of replicas that was needed during the last cool-down.

        `count` is the number that is needed now. Return None until this leader has measured for a
        whole cool-down.
        """
        seen = self._seen.setdefault(id, deque())
        while seen and seen[0][0] <= now - rule.cooldown:
            seen.popleft()
        seen.append((now, count))
        if now - self._since.get(id, now) < rule.cooldown:
            return None
        return max(each for _, each in seen)


def _counts(task: Task) -> bool:
    return task.status.state is TaskState.RUNNING and task.desired_state is TaskState.RUNNING


def _fresh(used: MeasuredUsage | None, now: dt.datetime) -> MeasuredUsage | None:
    return used if used is not None and now - used.at <= FRESH else None


def _changed_lately(service: Service, now: dt.datetime) -> bool:
    return service.autoscale is not None and bool(
        unexpired_deadline(now, service.autoscale.at, PAUSE_UP)
    )


def _change(tx: Tx, service: Service, goal: int, why: str, now: dt.datetime) -> None:
    status = AutoscaleStatus(
        at=now, replicas_before=defaults.replicas(service.spec), replicas=goal, message=why
    )
    mode = ServiceMode(replicated=ReplicatedService(replicas=goal))
    tx.put(replace(service, spec=replace(service.spec, mode=mode), autoscale=status))
