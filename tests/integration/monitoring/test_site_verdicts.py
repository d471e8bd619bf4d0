"""Kept cases of `make release-finder`: exit code, history and `why` agree with the visitors.

Each case is a stack of its own. They run side by side, because most of them wait for a time limit.
"""

from collections.abc import Iterator
from concurrent.futures import Future

import pytest

from lab.cluster import Cluster
from tests.support.finders.release_finder.case import parse
from tests.support.finders.release_finder.runs import running
from tests.support.lab.matrices import split_cases

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

CASES = [
    # Broken
    "routed hang at-once rollback",
    "routed wrong-route at-once",
    "routed still-500 at-once rollback",
    "routed 500 at-once rollback",
    "routed 403 at-once replicas rollback",
    "routed broken-login at-once rollback",
    "routed daemonize at-once rollback",
    "routed crash short-sleep rollback",
    "nginx wrong-port at-once",
    "nginx 500 at-once",
    "nginx 500 at-once rollback",
    "nginx 404 at-once",
    "published loopback at-once rollback",
    "published 403 at-once",
    "worker crash cpu-boot rollback",
    "internal crash waiting-boot rollback",
    # Broken after the command
    "routed 500 trigger",
    "routed 403 trigger",
    "routed hang trigger",
    "routed broken-checkout trigger",
    "worker crash sleep rollback",
    # Healthy, but odd
    "routed styles short-sleep replicas",
    "routed login at-once",
    "routed password at-once",
    "routed no-head at-once",
    "routed slow-first-page at-once",
    "routed warm-up at-once",
    "routed maintenance at-once",
    "routed other-path at-once",
    "routed one-crash at-once rollback",
    "nginx same-404 at-once",
    "nginx wanted-404 at-once",
    "routed insist-on-404 at-once",
    "internal other-port waiting-boot",
    # Checked through the front
    "nginx 500 at-once start-first",
    "nginx database-fault at-once replicas rollback start-first",
    "nginx styles at-once start-first keepalive",
    "nginx new-port at-once start-first keepalive",
    "php 500 at-once start-first keepalive new-front",
    "caddy 500 at-once replicas start-first restart",
]
# One that is broken, one that breaks later, and three healthy ones. None waits for a long limit.
CASES_OF_CI = [
    "routed daemonize at-once rollback",
    "routed 500 trigger",
    "routed login at-once",
    "nginx same-404 at-once",
    "nginx styles at-once start-first keepalive",
]
# A third of the finder's, since two other labs run beside this one. The judge wants quick answers.
AT_A_TIME = 10


@pytest.fixture(scope="module")
def results(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[dict[str, Future[str]]]:
    tests = [item for item in request.session.items if item.path == request.path]
    selected = [test.callspec.params["case"] for test in tests]
    with running(cluster, [parse(case) for case in selected], AT_A_TIME) as futures:
        yield dict(zip(selected, futures, strict=True))


@pytest.mark.parametrize("case", split_cases(CASES, in_ci=CASES_OF_CI))
def test_verdicts_agree_with_visitors(results: dict[str, Future[str]], case: str) -> None:
    results[case].result()
