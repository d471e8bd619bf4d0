"""Finds faults by comparing Shoal with Docker Engine."""

from pathlib import Path

from tests.support.compare import builds

KINDS = {"builds": builds}
# KIND.jsonl has a case and Docker's answer on each line. `make test` needs no dockerd for these.
RECORDED = Path(__file__).parents[2] / "data/compare"
