"""Runs many life cycles at the same time, because they mostly wait, and can share their reboots."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.support.finders.compare.life_cycles import cases, living, sites
from tests.support.finders.compare.life_cycles.cases import Case
from tests.support.finders.compare.life_cycles.differences import Seen, Verdict, compare

_SIZE = 35


def observe(batch: list[Case], *, is_oracle: bool, machines: int = 1) -> list[list[Seen]]:
    """Return what each case has seen on a new lab. All have the same kind of reboot."""
    (is_power_cut,) = {case.is_power_cut for case in batch}
    prefix = f"life{os.getpid()}-{'d' if is_oracle else 's'}"
    lab = sites.running(
        prefix, len(batch), is_oracle=is_oracle, is_power_cut=is_power_cut, machines=machines
    )
    with lab as site, ThreadPoolExecutor(len(batch)) as pool:
        lives = [
            pool.submit(living.observe, case, f"p{number}", site)
            for number, case in enumerate(batch)
        ]
        return [life.result() for life in lives]


def _batches(seeds: range) -> list[dict[int, Case]]:
    """Return the cases of `seeds`, split by their kind of reboot."""
    batches: dict[bool, dict[int, Case]] = {}
    for seed in seeds:
        case = cases.generate(seed)
        batches.setdefault(case.is_power_cut, {})[seed] = case
    return list(batches.values())


def is_full(seeds: range) -> bool:
    """Say whether one more seed could be too much for `verdicts`."""
    return any(len(batch) >= _SIZE for batch in _batches(seeds))


def verdicts(seeds: range, machines: int) -> Iterator[tuple[int, Verdict]]:
    """Yield each seed with its result, a batch at a time."""
    for batch in _batches(seeds):
        with ThreadPoolExecutor(1) as thread:
            answers = thread.submit(observe, list(batch.values()), is_oracle=True)
            results = observe(list(batch.values()), is_oracle=False, machines=machines)
        for seed, compose, shoal in zip(batch, answers.result(), results, strict=True):
            yield seed, compare(batch[seed], compose, shoal)
