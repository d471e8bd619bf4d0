"""No planned stop takes the last serving replica while another one is on its way."""

from collections.abc import Iterator

from tests.support.cluster.visitors import SAMPLE_S
from tests.support.finders.cluster_finder.history import NEVER, History, Run, Spec, listed
from tests.support.finders.cluster_finder.judges.expectations import (
    Finding,
    has_local_data,
    suitable_nodes,
)

SCALING = "last replica: scaling down stops it while another one starts"
UPDATE = "last replica: an update stops it while another one starts"
GLOBAL_UPDATE = "last replica: the update of a global service stops it while another one starts"
NODE_CHANGE = "last replica: a change of its node stops it while another one starts"
BATCH = "last replica: one batch of an update stops all serving replicas"
SUCCESSOR = "last replica: with start-first, it stops before its successor serves"
KINDS = (SCALING, UPDATE, GLOBAL_UPDATE, NODE_CHANGE, BATCH, SUCCESSOR)

_NOTICE_S = 3  # the leader may not know what has happened so shortly before a stop
_SIGNAL_S = 10  # a task gets no more visitors at most so long before its stop signal
_BATCH_S = 1.5
_LOST_S = 12  # the two heartbeats that a node misses at least, and the default loss grace
_FORCED = ("stack stop", "stack rm", "stack kill", "service rm", "swarm leave", "volume move")


def findings(history: History) -> Iterator[Finding]:
    for run in history.runs:
        if not run.served or run.signal_s == NEVER:
            continue
        at_s = _withdrawn_s(history, run)
        spec = history.spec(run.service, at_s)
        if spec is None or run.signal_s - at_s > _SIGNAL_S or history.serving(run.service, at_s):
            continue
        if not _is_forced(history, run, spec, at_s):
            yield from _judge_stop(history, run, spec, at_s)


def _withdrawn_s(history: History, run: Run) -> float:
    """Return when the task was taken from the visitors.

    A daemon that has hung comes back with its old table, which does not take that order back.
    A gap during a fault of the task's own node shows no order.
    """
    *earlier, (since_s, until_s) = run.served
    if not earlier:
        return until_s
    left_s = earlier[-1][1]
    faults = history.faults_within(left_s - SAMPLE_S, since_s)
    has_thawed = any(
        fault.verb == "freeze" and fault.began_s < left_s
        for fault in faults
        if abs(fault.ended_s - since_s) <= SAMPLE_S
    )
    is_order = all(fault.target != run.machine for fault in faults)
    return left_s if has_thawed and is_order else until_s


def _is_forced(history: History, run: Run, spec: Spec, at_s: float) -> bool:
    for command in history.commands_within(history.end_before(at_s).at_s, at_s):
        request = command.request
        is_meant = request.is_about_nodes or request.names(run.service)
        if is_meant and (request.command in _FORCED or "--move-volumes" in request.options):
            return True
    faults = history.faults_within(at_s - _SIGNAL_S, run.signal_s)
    is_lost = any(fault.target == run.machine for fault in faults)
    is_switched_off = spec.replicas == 0 or (spec.replicas is None and spec.fits_nowhere)
    # A rollback removes the service that the failed deployment has added.
    is_removed = history.spec(run.service, run.ended_s + _NOTICE_S) is None
    return is_lost or is_switched_off or is_removed or spec.is_sidecar


def _judge_stop(history: History, run: Run, spec: Spec, at_s: float) -> Iterator[Finding]:
    others = [other for other in history.runs_of(run.service) if other.slot != run.slot]
    recent = [other for other in others if other.serves_within(at_s - _NOTICE_S, at_s)]
    starting = (other for other in others if _is_coming(other, at_s))
    coming = [other for other in starting if not _is_given_up(history, other, spec, at_s)]
    motive = _motive(history, run, spec, at_s)
    if motive and _starts_first(spec) and (successors := _successors(history, run, at_s)):
        yield Finding(SUCCESSOR, at_s, f"{run} stops before {listed(successors)} serves")
    # A global service has no slot on a node that was drained or shut down a moment ago.
    faults = history.faults_within(at_s - _NOTICE_S, at_s) if spec.replicas is None else ()
    gone = {fault.target for fault in faults if fault.verb == "shut-down" and fault.ended_s > at_s}
    suitable = suitable_nodes(spec, history.ends[history.step_at(at_s)]) - gone
    staying = (other for other in recent + coming if other.machine in suitable)
    slots = spec.replicas or len({run.slot, *(other.slot for other in staying)})
    parallelism = spec.rollback_parallelism if "rollback" in spec.status else spec.parallelism
    if motive in (UPDATE, GLOBAL_UPDATE) and not 0 < parallelism < slots:
        return  # the user has asked for all replicas at once
    if _seems_served(history, spec, at_s):
        return
    if coming and not recent and motive:
        yield Finding(motive, at_s, f"{run} stops, while {listed(coming)} starts")
    together = (other for other in recent if _is_same_batch(history, run, other, spec))
    batch = [other for other in together if other.machine not in gone]
    if batch and motive in (UPDATE, GLOBAL_UPDATE):
        yield Finding(BATCH, at_s, f"{listed([run, *batch])} stop, of {slots} replicas")


