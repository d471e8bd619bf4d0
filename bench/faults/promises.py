"""Judges the record of a row. Each function yields the ways in which one promise was broken."""

import collections
from collections.abc import Callable, Iterable, Iterator

from bench.faults.site import DB, SOLO
from bench.faults.visitors import Record, Request

Promise = Callable[[Record], Iterator[str]]
AVOID_S = 3.0  # until proxies avoid a dead task
RESUME_S = 3.0  # until the tasks of a returning node serve
RESET_S = 5.0  # from a running successor to the end of the connections to a dead task
SLOW_S = 1.0  # a request that takes longer has waited for a lost packet
# The longest allowed failover. It covers two leader elections and the default loss grace, but not
# the minute that a leader waits for nodes after the whole cluster has restarted.
FAILOVER_S = 40.0
RESTART_S = 15.0  # ample for a start, and far less than the minute for which a node may hang
GAP_S = 5.0  # ample for a small copy and a start, and half of the worker's grace period

# Outcomes, which hold on a computer of any speed


def no_request_fails(record: Record) -> Iterator[str]:
    yield from summarize(record.failed, "failed")


def last_tasks_stay(record: Record) -> Iterator[str]:
    for service in sorted({SOLO, DB}.intersection(record.replaced)):
        yield f"the only task of {service} was stopped"


def job_runs_once(record: Record) -> Iterator[str]:
    if record.job_states != ["complete"]:
        yield f"the job did not run once to its end; its tasks: {', '.join(record.job_states)}"


def websockets_stay(record: Record) -> Iterator[str]:
    if ended := [name for name, at in record.websockets.items() if at is not None]:
        yield f"WebSockets ended: {', '.join(ended)}"


def websockets_end(record: Record) -> Iterator[str]:
    if hanging := [name for name, at in record.websockets.items() if at is None]:
        yield f"WebSockets hang: {', '.join(hanging)}"


def original_serves_again(record: Record) -> Iterator[str]:
    later = _since(record, record.events["back"])
    if not any(request.text == record.original for request in later):
        yield "the task of the returning node never served again"


def all_answer_in_the_end(record: Record) -> Iterator[str]:
    yield from _failures(_since(record, record.events["over"]))


def pages_answer_without_quorum(record: Record) -> Iterator[str]:
    yield from _failures(_since(record, record.events["crash"], "page"))


def one_writer_at_a_time(record: Record) -> Iterator[str]:
    tasks = len(set(record.writers))
    if tasks < 2:
        yield "the shared file lacks the lines of the old task or of its successor"
    elif len(record.writers) > tasks:
        yield "two tasks wrote to the shared file at the same time"


# Time limits


def successor_starts_in_time(record: Record) -> Iterator[str]:
    if record.events["replacement"] > FAILOVER_S:
        yield f"no successor started within {FAILOVER_S:g} s"


def crashed_task_is_replaced_in_time(record: Record) -> Iterator[str]:
    if (took_s := record.events["successor"] - record.events["crash"]) > RESTART_S:
        yield f"the successor ran {took_s:.1f} s after the crash"


def tasks_resume_in_time(record: Record) -> Iterator[str]:
    yield from _failures_and_waits(_since(record, record.events["back"] + RESUME_S))


def dead_tasks_are_avoided_in_time(record: Record) -> Iterator[str]:
    yield from _failures_and_waits(_since(record, AVOID_S, "page"))


def websockets_end_in_time(record: Record) -> Iterator[str]:
    for name, at in record.websockets.items():
        if at is not None and (late_s := at - record.events["successor"]) > RESET_S:
            yield f"the WebSocket by {name} ended {late_s:.1f} s after the successor ran"


def gap_is_short(record: Record) -> Iterator[str]:
    answers = sorted(request.ended for request in record.requests if not request.failed)
    gap_s = max(
        b - a for a, b in zip([0, *answers], [*answers, record.events["over"]], strict=True)
    )
    if gap_s > GAP_S:
        yield f"no answer for {gap_s:.1f} s"


def summarize(requests: Iterable[Request], verb: str) -> Iterator[str]:
    """Yield a line for each kind among `requests`: how many, where, when, and the usual answer."""
    kinds = collections.defaultdict(list)
    for request in sorted(requests, key=lambda request: (request.kind, request.began)):
        kinds[request.kind].append(request)
    for kind, found in kinds.items():
        nodes = ", ".join(sorted({request.node for request in found}))
        [(text, _)] = collections.Counter(request.text for request in found).most_common(1)
        sent = f"sent from {found[0].began:.1f} to {found[-1].began:.1f} s"
        last = max(request.ended for request in found)
        yield f"{kind}: {len(found)} {verb} at {nodes}, {sent}, ended by {last:.1f} s ({text})"


def _since(record: Record, began: float, kind: str = "") -> list[Request]:
    return [one for one in record.requests if one.began >= began and kind in ("", one.kind)]


def _failures(requests: list[Request]) -> Iterator[str]:
    if not requests:
        yield "no request was sent in the time that counts"
    yield from summarize((one for one in requests if one.failed), "failed")


def _failures_and_waits(requests: list[Request]) -> Iterator[str]:
    yield from _failures(requests)
    slow = (one for one in requests if not one.failed and one.ended - one.began > SLOW_S)
    yield from summarize(slow, "waited")
