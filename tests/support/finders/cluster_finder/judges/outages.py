"""No operation makes a fault worse, and no fault another one.

A step may take a service down for as long as its commands alone do, plus each fault alone, plus
5 seconds. `_cost_s` has the exceptions.
"""

import dataclasses
import itertools
from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import NEVER, Fault, History, Run, Spec, StepEnd
from tests.support.finders.cluster_finder.judges import last_replica
from tests.support.finders.cluster_finder.judges.expectations import (
    Finding,
    has_local_data,
    is_sound,
    suitable_nodes,
)
from tests.support.finders.cluster_finder.recorder import record
from tests.support.scenarios.images import PULL_S
from tests.support.scenarios.text_format import FAULTS, REPAIRS, Action, Step

LATE = "progress: an outage lasts longer than its causes together"
HUNG_NODE = "progress: a new task waits for a node that hangs, although another one is free"
KINDS = (LATE, HUNG_NODE)

_SLACK_S = 5
_NOTICE_S = 4  # a stop is ordered up to so long before its outage, and cannot be taken back
_FAILOVER_S = 17  # until the tasks of a node that fails have been replaced
_DETECTION_S = 3
_UNNOTICED_S = 1.7  # until a heartbeat is overdue, and a stop that was ordered before then shows
_RESTART_S = 6
_BARRIER_S = 10  # a stop waits at most so long for a node that hangs
_LOSSES = ("power-off", "shut-down", "cut-off")
_VERDICT_S = 37  # until errors of a new task have failed its deployment, with `monitor`


def findings(history: History) -> Iterator[Finding]:
    misplaced = list(_on_hung_nodes(history))
    yield from misplaced
    causes = (*misplaced, *last_replica.findings(history))
    explained = {history.step_at(finding.at_s) for finding in causes}
    for index, end in enumerate(history.ends[:-1]):
        faults = [fault for fault in history.faults if end.began_s <= fault.began_s < end.at_s]
        if not faults or index in explained:
            continue
        for spec in history.servers(end.began_s):
            if _is_comparable(history, spec, end):
                yield from _of_service(history, spec, index, faults)


def _on_hung_nodes(history: History) -> Iterator[Finding]:
    for service, machine, at_s in history.assignments.values():
        spec = history.spec(service, at_s)
        end = history.ends[history.step_at(at_s)]
        if spec is None or spec.replicas is None or spec.is_one_per_node or spec.is_sidecar:
            continue
        if (
            has_local_data(spec)
            or service.endswith("_vpn")
            or _lacks_other_node(history, spec, end)
            or _has_stopped_container(history, service, machine, at_s)
        ):
            continue
        runs = history.runs_of(service)
        if spec.has_shared_files and any(r.machine == machine and r.runs_at(at_s) for r in runs):
            continue  # nothing shows Shoal that other nodes have the files of a bind mount
        for fault in history.faults:
            is_hang = (fault.verb, fault.target) == ("freeze", machine)
            is_known = fault.began_s + _NOTICE_S < at_s < fault.ended_s - _SLACK_S
            if is_hang and is_known and not _costs_quorum(history, end, fault):
                yield Finding(HUNG_NODE, at_s, f"{machine} gets a task of {service}")


def _has_stopped_container(history: History, service: str, machine: str, at_s: float) -> bool:
    """Whether `stack stop` has left a container there, even an unstarted one. A start takes it."""
    commands = history.commands_for(service, 0, at_s)
    stops = [command for command in commands if command.request.command == "stack stop"]
    runs = (run for run in history.runs_of(service) if run.started_s < at_s)
    last_runs = {run.slot: run for run in runs}.values()
    has_run = any(
        run.machine == machine and run.runs_within(stop.began_s, stop.ended_s)
        for run in last_runs
        for stop in stops
    )
    # The successor of an ended task is prepared during its restart delay.
    ends = [run.ended_s for run in last_runs]
    is_prepared = any(
        abs(assigned_s - ended_s) < 1 and 0 <= stop.began_s - assigned_s <= _RESTART_S
        for name, node, assigned_s in history.assignments.values()
        if (name, node) == (service, machine)
        for ended_s in ends
        for stop in stops
    )
    return has_run or is_prepared