def _is_same_batch(history: History, run: Run, other: Run, spec: Spec) -> bool:
    """Behind a route, tasks that are withdrawn together can get their signals seconds apart."""
    if abs(other.signal_s - run.signal_s) < _BATCH_S:
        return True
    at_s = _withdrawn_s(history, other)
    is_planned = other.signal_s - at_s <= _SIGNAL_S and not _is_forced(history, other, spec, at_s)
    return is_planned and abs(at_s - _withdrawn_s(history, run)) <= SAMPLE_S


def _seems_served(history: History, spec: Spec, at_s: float) -> bool:
    """Whether a healthy replica answers with errors, which no route or front shows to Shoal."""
    is_watched = spec.has_route or any(run.release == "nginx:1" for run in history.runs)
    healthy = (run for run in history.runs_of(spec.service) if run.up_s <= at_s < run.signal_s)
    return not is_watched and any("500" in run.release and run.runs_at(at_s) for run in healthy)


def _starts_first(spec: Spec) -> bool:
    """Whether the user has asked for that, and two tasks fit. A rollback has its own order."""
    has_room = not (spec.is_one_per_node or has_local_data(spec))
    return spec.order == "start-first" and has_room and "rollback" not in spec.status


def _successors(history: History, run: Run, at_s: float) -> list[Run]:
    return [
        other
        for other in history.runs_of(run.service)
        if other.slot == run.slot and other.is_sound
        if run.started_s < other.started_s < run.ended_s + _NOTICE_S and at_s < other.up_s < NEVER
    ]


def _is_coming(run: Run, at_s: float) -> bool:
    is_booting = run.is_sound and run.runs_at(at_s) and at_s < run.started_s + run.boot_s
    return is_booting and run.signal_s > at_s + _BATCH_S


def _is_given_up(history: History, run: Run, spec: Spec, at_s: float) -> bool:
    """Whether the node of `run` has been silent for the whole default loss grace."""
    faults = (fault for fault in history.faults if fault.target == run.machine)
    is_lost = any(one.began_s <= at_s - _LOST_S and at_s < one.ended_s for one in faults)
    return is_lost and not spec.has_loss_grace


def _has_home(spec: Spec) -> bool:
    """Whether its bind mount gets a home, as that of a single replica does."""
    return spec.has_shared_files and spec.replicas == 1


def _motive(history: History, run: Run, spec: Spec, at_s: float) -> str:
    """Return the kind of finding that names why the replica was stopped, if that is a choice."""
    node = history.ends[history.step_at(at_s)].nodes.get(run.machine)
    commands = history.commands_within(history.end_before(at_s).at_s, at_s)
    named = [one.request for one in commands if run.machine in one.request.arguments]
    is_activated = bool(named) and named[-1].command == "node activate"
    if not is_activated and (named or node is None or not node.is_active):
        # The task of a global service, or one with a volume, has nowhere to go.
        is_tied = has_local_data(spec) or _has_home(spec)
        return "" if spec.replicas is None or is_tied else NODE_CHANGE
    changes = (one for one in history.specs_of(run.service) if 0 <= at_s - one.since_s < _SIGNAL_S)
    before = filter(None, (history.spec(run.service, at_s - _SIGNAL_S), *changes))
    if any((spec.replicas or 0) < (one.replicas or 0) for one in before):
        return SCALING
    return GLOBAL_UPDATE if spec.replicas is None else UPDATE
