"""Gives cases of `make compare` to Shoal, and compares with the recorded answers of Docker."""

import json
from typing import Any

import pytest

from lab import images
from lab.cluster import Cluster
from tests.support.finders.compare import KINDS, RECORDED
from tests.support.lab.docker_cli import newest
from tests.support.lab.matrices import split_cases

pytestmark = pytest.mark.root

ENTRIES = [
    json.loads(line) | {"kind": kind}
    for kind in KINDS
    if KINDS[kind].MACHINES == 1  # test_compose_projects.py has the others
    for line in (RECORDED / f"{kind}.jsonl").read_text().splitlines()
]


@pytest.fixture(scope="module")
def alone(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    cluster.up(1)
    archive = images.busybox(tmp_path_factory.mktemp("images") / "box.tar", name="box:1")
    cluster.machines[0].api.load(archive)
    return cluster


@pytest.mark.parametrize(
    "entry", split_cases(ENTRIES, in_ci=ENTRIES[::2]), ids=lambda entry: entry["name"]
)
def test_a_user_sees_the_same_as_with_docker(alone: Cluster, entry: dict[str, Any]) -> None:
    kind, case = KINDS[entry["kind"]], entry["case"]
    if case["client"] == "docker":
        newest()
    seen = kind.observe(case, alone, is_oracle=False)
    assert kind.compare(case, entry["docker"], seen) == [], kind.text(case)
