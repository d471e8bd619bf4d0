"""The rules. They follow from one promise, and from what visitors and tasks have really seen.

    Exit code 0 means that what was asked for runs, and works at least as well as before.
    If the command cannot know that, it exits with 3.

Each rule yields its disagreements. Where a busy computer could change what is right, the rule goes
by measured times, and not by the intended ones.
"""

from collections.abc import Iterator

from tests.support.finders.release_finder.case import CPU_BOOT, NGINX, ROUTED, TRIGGER, WORKER, Case
from tests.support.finders.release_finder.facts import Command, Life, Outcome, Visit

_WATCHED_S = 4  # the manual promises 5; the rest is for a task's report of its start
_NOTICE_S = 10  # a fault that began this long before the command's end is no news to it
_STARVED_BOOT_S = 16  # a boot that takes twice its time got too little CPU to look like one
_RETURN_S = 5  # behind a front, visitors are back at the old task by then
_VISIT_GAP_S = 3  # nothing is known about a longer time between two visits
_VERDICTS = {0: "ready", 1: "failed", 3: "unverified"}


def is_served(case: Case, visit: Visit) -> bool:
    """Return whether the visitor got what the authors of the release intend."""
    is_intended = visit.status == case.intended_status(visit.release)
    return is_intended and visit.release != 0 and not visit.failed_files


def crashes_again_and_again(case: Case) -> bool:
    # A worker that misses its queue exits, and one that hangs is replaced for its health check.
    return case.is_broken and (case.takes_jobs or case.change in ("crash", "daemonize"))


def judge_exit_code(case: Case, command: Command, lives: list[Life]) -> Iterator[str]:
    """Judge the second deployment's exit code. `lives` are those of its tasks."""
    allowed = _allowed_exit_codes(case, command, lives)
    if command.exit_code not in allowed:
        yield f"the exit code is {command.exit_code}, not {' or '.join(map(str, allowed))}"


def _allowed_exit_codes(case: Case, command: Command, lives: list[Life]) -> list[int]:
    if case.change == "database-outage":
        return [3]  # it is not to blame, but nothing shows that it works
    if not case.is_broken:
        return [0]
    if case.was_broken:
        return [3]  # it is no worse than before, but nothing shows that it works
    if case.kind != WORKER and not case.works_first:
        return [1]  # no new task has ever served a visitor
    if case.delay == TRIGGER:
        return [0]  # nothing is wrong until the command has ended
    if any(_was_noticeable(case, command, life) for life in lives):
        return [1]
    # A silent program that breaks later looks like a good one, and the command must not wait for
    # ever. It may still be there to see the fault. If not, `judge_outcome` and `judge_why` apply.
    return [0, 1]


def _was_noticeable(case: Case, command: Command, life: Life) -> bool:
    if life.changed_s + _NOTICE_S < command.ended_s:
        return True
    if not crashes_again_and_again(case) or (case.change == "hang" and case.works_first):
        return False  # only the next request or health check shows it
    limit_s = _STARVED_BOOT_S if case.delay == CPU_BOOT else _WATCHED_S
    return life.changed_s - life.started_s < limit_s


def judge_visits(case: Case, command: Command, visits: list[Visit]) -> Iterator[str]:
    """Judge all visits since the second deployment began."""
    failed = [visit for visit in visits if not is_served(case, visit)]
    if failed and _loses_no_request(case):
        yield f"{len(failed)} of {len(visits)} visits failed, the first with: {failed[0]}"
    if _keeps_old_task(case) and (outage_s := _longest_outage_s(case, visits)) > _RETURN_S:
        yield f"all pages failed for {outage_s:.1f} s, although the old task works"
    # A page's files may be gone with its release. Only a kept connection is tried again if the old
    # task stops during a request.
    lost = [visit for visit in visits if visit.status != case.intended_status(visit.release)]
    if lost and case.change == "styles" and case.reuses_connections:
        yield f"{len(lost)} of {len(visits)} pages failed, the first with: {lost[0]}"
    # A worker may still sleep, and a task may still have its one crash before it.
    if case.is_broken or case.kind == WORKER or case.works_first or command.exit_code != 0:
        return
    for visit in visits:
        if visit.began_s > command.ended_s and (visit in failed or visit.release != 2):
            yield f"after exit code 0, a visitor got: {visit}"
            return


def _keeps_old_task(case: Case) -> bool:
    """Return whether the front has a working task to return to, if the new one fails."""
    fails_anyway = case.was_broken or case.change.startswith("database-")
    if case.change == "new-port":
        return False  # the new front cannot reach it
    return case.start_first and not (fails_anyway or case.works_first)


