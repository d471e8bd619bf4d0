"""Runs Raft in a simulation with random failures.

No confirmed write may be lost, all members must agree, and the group must work again afterwards.
`SEED=17` repeats one run, `SEEDS=5000` makes more runs.
"""

import os
import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.raft.runs import Profile, run_in_new_loop

SEEDS = int(os.environ.get("SEEDS", "50"))
GROUPS = max(SEEDS // 25, 1)
ONLY = os.environ.get("SEED")
STORE_SEEDS = (3, 4, next(seed for seed in range(99) if Profile.of(seed).files))


@pytest.mark.long_matrix
@pytest.mark.parametrize("part", [0] if ONLY else range(GROUPS))
def test_raft_loses_no_write_under_random_failures(part: int) -> None:
    seeds = [int(ONLY)] if ONLY else range(part, SEEDS, GROUPS)
    acknowledged = terms = 0
    for seed in seeds:
        checker = run_in_new_loop(seed).checker
        acknowledged += len(checker.acknowledged)
        terms += len(checker.leaders)
    # With too many or too few faults, there are no writes or elections to check.
    assert acknowledged > 20 * len(seeds)
    assert terms > 2 * len(seeds)


@pytest.mark.release_check
def test_a_seed_gives_the_same_run_with_another_hash_seed() -> None:
    digests = {_digest_in_new_process(hash_seed) for hash_seed in ("1", "2")}
    assert len(digests) == 1


def _digest_in_new_process(hash_seed: str) -> str:
    code = (
        "from tests.support.raft.runs import run_in_new_loop, run_store_in_new_loop\n"
        "for seed in (3, 4): print(run_in_new_loop(seed).checker.digest)\n"
        f"for seed in {STORE_SEEDS}: print(run_store_in_new_loop(seed).stores.checker.digest)"
    )
    environment = os.environ | {"PYTHONHASHSEED": hash_seed}
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, env=environment, capture_output=True, check=True
    )
    return done.stdout.decode()
