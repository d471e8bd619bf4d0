"""Builds each state of a service with few slots, and runs the real orchestrator on it.

The tables of conditions say what a visitor would find, so the product's predicates judge nothing.
"""

import dataclasses
import datetime as dt
import itertools
import random

from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.extension_labels import LOSS_GRACE
from common.model.node import Availability, Node, NodeState
from common.model.service import ReplicatedService, Service, ServiceMode, UpdateConfig, UpdateStatus
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.deployments.compose_rules import ComposeRules
from manager.orchestrator.constraint_enforcer import ConstraintEnforcer
from manager.orchestrator.orchestrator import Orchestrator
from manager.specs import revisions
from manager.store.change import PROVISIONAL
from manager.store.tables import Tables
from manager.store.view import Tx, View
from tests.support import build

NOW = dt.datetime(2024, 1, 1, tzinfo=dt.UTC)
SECOND = dt.timedelta(seconds=1)
COMING = ("starting", "crashed", "rebooted", "silent", "down")
ABSENT = ("crash loop", "unhealthy", "no node")
CONDITIONS = ("serving", *COMING, *ABSENT)
UPDATES = ("update", "update 2", "update all", "rollback", "rebalance")
MOVES = ("drain", "drain all", "unlabel", "unlabel all")
SCALINGS = ("scale", "scale numbered")
# In "mid-update", an earlier update is under way, and has reached the first slot.
SETTINGS = ("long grace", "mid-update")
_STATUS = {
    "starting": (TaskState.STARTING, Reason.NONE),
    "crashed": (TaskState.FAILED, Reason.CRASHED),
    "rebooted": (TaskState.RUNNING, Reason.RESTARTING),
    "crash loop": (TaskState.STARTING, Reason.NONE),
    "unhealthy": (TaskState.RUNNING, Reason.FAILING_CHECK),
    "no node": (TaskState.PENDING, Reason.NODES_UNFIT),
}


@dataclasses.dataclass(frozen=True)
class Case:
    operation: str
    slots: tuple[str, ...]  # the condition of each, on the nodes n1, n2 …
    order: str
    is_global: bool
    is_proven: bool  # whether the spec before the operation is
    has_silent_bystander: bool
    setting: str = ""  # one of SETTINGS

    @property
    def parallelism(self):
        return {"update 2": 2, "update all": 0}.get(self.operation, 1)

    @property
    def left_nodes(self):
        if self.operation not in MOVES:
            return []
        count = len(self.slots) if self.operation.endswith("all") else 1
        return [f"n{number}" for number in range(1, count + 1)]


def cases(operation, count):
    flags = (False, True)
    for slots, order, is_global, is_proven, bystander in itertools.product(
        itertools.product(CONDITIONS, repeat=count), ("stop-first", "start-first"), *[flags] * 3
    ):
        if is_global and operation in (*SCALINGS, "rebalance"):
            continue
        if not is_proven and not operation.startswith("update"):
            continue  # only an update asks
        if bystander and set(slots) & set(COMING):
            continue  # a wait would have another reason
        yield Case(operation, slots, order, is_global, is_proven, bystander)


def cases_in_setting(operation, count, setting):
    for case in cases(operation, count):
        if case.is_proven and not case.has_silent_bystander:
            yield dataclasses.replace(case, setting=setting)


