"""Kept cases of `make guard-finder`: what works with the guards off is no worse with them on.

Release 0.6.0 fails each of them.
"""

import pytest

from tests.support.finders.guard_finder.case import parse
from tests.support.finders.guard_finder.runs import AGREES, running
from tests.support.lab.matrices import split_cases

pytestmark = [pytest.mark.root, pytest.mark.timeout(300), pytest.mark.usefixtures("lab_allowed")]

FREED_MEMORY = "db:100 site:20:0 query:685:480"
CASES = [
    "site:200:0 old-data:900 upload:195 crash job:20:60",  # seed 24: uploads, and a job's image
    FREED_MEMORY,  # seed 84
    "site:20:800 db:580 spike:185:4 crash",  # seed 69: a restart after a large first start
    "worker:705 site:50:0 embedded:20 old-data:1100 embedded:200",  # seed 88: an embedded database
    "site:70:0 old-data:950 export:150 dead-node",  # seed 48: a failover to a short disk
]


@pytest.mark.parametrize("case", split_cases(CASES, in_ci=[FREED_MEMORY]))
def test_the_guards_make_nothing_worse(case):
    with running([parse(case)], labs=1) as (future,):
        result = future.result()
    assert result.verdict == AGREES, f"\n{result}"
