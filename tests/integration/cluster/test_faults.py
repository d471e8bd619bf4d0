"""Causes the faults of `bench.faults` while visitors use its site.

The tests check what happens in the end. The benchmark also checks how long it takes.
"""

import pytest

from bench.faults import rows
from bench.faults.rows import ROWS, Row
from bench.faults.site import Site
from lab.cluster import Cluster

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]
# Long enough for a node to count as down, and still a hiccup if a busy computer prolongs it
HICCUP_S = 6


@pytest.fixture(scope="module")
def site(cluster: Cluster) -> Site:
    made = Site(cluster)
    made.up()
    return made


def broken_promises(site: Site, row: Row) -> list[str]:
    rows.prepare(site, row)
    return rows.broken(rows.play(site, row), row.outcomes)


@pytest.mark.parametrize("fault", ["frozen", "cut off"])
@pytest.mark.parametrize("role", ["follower", "leader"])
@pytest.mark.release_check
def test_a_hiccup_costs_no_request_task_job_or_connection(
    site: Site, role: str, fault: str
) -> None:
    row = rows.hiccup(fault, leader=role == "leader", seconds=HICCUP_S)
    assert broken_promises(site, row) == []


@pytest.mark.release_check
def test_a_task_serves_again_if_its_node_returns_before_the_successor_runs(site: Site) -> None:
    assert broken_promises(site, ROWS["away"]) == []


@pytest.mark.release_check
def test_nodes_keep_using_tasks_that_only_the_leader_cannot_reach(site: Site) -> None:
    assert broken_promises(site, ROWS["path"]) == []


@pytest.mark.release_check
def test_without_a_quorum_lost_tasks_are_avoided_and_a_crashed_one_restarts(site: Site) -> None:
    assert broken_promises(site, ROWS["quorum"]) == []


def test_connections_to_a_dead_node_end_and_other_replicas_answer(site: Site) -> None:
    assert broken_promises(site, ROWS["dies"]) == []