class SmallCluster:
    """The cluster of a case, just after its operation. New tasks are prepared, but never run."""

    def __init__(self, case):
        self.case = case
        self._tables, self._version = Tables(), 0
        self._now = NOW
        nodes = [f"n{number}" for number, _ in enumerate(case.slots, 1)]
        self.silent = {id for id, one in zip(nodes, case.slots, strict=True) if one == "silent"}
        self.silent |= {"bystander"} if case.has_silent_bystander else set()
        self.orchestrator = Orchestrator(
            IdGenerator(random.Random(0)),
            silent_nodes=lambda: dict.fromkeys(self.silent, ()),
            stacks=ComposeRules(),
        )
        self._enforcer = ConstraintEnforcer()
        self._write(self._create, NOW - 3600 * SECOND)
        if case.setting == "mid-update":
            self._write(self._begin_earlier_update, NOW - 45 * SECOND)
        for age in (40, 20, 10):
            self._write(lambda tx, age=age: self._add_tasks(tx, age), NOW - age * SECOND)
        self._write(self._operate, NOW)

    @property
    def service(self):
        return View(self._tables, self._version).find(Service)[0]

    def slots(self):
        """Return the tasks that should run, by the number of their slot or node."""
        found = {number: [] for number, _ in enumerate(self.case.slots, 1)}
        for task in View(self._tables, self._version).all(Task):
            if task.desired_state.to_run:
                found.setdefault(task.slot or int(task.node_id[1:]), []).append(task)
        return found

    def run_pass(self):
        self._now += SECOND / 2
        self._write(lambda tx: self._enforcer.reconcile(tx, self._now), self._now)
        self._write(lambda tx: self.orchestrator.reconcile(tx, self._now), self._now)
        self._write(self._prepare, self._now)

    def _write(self, change, now):
        tx = Tx(self._tables.fork(), self._version, now, PROVISIONAL + 1)
        change(tx)
        self._tables, self._version = tx.fork(), self._version + 1
        tx.set_commit_index(self._version)
        for event in tx.events:
            self.orchestrator.on_event(event)
            self._enforcer.on_event(event)

    def _create(self, tx):
        case, config = self.case, UpdateConfig(order=self.case.order)
        config = replace(config, parallelism=case.parallelism)
        service = build.service(
            replicas=len(case.slots),
            global_=case.is_global,
            constraints=["node.labels.app==1"],
            ports=[build.port(80, 8080)],
            update=config,
            rollback=config,
            labels={LOSS_GRACE: "1h"} if case.setting == "long grace" else {},
        )
        if case.operation == "scale numbered":
            service = replace(
                service, spec=_with_container(service.spec, hostname="z{{.Task.Slot}}")
            )
        tx.put(revisions.with_proof(service, 1, tx.now) if case.is_proven else service)
        tx.put(build.node("bystander"))
        tx.put(build.node("spare", labels={} if case.is_global else {"app": "1"}))
        for number, condition in enumerate(case.slots, 1):
            node = build.node(f"n{number}", labels={"app": "1"})
            if condition == "down":
                times = {"down_since": NOW - SECOND, "awaited_until": NOW + 9 * SECOND}
                node = replace(node, status=replace(node.status, state=NodeState.DOWN, **times))
            tx.put(node)

    def _begin_earlier_update(self, tx):
        [service] = tx.find(Service)
        spec = _with_container(service.spec, image="earlier")
        changed = revisions.with_new_revision(service, spec, "update", tx.now)
        status = UpdateStatus(state="updating", started_at=tx.now)
        tx.put(replace(changed, previous_spec=service.spec, update_status=status))

    def _add_tasks(self, tx, age):
        [service] = tx.find(Service)
        for number, condition in enumerate(self.case.slots, 1):
            state, reason = _STATUS.get(condition, (TaskState.RUNNING, Reason.HEALTHY))
            is_history = age > 10
            if is_history and condition != "crash loop":
                continue
            spec = service.previous_spec if number > 1 else None
            task = build.task(
                service,
                spec=(spec or service.spec).task_template,
                id=f"old-{number}-{age}",
                slot=0 if self.case.is_global else number,
                node="" if condition == "no node" and not self.case.is_global else f"n{number}",
                state=TaskState.FAILED if is_history else state,
                desired=TaskState.SHUTDOWN if is_history else TaskState.RUNNING,
            )
            error = "no suitable node" if condition == "no node" else ""
            status = replace(task.status, reason_code=reason.value, err=error, timestamp=tx.now)
            ports = service.spec.endpoint_spec.ports
            tx.put(replace(task, status=status, ports=ports, spec_version=None))

    def _operate(self, tx):
        [service], operation = tx.find(Service), self.case.operation
        for node in (tx.get(Node, id) for id in self.case.left_nodes):
            drained = replace(node.spec, availability=Availability.DRAIN)
            spec = drained if operation.startswith("drain") else replace(node.spec, labels={})
            tx.put(replace(node, spec=spec))
        if operation in SCALINGS:
            mode = ServiceMode(replicated=ReplicatedService(replicas=1))
            tx.put(replace(service, spec=replace(service.spec, mode=mode)))
        elif operation == "rebalance":
            for task in tx.find(Task):
                tx.put(replace(task, leaving=task.desired_state.to_run))
        elif operation in UPDATES:
            spec = _with_container(service.spec, image="new")
            changed = revisions.with_new_revision(service, spec, "update", tx.now)
            back = UpdateStatus(state="rollback_started", started_at=tx.now)
            status = back if operation == "rollback" else None
            previous = service.previous_spec or service.spec
            tx.put(replace(changed, previous_spec=previous, update_status=status))

    def _prepare(self, tx):
        for task in tx.find(Task):
            is_new = not task.id.startswith("old") and not task.status.state.has_node
            if is_new and task.desired_state.to_run and task.node_id not in self.silent:
                status = replace(task.status, state=TaskState.READY)
                tx.put(replace(task, node_id=task.node_id or "spare", status=status))


def _with_container(spec, **fields):
    container = replace(spec.task_template.container_spec, **fields)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))
