"""Runs one seed of `make role-finder`, and shows that it notices a holder with too many rights."""

import shutil

import pytest

from tests.support import registry
from tests.support.finders.role_finder.holder import Holder
from tests.support.finders.role_finder.runs import Finding, Run
from tests.support.finders.role_finder.world import planted
from tests.support.seeds import for_seeds

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(300),
    pytest.mark.skipif(registry.BINARY is None, reason="docker-registry is not installed"),
    pytest.mark.skipif(not shutil.which("haproxy"), reason="haproxy is not installed"),
]


def test_no_role_reads_or_disturbs_another_stack_or_the_host(cluster, tmp_path):
    with planted(cluster, tmp_path) as world:

        def check(seed):
            run = Run(world, seed)
            run.run()
            assert run.counts["probes"] > 1  # one is in the stack from the start

        for_seeds(check, 1)

        world.holders["view"] = Holder(world.machine, "view", tmp_path, ["blog"])
        with pytest.raises(Finding, match=r"seed 0: marker-of-\S+ is in the answer to view"):
            Run(world, 0).run(steps=0)
