"""Tests each reason for which the gate holds a stop back, and each limit of that reason."""

import dataclasses

import pytest

from common.model.service import UpdateConfig
from common.model.task import NetworkAttachment, RestartPolicy, TaskState
from common.reason_codes import Reason
from manager.orchestrator.reconcile_state import Slot, TaskPlan
from manager.orchestrator.stop_gate import Motive, StopGate
from manager.specs.replication_groups import Group, GroupKey
from tests.support import build
from tests.unit.manager.orchestrator.decisions import (
    LONG_GRACE,
    context,
    in_state,
    past,
    task,
    tasks_of,
    unplaced,
)

UPDATE, MOVE, REMOVE = Motive
SERVES, STARTS = task("n1"), task("n2", "starting")
REBOOTS = task("n2", "running", Reason.RESTARTING)
PUBLISHED = task("n1", ports=(build.port(80, 8080),))
NO_RESTART = {"restart": RestartPolicy(condition="none")}
ALL_AT_ONCE = {"update": UpdateConfig(parallelism=0)}

FOR_START = "waits until replica 2 runs; the last one serves on"
FOR_SILENT = "waits until node silent answers or is marked down; the old task keeps running"


def for_down(replica, node="down"):
    return f"waits for replica {replica}, whose node {node} is down"


def on_network(id):
    return task("n1", networks_attachments=(NetworkAttachment(network_id=id),))


@dataclasses.dataclass
class Stop:
    """The stop of the first of `slots`. `waits` is how the reason begins, or "" if it goes."""

    motive: Motive
    slots: list
    waits: str = ""
    settings: dict = dataclasses.field(default_factory=dict)
    silent: str = ""
    is_rollback: bool = False
    is_group: bool = False
    fitting: int = 0
    is_second_stopping: bool = False  # this pass has let it through

    def ask(self):
        service = build.service(**{"replicas": len(self.slots)} | self.settings)
        service = in_state(service, "rollback_started") if self.is_rollback else service
        group = Group(GroupKey("", "web"), (service,)) if self.is_group else None
        silent = self.silent.split()
        task_plan = TaskPlan(tasks_of(service, self.slots))
        known = context(service, silent=silent, fitting=self.fitting, group=group)
        gate = StopGate(known, task_plan, self.motive)
        first, *others = task_plan.slots().values()
        if self.is_second_stopping:
            gate.record_stop(others[0])
        return gate.obstacle(first), task_plan


