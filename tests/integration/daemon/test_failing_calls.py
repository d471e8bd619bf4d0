"""Lets single system calls of a real daemon fail. `make failing` has found most of these cases."""

import os
import platform
from collections.abc import Iterator

import pytest

from lab.cluster import Cluster
from tests.support import registry
from tests.support.finders.failing.trial import Bench, Case, bench
from tests.support.lab.matrices import split_cases

pytestmark = [
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the tracer knows only x86-64"),
    pytest.mark.skipif(not registry.BINARY, reason="docker-registry is not installed"),
    pytest.mark.timeout(600),
]
CASES = """
create: ENOSPC+ at daemon mkdir state/containers/*/upper #1
create: ENOSPC at daemon create state/volumes/*/pending #1
create: short at daemon write state/containers/*/.container.json.new #1
create: EMFILE+ at daemon open state/volumes/v/_data #2
start: ENOSPC at shim write state/containers/*/container.log #1
start: EIO at shim mknod state/containers/*/stderr.fifo #1
start: EMFILE at shim open /proc/*/stat #1
exec: EMFILE at daemon open /dev/null #1
logs: EIO at daemon stat state/containers/*/container.log.* #3
commit: EMFILE+ at daemon create state/images/.index.json.copy.new #1
commit: ENOSPC at daemon write state/images/ingest/.*-* #2
pull: EIO at daemon sync state/images #1
pull: cancel at daemon rename state/images/.index.json.new #1
network-remove: EMFILE at daemon pipe #2
remove: kill at daemon rename state/containers/* #1
""".strip().splitlines()


@pytest.fixture(scope="module")
def machine(lab_allowed: None) -> Iterator[Bench]:
    with bench(Cluster(f"t{os.getpid()}-failing"), settle_s=60) as machine:
        yield machine


@pytest.mark.parametrize("case", split_cases(CASES, in_ci=CASES[::4]))
def test_the_error_is_clear_nothing_leaks_and_a_second_try_works(machine: Bench, case: str) -> None:
    result = machine.run(Case.parse(case))
    assert result.has_hit, f"the call was not made; these were: {[*result.seen]}"
    assert result.problems == [], f"repeat it: make failing CASE='{case}'"