def _is_comparable(history: History, spec: Spec, end: StepEnd) -> bool:
    """Whether the service has served well, and has no other reason to be down."""
    serving = history.serving(spec.service, end.began_s)
    is_done = spec.status in ("", "completed", "rollback_completed")
    needed = (history.spec(name, end.began_s) for name in end.needs.get(spec.service, ()))
    is_independent = all(other and other.is_job and is_sound(other) for other in needed)
    commands = history.commands_within(end.began_s, end.at_s)
    # A fault changes which of several commands comes first, or whether one reaches a leader.
    has_clear_result = len(commands) <= 1 and not any(
        "stack stop" in one.line or "stack rm" in one.line for one in commands
    )
    is_well = bool(serving) and is_sound(spec)
    is_back = bool(history.serving(spec.service, end.at_s))
    return is_well and is_done and is_independent and has_clear_result and is_back


def _of_service(history: History, spec: Spec, index: int, faults: list[Fault]) -> Iterator[Finding]:
    end = history.ends[index]
    outages = _outages(history, spec.service, end)
    outage_s = sum(until_s - from_s for from_s, until_s in outages)
    budget_s = _SLACK_S + sum(_cost_s(history, spec, end, fault, outages) for fault in faults)
    budget_s += sum(
        _errors_s(history, spec, end, fault) or _later_check_s(history, spec, end, fault)
        for fault in faults
    )
    if outage_s > budget_s and history.commands_within(end.began_s, end.at_s):
        alone = _without_faults(history, index)
        if not alone.serving(spec.service, alone.ends[index].at_s):
            return
        outages = _outages(alone, spec.service, alone.ends[index])
        budget_s += sum(until_s - from_s for from_s, until_s in outages)
    if outage_s > budget_s:
        text = f"{spec.service} is down for {outage_s:.0f} s, and the budget is {budget_s:.0f} s"
        yield Finding(LATE, end.at_s, text)


def _outages(history: History, service: str, end: StepEnd) -> list[tuple[float, float]]:
    outages = []
    served_s = end.began_s
    for from_s, until_s in sorted(one for run in history.runs_of(service) for one in run.served):
        if served_s < from_s <= end.at_s:
            outages.append((served_s, from_s))
        served_s = max(served_s, until_s)
    return outages


def _cost_s(
    history: History, spec: Spec, end: StepEnd, fault: Fault, outages: list[tuple[float, float]]
) -> float:
    """Return the longest outage that `fault` may add."""
    runs = [run for run in history.runs_of(spec.service) if run.ended_s >= end.began_s]
    is_big = any("big" in run.release for run in runs)
    start_s = max(run.boot_s + run.stop_s for run in runs) + PULL_S * is_big
    if fault.verb == "crash" and _ends_replica_on_paused_node(spec, end, fault, runs):
        return start_s + _stop_first_s(history, spec, end, fault._replace(ended_s=end.at_s))
    if fault.verb == "crash":
        # An attempt has started on the replica's files, which keeps it until it has failed.
        is_hanging = any("unhealthy" in run.release and run.runs_at(fault.began_s) for run in runs)
        is_touched = is_hanging and (has_local_data(spec) or spec.has_shared_files)
        return start_s + (_VERDICT_S if is_touched else _RESTART_S)
    whole_s = fault.ended_s - fault.began_s + _FAILOVER_S + start_s
    hit = [run for run in runs if run.machine == fault.target and run.runs_at(fault.began_s - 0.1)]
    if hit and _hangs_alone_at_home(history, spec, fault, runs):
        return whole_s + _VERDICT_S
    if _costs_quorum(history, end, fault) or _lacks_other_node(history, spec, end):
        return whole_s
    is_tied = has_local_data(spec) or spec.has_loss_grace or spec.has_shared_files
    # Without a place for the lost replica, an update goes on with those that are left.
    if hit and (is_tied or spec.replicas is None or spec.is_one_per_node):
        return whole_s
    is_silent = fault.verb in ("freeze", "stop-daemon", "kill-daemon")
    # Its daemon cannot report that a task has ended, and the leader does not guess.
    if is_silent and any(run.ended_s <= fault.ended_s for run in hit):
        return whole_s
    if is_silent and _gets_successor_unnoticed(history, spec, fault):
        return whole_s
    # It may have hit the successor of a replica that was already told to stop.
    for from_s, until_s in outages:
        is_cause = bool(hit) and not is_silent and from_s >= fault.began_s
        if from_s - _NOTICE_S <= fault.began_s <= until_s and not is_cause:
            return whole_s
    # The leader may have stopped the other replicas while it still counted on this one.
    known_s = fault.began_s + (1 if fault.verb == "shut-down" else _UNNOTICED_S)
    is_last = not history.serving(spec.service, known_s)
    loss_s = _FAILOVER_S + start_s if hit and is_last and not is_silent else _DETECTION_S
    if _takes_spare_memory(history, spec, end, fault):
        return loss_s + _stop_first_s(history, spec, end, fault)
    return loss_s