LAST_REPLICA = {
    "another serves": Stop(UPDATE, [SERVES, STARTS, task("n3")]),
    "another starts": Stop(UPDATE, [SERVES, STARTS], FOR_START),
    "it does not serve itself": Stop(UPDATE, [task("n1", "starting"), STARTS]),
    "the other is absent": Stop(UPDATE, [SERVES, unplaced()]),
    "its own successor is no other": Stop(MOVE, [[SERVES, STARTS]]),
    "the other reboots": Stop(
        REMOVE, [SERVES, REBOOTS], "waits for replica 2, which node n2 is starting again"
    ),
    "the other's node is down": Stop(REMOVE, [SERVES, task("down")], for_down(2)),
    "it would not fit beside this one after its long grace": Stop(
        REMOVE, [SERVES, task("down")], "", LONG_GRACE, fitting=1
    ),
    "it need not fit beside a surplus one": Stop(
        UPDATE, [SERVES, task("down")], for_down(2), LONG_GRACE | {"replicas": 1}, fitting=1
    ),
    "but it has to fit": Stop(REMOVE, [SERVES, task("down")], "", LONG_GRACE | {"replicas": 1}),
    "the other's node is silent": Stop(
        REMOVE, [SERVES, task("silent")], FOR_SILENT, silent="silent"
    ),
    "the other has just been stopped": Stop(
        MOVE, [SERVES, SERVES], FOR_START, is_second_stopping=True
    ),
    "the other has just been replaced": Stop(
        MOVE, [SERVES, unplaced()], FOR_START, is_second_stopping=True
    ),
    "the other has just been removed": Stop(REMOVE, [SERVES, SERVES], is_second_stopping=True),
    "the other is about to get a task": Stop(MOVE, [SERVES, past("n2")], FOR_START),
    "the other was scaled away": Stop(MOVE, [SERVES, past("n2", desired=TaskState.REMOVE)]),
    "the other is no longer needed": Stop(MOVE, [SERVES, past("n2")], "", {"replicas": 1}),
    "the other has given up": Stop(
        MOVE, [SERVES, past("n2", "failed")], "", NO_RESTART | {"replicas": 3}
    ),
    "one that has given up takes the other's place": Stop(
        MOVE, [SERVES, past("n2"), past("n3", "failed")], "", NO_RESTART | {"replicas": 2}
    ),
    "the other has only lost an attempt": Stop(
        MOVE, [SERVES, [unplaced(), past("n2", age=5)]], "", {"replicas": 3}
    ),
    "a node has left a global service": Stop(MOVE, [SERVES, past("n2")], "", {"global_": True}),
    "all are updated at once": Stop(UPDATE, [SERVES, STARTS], "", ALL_AT_ONCE),
    "that says nothing of a drain": Stop(MOVE, [SERVES, STARTS], FOR_START, ALL_AT_ONCE),
    "a global service counts its nodes": Stop(
        UPDATE, [SERVES, STARTS], "waits until replica n2 runs", {"global_": True}
    ),
    "a scaling has not ended yet": Stop(UPDATE, [SERVES, STARTS], FOR_START, {"replicas": 1}),
    "a slot without a task does not widen the batch": Stop(UPDATE, [SERVES, past("n2")], FOR_START),
    "a global task reboots": Stop(
        UPDATE, [SERVES, REBOOTS], "waits for replica n2, which node n2", {"global_": True}
    ),
}
ROLLBACKS = {
    "waits for a start": Stop(UPDATE, [SERVES, STARTS], FOR_START),
    "not for a silent replica": Stop(UPDATE, [SERVES, task("silent")], silent="silent"),
    "nor for a long grace": Stop(UPDATE, [SERVES, task("down")], "", LONG_GRACE, fitting=2),
    "nor for a bystander": Stop(UPDATE, [PUBLISHED], silent="silent"),
    "but for its own node": Stop(UPDATE, [task("silent")], FOR_SILENT, silent="silent"),
    "and a drain beside it waits": Stop(
        REMOVE, [SERVES, task("silent")], FOR_SILENT, silent="silent"
    ),
}
SILENT_NODES = {
    "it gets requests through each node": Stop(UPDATE, [PUBLISHED], FOR_SILENT),
    "or through that node's network": Stop(UPDATE, [on_network("back")], FOR_SILENT),
    "it is on another network": Stop(UPDATE, [on_network("front")]),
    "its port is only on its host": Stop(
        UPDATE, [task("n1", ports=(build.port(80, 8080, publish_mode="host"),))]
    ),
    "it does not run yet": Stop(UPDATE, [task("silent", "starting")]),
    "no successor follows": Stop(REMOVE, [PUBLISHED]),
    "its successor may be placed there": Stop(MOVE, [SERVES], FOR_SILENT),
    "its constraints rule that out": Stop(
        MOVE, [SERVES], "", {"constraints": ["node.hostname!=silent"]}
    ),
    "that node is paused": Stop(MOVE, [SERVES], silent="silent-paused"),
    "that node was removed": Stop(MOVE, [SERVES], silent="removed"),
}
DOWN_NODES = {
    "the old task may still run": Stop(UPDATE, [task("down"), SERVES], for_down(1)),
    "also for a long grace": Stop(
        UPDATE, [task("down"), SERVES], for_down(1), LONG_GRACE, fitting=1
    ),
    "unless its successor fits nowhere": Stop(UPDATE, [task("down"), SERVES], "", LONG_GRACE),
    "even if it is the only one": Stop(UPDATE, [task("down")], "", LONG_GRACE),
    "the grace is over": Stop(UPDATE, [task("lost"), SERVES]),
    "the new task is there": Stop(
        UPDATE, [[SERVES, task("lost", "ready")], SERVES], for_down(1, "lost")
    ),
    "a drain overrules the grace": Stop(MOVE, [task("down"), SERVES]),
    "but not for the last replica": Stop(MOVE, [task("down")], for_down(1)),
}
GROUPS = {
    "all members reboot": Stop(UPDATE, [REBOOTS] * 3, "waits for replica 1, which", is_group=True),
    "the majority serves": Stop(UPDATE, [REBOOTS, SERVES, SERVES], is_group=True),
}


def check(stop):
    cause, task_plan = stop.ask()
    assert bool(cause) == bool(stop.waits)
    assert cause.text.startswith(stop.waits)
    if not stop.waits:
        assert (task_plan.wake_at, task_plan.needs_full_pass) == (None, False)
    elif "lost" not in stop.waits:  # that slot's own events end the wait
        assert task_plan.wake_at is not None


@pytest.mark.parametrize("case", LAST_REPLICA)
def test_the_last_serving_replica_stays_while_another_is_coming(case):
    check(LAST_REPLICA[case])


@pytest.mark.parametrize("case", ROLLBACKS)
def test_a_rollback_waits_only_briefly(case):
    check(dataclasses.replace(ROLLBACKS[case], is_rollback=True))


@pytest.mark.parametrize("case", SILENT_NODES)
def test_no_gap_begins_whose_end_depends_on_a_silent_node(case):
    stop = SILENT_NODES[case]
    check(dataclasses.replace(stop, silent=stop.silent or "silent"))


@pytest.mark.parametrize("case", DOWN_NODES)
def test_a_successor_waits_for_a_node_that_is_down(case):
    check(DOWN_NODES[case])


@pytest.mark.parametrize("case", GROUPS)
def test_a_group_regains_its_majority_first(case):
    check(GROUPS[case])


@pytest.mark.parametrize(("other", "waits"), [(SERVES, False), (STARTS, True)])
def test_a_large_service_checks_all_slots_before_its_last_replica_stops(other, waits):
    service = build.service(replicas=2)
    first, second = tasks_of(service, [SERVES, other])
    task_plan = TaskPlan([first], of=2, slots_elsewhere=lambda: [Slot(2, (second,))])
    cause = StopGate(context(service), task_plan, UPDATE).obstacle(task_plan.slots()[1])
    assert (bool(cause), task_plan.needs_full_pass) == (waits, waits)
