"""Tests that the comparison with Compose hides no fault behind a deliberate difference."""

from typing import Any

import pytest

from tests.support.finders.compare.project_differences import compare

SERVICES = {
    "web": {"source": "build", "needs": {"migrate": "completed"}},
    "migrate": {"source": "build", "takes": 0},
}
FIRST = {"exit": 0, "output": "", "ended migrate": ["1 completed"], "runs web": ["1"]}
FAILED = {"exit": 1, "output": "", "ended migrate": ["2 failed"]}


def keys(edits: list[Any], compose: dict[str, Any], shoal: dict[str, Any]) -> list[str]:
    case = {"services": SERVICES, "steps": [[], edits]}
    found = compare(case, {"1": FIRST, "2": compose}, {"1": FIRST, "2": shoal})
    return [line.split(": ")[1] for line in found]


@pytest.mark.parametrize(
    ("seen", "faults"),
    [
        ({"runs web": ["1"]}, []),
        ({}, ["runs web"]),
        ({"runs web": ["1"], "began web": ["2"]}, ["began web"]),
        ({"runs web": ["1"], "exit": 0}, ["exit"]),
    ],
)
def test_only_the_old_code_serves_after_a_failed_migration(
    seen: dict[str, Any], faults: list[str]
) -> None:
    assert keys([["code", "", "2-broken"]], FAILED, FAILED | seen) == faults


def test_a_migration_is_left_out_only_if_nothing_differs() -> None:
    without = {"exit": 0, "output": "", "runs web": ["1"]}
    assert keys([], FIRST, without) == []
    assert keys([["value", "web", "2"]], FIRST, without) == ["ended migrate"]


def test_no_warning_excuses_split_files() -> None:
    split = FIRST | {"files web": ["a", "b"], "output": "shoal.volumes: home"}
    together = FIRST | {"files web": ["a b"] * 2}
    assert keys([["replicas", "web", 2]], together, split) == ["files web"]
