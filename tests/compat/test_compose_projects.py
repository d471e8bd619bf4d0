"""Deploys projects of `make compare` on three machines, and compares with Compose's results."""

import json
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from lab import images
from lab.cluster import Cluster
from tests.support.finders.compare import RECORDED, projects
from tests.support.lab.matrices import split_cases

pytestmark = pytest.mark.root

ENTRIES = [json.loads(line) for line in (RECORDED / "projects.jsonl").read_text().splitlines()]
Results = dict[str, Future[dict[str, Any]]]


@pytest.fixture(scope="module")
def results(
    cluster: Cluster, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Results]:
    """Start the selected cases at once, because they mostly wait."""
    tests = [item for item in request.session.items if item.path == request.path]
    selected = [test.callspec.params["entry"] for test in tests]
    cluster.up(projects.MACHINES)
    cluster.load(images.busybox(tmp_path_factory.mktemp("images") / "box.tar", name="box:1"))
    with ThreadPoolExecutor(len(selected)) as pool:
        yield {
            entry["name"]: pool.submit(projects.observe, entry["case"], cluster, is_oracle=False)
            for entry in selected
        }


@pytest.mark.timeout(600)  # the first test waits while all cases share the machines
@pytest.mark.parametrize(
    "entry", split_cases(ENTRIES, in_ci=ENTRIES[:1]), ids=lambda entry: entry["name"]
)
def test_programs_see_the_same_as_with_compose(results: Results, entry: dict[str, Any]) -> None:
    case, seen = entry["case"], results[entry["name"]].result()
    assert projects.compare(case, entry["docker"], seen) == [], projects.text(case)