def _ends_replica_on_paused_node(spec: Spec, end: StepEnd, fault: Fault, runs: list[Run]) -> bool:
    """Whether a global service has one replica less from then on, as that node takes no task."""
    ended = (run for run in runs if abs(run.ended_s - fault.began_s) <= 0.1)
    nodes = (end.nodes.get(run.machine) for run in ended)
    return spec.replicas is None and any(node and not node.is_active for node in nodes)


def _gets_successor_unnoticed(history: History, spec: Spec, fault: Fault) -> bool:
    """Whether the replica's node shuts down before the leader can know that the next one hangs.

    That node's task serves on for some seconds, so the outage begins long after both faults.
    """
    known_s = fault.began_s + _UNNOTICED_S
    is_leaving = any(
        other.verb == "shut-down" and run.machine == other.target and run.runs_at(other.began_s)
        for other in history.faults
        if abs(other.began_s - fault.began_s) <= _UNNOTICED_S
        for run in history.runs_of(spec.service)
    )
    return is_leaving and any(
        (service, machine) == (spec.service, fault.target) and fault.began_s <= at_s <= known_s
        for service, machine, at_s in history.assignments.values()
    )


def _hangs_alone_at_home(history: History, spec: Spec, fault: Fault, runs: list[Run]) -> bool:
    """Whether a hanging release has come when the home was off, and the old task given up.

    One that comes before the end of the loss grace keeps the old task, however long the fault is.
    """
    is_off = fault.verb in ("power-off", "shut-down")
    if spec.order != "start-first" or not has_local_data(spec) or not is_off:
        return False
    later = (run for run in runs if run.started_s >= fault.ended_s)
    hanging = {run.release for run in later if "unhealthy" in run.release}
    return any(
        new.release != old.release and new.release in hanging and fault.target in new.lost_on
        for old, new in itertools.pairwise(history.specs_of(spec.service))
        if fault.began_s <= new.since_s <= fault.ended_s + _DETECTION_S
    )


def _errors_s(history: History, spec: Spec, end: StepEnd, fault: Fault) -> float:
    """Return for how much longer `fault` gives the visitors to a release that answers 500."""
    from_s = end.began_s - 0.1  # the step may begin with the fault
    runs = [run for run in history.runs_of(spec.service) if run.runs_within(from_s, end.at_s)]
    broken = [run for run in runs if "500" in run.release and run.up_s < NEVER]
    if not broken:
        return 0
    verdict_s = _VERDICT_S + max(run.boot_s for run in runs)
    if _takes_front(history, spec, end, fault, min(run.up_s for run in broken)):
        return verdict_s
    if fault.verb == "freeze":
        # Its update lasts longer, and so does the time until the deployment can judge it.
        since_s = max(min(run.up_s for run in broken), fault.began_s)
        return _BARRIER_S * sum(since_s < run.signal_s < fault.ended_s for run in runs)
    before = [run for run in runs if run.runs_at(fault.began_s - 0.1)]
    if fault.verb == "crash":
        # It has ended the last old task, so the release has none to be compared with.
        old = [run for run in before if "500" not in run.release]
        is_last = len(old) == 1 and not old[0].runs_at(fault.began_s + 0.1)
        return verdict_s if is_last and len(before) > 1 else 0
    hit = [run for run in before if run.machine == fault.target]
    # The old task is gone, and the replica keeps the release, which has started on its files.
    is_touched = has_local_data(spec) and any("500" in run.release for run in hit)
    # Or the release has had its place elsewhere, and no old task is left to compare it with.
    spared = [run for run in before if run not in hit]
    has_hit_old = any("500" not in run.release for run in hit)
    is_alone = has_hit_old and bool(spared) and all("500" in run.release for run in spared)
    if has_hit_old and fault.verb in _LOSSES and _is_up_first(runs, broken, fault):
        return verdict_s
    is_ended = fault.verb in ("power-off", "shut-down")
    return verdict_s if is_ended and (is_touched or (is_alone and spec.replicas is None)) else 0


