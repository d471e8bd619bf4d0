"""Cuts PostgreSQL's machine off from the others, and follows docs/guides/lost-machine.md."""

import pytest

from bench.faults import lost_database
from lab.cluster import Cluster

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]


def test_a_partition_leaves_one_writer_and_the_newer_rows_come_back(cluster: Cluster) -> None:
    result = lost_database.play(cluster, lost_database.ROWS["database-cut"])
    assert not list(result.broken()), result.output
    assert result.lost
    assert "from the DNS records of shop.test" in result.output
    assert "m2 has newer files" in " ".join(result.output.split())
