"""Cuts PostgreSQL's machine off from the others, and follows docs/guides/lost-machine.md."""

import pytest

from bench.faults import lost_database
from lab.cluster import Cluster
from tests.support.backups.cheap_keys import create_cheap_repository
from tests.support.lab.hidden_files import laptop_directory

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]


@pytest.mark.release_check
def test_a_partition_leaves_one_writer_and_the_newer_rows_come_back(cluster: Cluster) -> None:
    laptop_directory(cluster).mkdir(parents=True)
    create_cheap_repository(cluster.directory / "repository", laptop_directory(cluster) / "kit")
    result = lost_database.play(cluster, lost_database.ROWS["database-cut"], has_caches=True)
    assert not list(result.broken()), result.output
    assert result.lost
    assert "from the DNS records of shop.test" in result.output
    said = " ".join(result.output.split())
    assert "m2 may have newer files" in said
    assert "shop_cache shop_db none: starts empty" in said
    assert "shop_pages shop_web none: starts empty any node" in said
    assert "The services of m2 run again." in said
