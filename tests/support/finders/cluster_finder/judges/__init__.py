"""One module for each guarantee of docs/reference/guarantees.md, and for three further rules."""

import dataclasses
from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import History
from tests.support.finders.cluster_finder.judges import (
    data,
    detours,
    last_replica,
    outages,
    progress,
    rest,
    scope,
    truth,
    way_back,
)
from tests.support.finders.cluster_finder.judges.expectations import Finding
from tests.support.finders.cluster_finder.recorder import record
from tests.support.scenarios.text_format import Scenario

_JUDGES = (way_back, last_replica, truth, scope, data, progress, rest, outages, detours)
CRASH = "product: a daemon logs a traceback"


@dataclasses.dataclass(frozen=True)
class Verdict:
    history: History | None  # None after a crash
    findings: list[Finding]  # the first one of each kind, the earliest first


def judge(scenario: Scenario, only: str = "") -> Verdict:
    """Play `scenario`, and look for all kinds of finding, or `only` one. Raises ScenarioError."""
    try:
        history = record(scenario)
        found = sorted(_findings(history, only), key=lambda finding: finding.at_s)
    except AssertionError as error:
        return Verdict(None, [Finding(CRASH, 0, str(error))])
    first: dict[str, Finding] = {}
    for finding in found:
        first.setdefault(finding.kind, finding)
    return Verdict(history, [one for one in first.values() if only in ("", one.kind)])


def _findings(history: History, only: str) -> Iterator[Finding]:
    for module in _JUDGES:
        if not only or only.startswith(module.KINDS):  # some play the scenario again
            yield from module.findings(history)


KINDS = (*(kind for module in _JUDGES for kind in module.KINDS), CRASH)
