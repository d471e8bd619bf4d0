"""Tests the generator of life cycles, and that their comparison hides no loss."""

from typing import Any

import msgspec
import pytest

from tests.support.finders.compare.life_cycles import cases
from tests.support.finders.compare.life_cycles.cases import Case, Step
from tests.support.finders.compare.life_cycles.differences import (
    KEEPS_MORE,
    TAKES_IMAGE,
    Seen,
    Verdict,
    compare,
)

GENERATED = [cases.generate(seed) for seed in range(500)]
FIRST = Seen(rows={"db": ["schema", "step-0"]}, runs={"db": "1/0"}, began=["db"])
SECOND = Seen(rows={"db": ["schema", "step-0", "step-1"]}, runs={"db": "1/0"})


def verdict(compose: dict[str, Any], shoal: dict[str, Any], **keys: Any) -> Verdict:
    """Compare the results of a moved tag, which differ from `SECOND` as given."""
    case = Case(steps=(Step("start"), Step("moved tag")), **keys)
    right = msgspec.structs.replace(SECOND, **compose)
    seen = msgspec.structs.replace(SECOND, **shoal)
    return compare(case, [FIRST, right], [FIRST, seen])


def test_a_seed_gives_one_case_which_can_be_recorded() -> None:
    assert cases.generate(7) == GENERATED[7]
    assert msgspec.json.decode(msgspec.json.encode(GENERATED), type=list[Case]) == GENERATED


def test_each_image_meets_each_event_on_each_storage() -> None:
    met = {(case.image, case.storage, step.action) for case in GENERATED for step in case.steps}
    assert len(met) == len(cases.DIRECTORIES) * len(set(cases.STORAGES)) * 6


def test_a_variable_changes_only_its_service() -> None:
    case = Case(steps=(), has_migration=True)

    def changed(step: Step) -> set[str]:
        before = cases.compose_file(case, "registry", "/witness", [])["services"]
        after = cases.compose_file(case, "registry", "/witness", [step])["services"]
        return {name for name in before if before[name] != after[name]}

    assert changed(Step("variable", "db")) == {"db"}
    assert changed(Step("variable", "app")) == changed(Step("moved tag")) == {"app", "migrate"}
    assert changed(Step("crash", "db")) == set()


@pytest.mark.parametrize(
    "shoal",
    [
        pytest.param({"rows": {"db": ["step-0", "step-1"]}}, id="half a setup"),
        pytest.param({"rows": {"db": ["schema", "step-1"]}}, id="a lost row"),
        pytest.param({"rows": {}}, id="a lost database"),
        pytest.param({"rows": {"db": [*SECOND.rows["db"], "x"]}}, id="a row from elsewhere"),
        pytest.param({"began": ["db"]}, id="a needless restart"),
        pytest.param({"runs": {"db": "2/0"}}, id="another image"),
        pytest.param({"mishaps": ["migrate interrupted"]}, id="a killed migration"),
        pytest.param({"error": "exit code 1"}, id="a failed command"),
    ],
)
def test_a_fault_is_found(shoal: dict[str, Any]) -> None:
    assert verdict({}, {}) == Verdict()
    assert verdict({}, shoal).faults


def test_a_case_without_an_answer_from_compose_does_not_agree() -> None:
    assert verdict({"rows": {}, "error": "hangs"}, {}).faults


def test_shoal_may_keep_more_than_compose_but_nothing_less() -> None:
    lossy = {"rows": {"db": ["schema", "step-1"]}}
    assert verdict(lossy, {}) == Verdict(deliberate={KEEPS_MORE})
    assert verdict(lossy, {"rows": {"db": ["step-0", "step-1"]}}).faults


def test_only_a_service_that_is_not_stateful_takes_a_moved_tag() -> None:
    moved = {"runs": {"db": "2/0"}, "began": ["db"]}
    assert verdict({}, moved, image="ledger") == Verdict(deliberate={TAKES_IMAGE})
    assert verdict({}, moved, image="ledger", has_label=True).faults
    assert verdict({}, moved, image="ledger", pull_policy="missing").faults
