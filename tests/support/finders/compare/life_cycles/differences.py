"""Compares the life of a project under Compose with that under Shoal. Does no I/O.

The deliberate differences are those in the table "Where `docker compose up --wait` differs" of
docs/reference/compose-files.md. None of them lets Shoal lose a row.
"""

from collections import Counter
from collections.abc import Iterator

import msgspec

from tests.support.finders.compare.life_cycles.cases import Case, Step

KEEPS_MORE = "keeps data that Compose loses"
TAKES_IMAGE = "takes the moved tag of a service that is not stateful"


class Seen(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a project after a step."""

    rows: dict[str, list[str]] = {}  # of each database
    runs: dict[str, str] = {}  # each server's IMAGE BUILD/VARIABLE
    began: list[str] = []  # the servers, once for each start during the step
    mishaps: list[str] = []
    error: str = ""
    output: str = ""


class Verdict(msgspec.Struct):
    faults: list[str] = []
    deliberate: set[str] = set()


def compare(case: Case, compose: list[Seen], shoal: list[Seen]) -> Verdict:
    """Compare the steps, up to the first that has a fault. A project has to work under Compose."""
    verdict = Verdict()
    lossy: set[str] = set()  # the databases of which Compose has lost a row
    for number, (step, right, seen) in enumerate(zip(case.steps, compose, shoal, strict=False)):
        written = {f"step-{earlier}" for earlier in range(number + 1)}
        lossy |= {name for name, rows in right.rows.items() if not written <= set(rows)}
        faults = list(_failures(right, seen))
        if not faults:
            faults += _row_faults(right, seen, lossy, verdict.deliberate)
            faults += _server_faults(case, step, right, seen, verdict.deliberate)
        if faults:
            title = f"step {number} ({step.action} {step.service}".strip()
            verdict.faults = [f"{title}): {fault}" for fault in faults]
            verdict.faults.append(right.output if right.error else seen.output)
            break
    return verdict


def _failures(right: Seen, seen: Seen) -> Iterator[str]:
    if right.error:
        yield f"no answer from Compose: {right.error}"
    if seen.error:
        yield seen.error
    for mishap in seen.mishaps:
        if mishap not in right.mishaps:
            yield mishap


def _row_faults(right: Seen, seen: Seen, lossy: set[str], deliberate: set[str]) -> Iterator[str]:
    for name, expected in right.rows.items():
        rows = seen.rows.get(name, [])
        if name in lossy and set(rows) > set(expected):
            deliberate.add(KEEPS_MORE)
        elif rows != expected:
            yield f"rows of {name}: Compose: {expected}; Shoal: {rows}"


def _server_faults(
    case: Case, step: Step, right: Seen, seen: Seen, deliberate: set[str]
) -> Iterator[str]:
    runs = dict(right.runs)
    starts = Counter(right.began)
    takes_image = not case.is_stateful and not case.pull_policy
    if takes_image and step.action == "moved tag":
        deliberate.add(TAKES_IMAGE)
        starts["db"] += 1
    if TAKES_IMAGE in deliberate:
        runs["db"] = "2/" + runs["db"].partition("/")[2]
    if seen.runs != runs:
        yield f"image and variable: expected: {runs}; Shoal: {seen.runs}"
    if needless := Counter(seen.began) - starts:
        yield f"starts that Compose does not need: {sorted(needless.elements())}"