def _longest_outage_s(case: Case, visits: list[Visit]) -> float:
    longest_s = 0.0
    failures: list[float] = []
    for visit in sorted(visits, key=lambda visit: visit.began_s):
        has_page = visit.status == case.intended_status(visit.release)
        if has_page or (failures and visit.began_s - failures[-1] > _VISIT_GAP_S):
            failures.clear()
        if not has_page:
            failures.append(visit.began_s)
            longest_s = max(longest_s, failures[-1] - failures[0])
    return longest_s


def _loses_no_request(case: Case) -> bool:
    """Return whether each page and each of its files has to load, all the time."""
    if case.kind != ROUTED:
        return False  # Shoal passes only connections to these tasks, and stops the old ones first
    if case.volume and not case.replicas:
        return False  # two tasks could conflict on the volume, so the only one stops first
    if case.works_first:
        return False  # a task that has passed all checks breaks among its visitors
    return not case.was_broken and case.change != "wrong-route"  # then no task can answer


def judge_outcome(case: Case, command: Command, outcome: Outcome) -> Iterator[str]:
    """Judge what visitors get in the end, and the history."""
    is_rolled_back = case.rollback and command.exit_code == 1
    failed = [visit for visit in outcome.visits if not is_served(case, visit)]
    if is_rolled_back or not case.is_broken or _keeps_old_task(case):
        release = 1 if is_rolled_back or case.is_broken else 2
        others = failed + [visit for visit in outcome.visits if visit.release != release]
        if others:
            yield f"release {release} should serve, but a visitor gets: {others[0]}"
    elif command.exit_code != 1 and not failed and not crashes_again_and_again(case):
        yield "the broken release should serve, but no visit fails"
    allowed = _allowed_histories(case, command)
    if outcome.verdicts not in allowed:
        yield f"the history has {outcome.verdicts}, not {' or '.join(map(str, allowed))}"


def _allowed_histories(case: Case, command: Command) -> list[list[str]]:
    if command.exit_code == 1 and case.rollback:
        return [["failed", "ready"]]
    # Nothing rolls back once the deployment has ended, so no other history has a second entry.
    if command.exit_code != 0 or not case.is_broken:
        return [[_VERDICTS[command.exit_code]]]
    if crashes_again_and_again(case):
        return [["failed"]]
    return [["ready"], ["failed"]]  # errors of running tasks can have causes outside the release


def judge_why(case: Case, command: Command, outcome: Outcome, why: Command) -> Iterator[str]:
    """Judge `why --check`, once `judge_outcome` has no disagreements."""
    failed = [visit for visit in outcome.visits if not is_served(case, visit)]
    if failed:
        expected, reason = 1, f"a visitor gets: {failed[0]}"
    elif not case.is_broken or (case.rollback and command.exit_code == 1):
        expected, reason = 0, "all visitors are served"
    elif command.exit_code == 0:
        expected, reason = 1, "the tasks crash again and again"
    else:
        return  # old tasks serve beside a failed update, which is an error or only a warning
    if why.exit_code != expected:
        yield f"`why --check` exits with {why.exit_code}, but {reason}"


def may_why_take_time(case: Case, command: Command) -> bool:
    """Return whether a request for the first page can miss the fault, which counts then show."""
    if case.change == "database-outage":
        return True  # it has only just ended, so the counts still have its errors
    if not case.is_broken or (case.rollback and command.exit_code == 1):
        return False
    return case.replicas or case.change == "broken-checkout"


def judge_output(case: Case, command: Command, outcome: Outcome) -> Iterator[str]:
    """The command has to name a bad status or address, and the flag that would accept it."""
    is_wrong_address = case.change == "loopback" and case.kind != NGINX  # nginx hides the address
    if is_wrong_address and "127.0.0.1:8000" not in command.output:
        yield "the failure does not say where the program listens"
    if case.start_first and "not checked" in command.output:
        yield "the command says that the release is not checked"
    is_compared = case.change in ("400", "403", "404") and command.exit_code == 1
    if is_compared and "--no-compare" not in command.output:
        yield "the failure does not name the flag for a wanted change"
    if not case.has_route or case.works_first or crashes_again_and_again(case):
        return
    for visit in outcome.visits:
        # Without a task to ask, the proxy's own 503 says less than the command's reason.
        is_from_program = visit.release != 0 or visit.status == 502
        is_named = f"status {visit.status}" in command.output
        if visit.status >= 400 and is_from_program and not is_named:
            yield f"the command does not name the status {visit.status}, which visitors get"
            return