def _later_check_s(history: History, spec: Spec, end: StepEnd, fault: Fault) -> float:
    """Return how long the check of a release that answers 500 waits for another service's failover.

    A deployment tries the published ports only when all of its tasks run.
    """
    runs = (run for run in history.runs_of(spec.service) if run.started_s >= end.began_s)
    if fault.verb not in _LOSSES or not any("500" in run.release for run in runs):
        return 0
    commands = history.commands_for(spec.service, end.began_s, end.at_s)
    boots_s = [
        run.boot_s
        for run in history.runs
        if run.machine == fault.target and run.runs_at(fault.began_s - 0.1)
        if run.service != spec.service and any(one.request.names(run.service) for one in commands)
    ]
    return _FAILOVER_S + max(boots_s) if boots_s else 0


def _is_up_first(runs: list[Run], broken: list[Run], fault: Fault) -> bool:
    """Whether the release has started before the old tasks' successors, and is up beside none."""
    first = min(broken, key=lambda run: run.up_s)
    old = [run for run in runs if "500" not in run.release]
    return fault.began_s < first.up_s and not any(
        run.serves_at(first.up_s) or fault.began_s < run.started_s < first.started_s + 1
        for run in old
    )


def _takes_front(history: History, spec: Spec, end: StepEnd, fault: Fault, up_s: float) -> bool:
    """Whether `fault` leaves no front through which to check a release that is up at `up_s`."""
    users = (run for run in history.runs if spec.service in end.needs.get(run.service, ()))
    fronts = [run for run in users if run.release == "nginx:1"]
    served = [run for run in fronts if run.serves_at(fault.began_s - 0.1)]
    lost_s = fault.began_s + _UNNOTICED_S
    until_s = max(lost_s, up_s - _NOTICE_S)
    return bool(served) and not any(run.serves_within(lost_s, until_s) for run in fronts)


def _takes_spare_memory(history: History, spec: Spec, end: StepEnd, fault: Fault) -> bool:
    """Whether `fault` leaves no node with the memory to start a task beside the only replica."""
    if spec.replicas != 1 or not spec.fills_node or spec.order == "stop-first":
        return False
    nodes = suitable_nodes(spec, history.end_before(end.at_s))
    away = {other.target for other in history.faults_within(fault.began_s, fault.ended_s)}
    return fault.target in nodes and len(nodes - away) == 1


def _stop_first_s(history: History, spec: Spec, end: StepEnd, fault: Fault) -> float:
    """Return the gaps of an update that stops first during `fault`, and of its rollback."""
    commands = history.commands_for(spec.service, end.began_s, fault.ended_s)
    asked_s = min((command.began_s for command in commands), default=NEVER)
    gap_s = 0.0
    for run in history.runs_of(spec.service):
        if max(asked_s, fault.began_s) <= run.started_s <= end.at_s:
            until_s = run.served[0][0] if run.served else min(run.ended_s, end.at_s)
            pull_s = PULL_S * ("big" in run.release)  # it gets its node only after the stop
            gap_s += run.stop_s + pull_s + until_s - run.started_s
    return gap_s


def _costs_quorum(history: History, end: StepEnd, fault: Fault) -> bool:
    managers = {name for name, node in end.nodes.items() if node.is_manager}
    managers |= {
        name for name, node in history.end_before(end.at_s).nodes.items() if node.is_manager
    }
    overlapping = history.faults_within(fault.began_s - _FAILOVER_S, fault.ended_s + _FAILOVER_S)
    away = managers & {other.target for other in overlapping}
    return fault.target in managers and 2 * len(away) >= len(managers)


def _lacks_other_node(history: History, spec: Spec, end: StepEnd) -> bool:
    """Whether each node that suits the service has a fault, or is named by a command."""
    before = history.end_before(end.at_s)
    nodes = suitable_nodes(spec, before) & suitable_nodes(spec, end)
    nodes -= {fault.target for fault in history.faults_within(end.began_s, end.at_s)}
    commands = history.commands_within(end.began_s, end.at_s)
    return not nodes.difference(*(command.request.arguments for command in commands))


def _without_faults(history: History, index: int) -> History:
    *steps, step = history.scenario.steps[: index + 1]
    kept = [action for action in step.actions if action.verb not in (*FAULTS, *REPAIRS, "crash")]
    alone = Step([Action("wait 60s"), *kept])
    return record(dataclasses.replace(history.scenario, steps=[*steps, alone]), to_rest=False)
