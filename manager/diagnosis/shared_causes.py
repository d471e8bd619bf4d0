"""Sums up the problems that one node causes, so that people get one message for them.

Scripts and the pages of single services need each entry, so none is removed.
"""

import datetime as dt
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from common.model.alert import Incident
from common.model.node import Node
from common.model.remedy import OR, Remedy, Words, command, join_remedies, split_alternatives
from common.model.service import Service
from common.protocol.problem import Problem
from common.reason_codes import Reason
from manager.backups.restore import recovery_groups
from manager.diagnosis import node_problems
from manager.diagnosis.advice import format_names
from manager.history.incidents import FAILURES
from manager.queries.nodes import replacement_node, unique_name_or_id
from manager.specs.revisions import current_revision
from manager.store.view import View
from manager.verdicts import outside_causes
from manager.volume_rules import newer_copies

_LISTED_MAX = 12
_NOTICE = dt.timedelta(minutes=1)  # programs miss a node before the leader declares it down
_FOLLOWS = dt.timedelta(minutes=5)  # by then, timeouts and health checks have shown a loss


def with_summaries(view: View, problems: Sequence[Problem]) -> list[Problem]:
    """Return `problems`, with a summary in the first of those that have the same cause."""
    marked = list(problems)
    for node_id in sorted({problem.caused_by for problem in problems} - {""}):
        down = _down_problem(view, node_id)
        if down is not None:
            marked = _mark_dependents(view, marked, down)
        members = [problem for problem in marked if problem.caused_by == node_id]
        if len(members) < 2:
            continue
        # The node's own remedy would tell one stack to give up the newer files of all stacks.
        summary = _restore_summary(view, members)
        if summary is None and down is not None:
            summary = _outage_summary(view, down, members)
        marked[marked.index(members[0])] = replace(members[0], summary=summary)
    return marked


def _down_problem(view: View, node_id: str) -> Problem | None:
    node = view.get(Node, node_id)
    if node is None or replacement_node(view, node_id, node.description.hostname):
        return None  # if it has joined again, each volume has a remedy of its own
    return next((each for each in node_problems.check_node(view, node) if each.caused_by), None)


def _mark_dependents(view: View, problems: list[Problem], down: Problem) -> list[Problem]:
    """Blame the node for the errors of services that need one which waits for it."""
    absent = {each.id: each.name for each in problems if each.caused_by == down.id and _waits(each)}
    marked = []
    for problem in problems:  # a service comes after those for which it waits
        if absent and _follows_from(view, problem, absent, down):
            absent[problem.id] = problem.name
            marked.append(replace(problem, caused_by=down.id))
        else:
            marked.append(problem)
    return marked


def _follows_from(view: View, problem: Problem, absent: Mapping[str, str], down: Problem) -> bool:
    service = view.get(Service, problem.id)
    if service is None or problem.caused_by or problem.severity != "error":
        return False
    if down.since is None or _was_failing(view, problem, down.since - _NOTICE):
        return False
    if problem.reason_code == Reason.DEPENDENCY:
        return bool(problem.waits_for) and set(problem.waits_for) <= set(absent.values())
    if _has_begun_later(view, problem, service, down.since):
        return False
    return _is_symptom(problem) and not outside_causes.needed_by(view, service).isdisjoint(absent)


def _was_failing(view: View, problem: Problem, at: dt.datetime) -> bool:
    if problem.since is not None and problem.since < at:
        return True
    incidents = view.find(Incident, subject=problem.id)
    return any(incident.start < at <= (incident.end or at) for incident in incidents)


def _has_begun_later(view: View, problem: Problem, service: Service, lost_at: dt.datetime) -> bool:
    """Whether `service` has worked without the node, for some time or until its next release."""
    releases = (revision.at for revision in (*service.revisions, current_revision(service)))
    limit = min([lost_at + _FOLLOWS, *(at for at in releases if at > lost_at)])
    incidents = view.find(Incident, subject=problem.id)
    starts = [incident.start for incident in incidents if incident.end is None]
    # The incident of a crash loop ends with its latest crash.
    loops = (
        one.start for one in incidents if one.kind in FAILURES and one.start > lost_at - _NOTICE
    )
    starts += filter(None, [problem.since or max(loops, default=None)])
    return bool(starts) and min(starts) >= limit


def _is_symptom(problem: Problem) -> bool:
    """Whether its check knows no cause, and so has no better advice than to read the log."""
    commands = (part.command[1:3] for part in problem.remedy_parts if part.command)
    is_unexplained = problem.reason_code in (Reason.NONE, Reason.NO_ANSWER)
    return is_unexplained and next(commands, None) == ("service", "logs")


