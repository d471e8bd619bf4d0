"""No two tasks write to a volume unasked, and no written file or stored key is lost unasked."""

import itertools
from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import Fault, History, Overlap, StepEnd, Write
from tests.support.finders.cluster_finder.judges.expectations import Finding, is_disturbed

TWO_WRITERS = "data: two tasks of one slot write to the same files"
DELETED = "data: no machine has a written file any more"
MISSING = "data: a task runs without a file that its service has written"
OWN_FILES = "data: `stack stop` loses a container's own files"
LOST_KEY = "data: a stored variable is lost"
ESCAPE = "data: a sidecar runs outside of its owner's network"
KINDS = (TWO_WRITERS, DELETED, MISSING, OWN_FILES, LOST_KEY, ESCAPE)
_RECONNECT_S = 10  # after a fault, a node may need so long to learn that its task was replaced


def findings(history: History) -> Iterator[Finding]:
    for overlap in history.overlaps:
        if not _may_overlap(history, overlap):
            yield Finding(TWO_WRITERS, overlap.at_s, f"{overlap.new} starts beside {overlap.old}")
    for end in history.ends:
        for write in _latest_writes(history, end):
            yield from _of_write(history, write, end)
        yield from _of_keys(history, end)
    yield from _of_own_files(history)
    yield from (Finding(ESCAPE, history.ends[-1].at_s, text) for text in history.escapes)


def _may_overlap(history: History, overlap: Overlap) -> bool:
    """Whether the user has asked for it, or docs/operations/node-loss.md allows it."""
    old, new, at_s = overlap
    specs = [history.spec(old.service, when_s) for when_s in (old.started_s, at_s)]
    if None in specs or any(spec.order == "start-first" for spec in specs if spec):
        return True
    # A node runs its tasks unheard for longer than their loss grace, which a drain overrules.
    faults = history.faults_within(at_s - _RECONNECT_S, at_s)
    is_silenced = any(_silences(history, fault, old.machine) for fault in faults)
    # A node that is cut off also restarts its tasks by itself.
    cut_off = {one.target for one in history.faults_within(at_s, at_s) if one.verb == "cut-off"}
    is_unheard = old.machine != new.machine and (is_silenced or new.machine in cut_off)
    commands = history.commands_within(history.end_before(at_s).at_s, at_s)
    is_overruled = any(command.request.is_about_nodes for command in commands)
    return is_unheard and (is_overruled or not all(spec.has_loss_grace for spec in specs if spec))


def _silences(history: History, fault: Fault, machine: str) -> bool:
    """Whether the leader cannot hear the machine."""
    if fault.target == machine:  # one that shuts down is heard, unless the quorum may depend on it
        return fault.verb != "shut-down" or _may_be_manager(history, machine, fault.began_s)
    nodes = history.end_before(fault.began_s).nodes
    managers = [name for name, node in nodes.items() if node.is_manager]
    return fault.verb == "cut-off" and managers == [fault.target]


def _may_be_manager(history: History, machine: str, at_s: float) -> bool:
    end = history.end_before(at_s)
    requests = (command.request for command in history.commands_within(end.at_s, at_s))
    if any(one.command == "node promote" and machine in one.arguments for one in requests):
        return True
    return machine in end.nodes and end.nodes[machine].is_manager


def _latest_writes(history: History, end: StepEnd) -> list[Write]:
    writes = (write for write in history.writes if write.at_s <= end.at_s)
    return list({(write.run.service, write.path): write for write in writes}.values())


def _of_write(history: History, write: Write, end: StepEnd) -> Iterator[Finding]:
    service = write.run.service
    specs = [one for one in history.specs_of(service) if one.since_s <= end.at_s]
    is_mounted = specs[-1].has_volume or specs[-1].has_shared_files
    is_single = all(spec.replicas == 1 for spec in specs)
    if not is_mounted and not is_single:
        return  # the anonymous volumes of several replicas are new for each task
    if not service.startswith("shop_") and not is_mounted:
        return
    is_cache = write.run.release.startswith("redis:")
    if write.text not in end.texts_on_disk and not is_cache:
        yield Finding(DELETED, end.at_s, f"{write.run} has written {write.text!r} to {write.path}")
    runs = [run for run in history.runs_of(service) if write.at_s < run.started_s <= end.at_s]
    commands = history.commands_within(0, end.at_s)
    # An anonymous volume stays behind on its node, and after a removal.
    is_left = any(run.machine != write.run.machine for run in runs)
    is_left |= any(command.request.command == "stack rm" for command in commands)
    if is_left and not is_mounted:
        return
    if not is_single and not specs[-1].has_shared_files:
        return  # each node has its own volume of that name
    for task in end.outcome.running:
        if task.service == service and task.files.get(write.path) != write.text:
            yield Finding(MISSING, end.at_s, f"{task.name} on {task.machine} lacks {write.path}")


def _of_keys(history: History, end: StepEnd) -> Iterator[Finding]:
    """After `env set`, tasks have the value until a command asks for another one."""
    commands = history.commands_within(0, end.at_s)
    changes = [one for one in commands if "stack env" in one.line or "rollback" in one.line]
    if not changes or changes[-1].request.command != "stack env set" or not changes[-1].has_waited:
        return
    last = changes[-1]
    if len(history.commands_within(last.began_s, last.ended_s)) > 1:
        return
    specs = list(history.servers(last.ended_s))
    is_removed = any(one.request.command == "stack rm" for one in commands[commands.index(last) :])
    if is_removed and not any(spec.has_volume for spec in specs):
        return  # a stack without volumes leaves nothing behind
    assignment = last.request.arguments[1]
    variable = assignment.partition("=")[0]
    for task in end.outcome.running:
        values = [text for text in task.variables if text.startswith(f"{variable}=")]
        spec = history.spec(task.service, end.at_s)
        if values and values != [assignment] and spec and spec.status in ("", "completed"):
            yield Finding(LOST_KEY, end.at_s, f"{task.name} has {values[0]} after {last}")


def _of_own_files(history: History) -> Iterator[Finding]:
    for stop, start in itertools.pairwise(history.commands):
        if (stop.request.command, start.request.command) != ("stack stop", "stack start"):
            continue
        before = history.end_before(stop.began_s)
        end = history.ends[history.step_at(start.ended_s)]
        if history.commands_within(before.at_s + 0.01, end.at_s) != [stop, start]:
            continue
        is_calm = all(node.is_active for node in end.nodes.values())
        if not (is_calm and stop.has_waited and start.has_waited):
            continue
        if is_disturbed(history, stop.began_s, end.at_s):
            continue
        for spec in history.servers(before.at_s):
            was_whole = len(history.serving(spec.service, before.at_s)) == spec.replicas
            is_done = spec.status in ("", "completed")
            if was_whole and is_done and not end.own_files.get(spec.service, True):
                yield Finding(OWN_FILES, end.at_s, f"{spec.service} lacks them after {start}")
