"""Takes projects through life cycles of `make compare`, and compares with Compose's results."""

import json

import msgspec
import pytest

from tests.support.finders.compare import RECORDED
from tests.support.finders.compare.life_cycles import batches
from tests.support.finders.compare.life_cycles.cases import Case
from tests.support.finders.compare.life_cycles.differences import Seen, compare

pytestmark = pytest.mark.root

ENTRIES = [json.loads(line) for line in (RECORDED / "life-cycles.jsonl").read_text().splitlines()]


@pytest.mark.timeout(900)  # a step that never ends is reported after some minutes
@pytest.mark.usefixtures("lab_allowed")
@pytest.mark.release_check
def test_the_same_data_answers_as_with_compose() -> None:
    batch = [msgspec.convert(entry["case"], Case) for entry in ENTRIES]
    results = batches.observe(batch, is_oracle=False)
    faults = [
        f"{entry['name']}: {fault}"
        for entry, case, seen in zip(ENTRIES, batch, results, strict=True)
        for fault in compare(case, msgspec.convert(entry["docker"], list[Seen]), seen).faults
    ]
    assert not faults, "\n".join(faults)