def _waits(problem: Problem) -> bool:
    return problem.reason_code in (Reason.VOLUME_HOME, Reason.NODE_DOWN, Reason.DEPENDENCY)


def _restored_volumes(members: Sequence[Problem]) -> list[str]:
    """Return the volumes from the warnings about newer files.

    No other problem names a volume without waiting for it.
    """
    return sorted({name for problem in members if not _waits(problem) for name in problem.volumes})


def _outage_summary(view: View, down: Problem, members: Sequence[Problem]) -> Problem:
    ways: list[Words] = [Remedy(down.remedy_parts), *_recoveries(view, down.id, members)]
    is_manager = any(problem.kind == "cluster" for problem in members)
    if is_manager and not _advises(Remedy(down.remedy_parts), "node", "demote"):
        demote = command("node", "demote", unique_name_or_id(view, down.id))
        ways.append("to replace it only as a manager, promote another node after: " + demote)
    ways += _details(members)
    node = view.get(Node, down.id)
    assert node is not None
    return replace(
        down,
        reasons=node_problems.silence_reasons(node),
        effects=tuple(_effects(view, node, members)),
        tried="",
        remedy=join_remedies(OR, ways),
        remedy_parts=(),
    )


def _effects(view: View, node: Node, members: Sequence[Problem]) -> Iterator[str]:
    waiting = list(filter(_waits, members))
    if waiting:
        yield "these services wait for it: " + _listed(problem.name for problem in waiting)
    volumes = [name for problem in waiting for name in problem.volumes]
    restored = _restored_volumes(members)
    # If the diagnosis covers the node, and not just one stack, list the volumes of all stacks.
    if any(problem.kind == "node" for problem in members):
        volumes += node_problems.only_files(view, node)
        restored += newer_copies.on_node(view, node.id)
    if volumes:
        yield f"these volumes are out of reach: {_listed(volumes)}"
    if symptoms := [f"{each.name} ({each.text})" for each in members if _is_symptom(each)]:
        yield f"these probably fail without them: {format_names(symptoms)}"
    if backups := _listed(problem.name for problem in members if problem.kind == "backup"):
        yield f"these backups have failed: {backups}"
    if restored:
        yield f"{node.description.hostname} may have newer files of {_listed(restored)}"
    yield from (problem.text for problem in members if problem.kind == "cluster")


def _recoveries(view: View, node_id: str, members: Sequence[Problem]) -> list[Remedy]:
    """Return the remedies that restore backups. One `node recover` covers all services."""
    # This maps each remedy to the volumes that it restores.
    ways: dict[Remedy, list[str]] = {}
    for problem in filter(_waits, members):
        for way in split_alternatives(Remedy(problem.remedy_parts)):
            if _advises(way, "node", "recover") or _advises(way, "backup", "restore"):
                ways.setdefault(way, []).extend(problem.volumes)
    # A remedy that first stops other services cannot be merged.
    plain = [way for way in ways if _advises(way, "node", "recover") and _is_one_command(way)]
    volumes = [name for way in plain for name in ways[way]]
    if len(plain) > 1 and (joint := recovery_groups.joint_remedy(view, node_id, volumes)):
        return [joint, *(way for way in ways if way not in plain)]
    return list(ways)


def _advises(way: Remedy, *words: str) -> bool:
    return any(part.command[1:3] == words for part in way.parts)


def _is_one_command(way: Remedy) -> bool:
    return sum(bool(part.command) for part in way.parts) == 1


def _restore_summary(view: View, members: Sequence[Problem]) -> Problem | None:
    """Sum up the newer files on a node, if `members` are about nothing else."""
    if not all(_restored_volumes([problem]) for problem in members):
        return None
    node_id = members[0].caused_by
    copies = newer_copies.on_node(view, node_id)
    volumes = [name for name in _restored_volumes(members) if name in copies]
    if not volumes:
        return None
    copy = copies[volumes[0]]
    remedy = newer_copies.rescue_or_forget(view, copy, volumes)
    return Problem(
        severity="warning",
        kind="node",
        id=node_id,
        name=copy.hostname,
        text=newer_copies.headline(copy, volumes),
        reasons=("it alone has what was written between their backups and the restore",),
        effects=("these services lack those writes: " + _listed(each.name for each in members),),
        remedy=join_remedies(OR, [remedy, *_details(members)]),
    )


def _details(members: Sequence[Problem]) -> list[Remedy]:
    names = [problem.name for problem in members if problem.kind == "service"]
    if not names:
        return []
    return ["see all choices for one service, as with: " + command("why", min(names))]


def _listed(names: Iterable[str]) -> str:
    return format_names(sorted(names), _LISTED_MAX)
