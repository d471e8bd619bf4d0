"""Checks that `bench.small` notices each way in which a row can go wrong."""

from collections import Counter

import pytest

from bench.small.promises import Record, Series, broken


def test_only_the_offender_may_be_killed_and_a_site_may_be_slow() -> None:
    record = Record(killed=Counter(app=7), leaders={"m1"}, requests=Series(slowest_s=9))
    assert broken(record, ["app"]) == []


@pytest.mark.parametrize(
    ("record", "line"),
    [
        (Record(killed=Counter(app=1, shop_db=1)), "shop_db was killed"),
        (Record(database_restarts=1), "the database restarted"),
        (Record(leaders={"m1", "m2"}), "the leader changed: m1, m2"),
        (Record(commits=Series(errors=["no space"])), "the database failed 1 times: no space"),
        (Record(requests=Series(errors=["status 503"])), "the site failed 1 times: status 503"),
        (Record(proxy=Series(slowest_s=6)), "the proxy stalled for 6.0 s"),
        (Record(daemon=Series(slowest_s=6)), "the daemon stalled for 6.0 s"),
        (Record(unmet=["the writer was not stopped"]), "the writer was not stopped"),
    ],
)
def test_each_harm_breaks_the_promise(record: Record, line: str) -> None:
    assert broken(record, ["app"]) == [line]
