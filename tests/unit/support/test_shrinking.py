"""Tests the finders' shrinker with failures whose causes are known, and with arbitrary ones."""

import random

from tests.support.finders.shrinking import shrink_case, shrink_steps
from tests.support.seeds import for_seeds


def without_each(parts):
    return [parts[:at] + parts[at + 1 :] for at in range(len(parts))]


def lower(number):
    return [number - 1] if number else []


def test_only_the_first_steps_and_the_causes_remain_in_their_order():
    def check(seed):
        rng = random.Random(seed)
        steps = rng.sample(range(100), rng.randint(5, 30))
        causes = set(rng.sample(steps, rng.randint(0, 5)))
        keep_first = rng.randint(0, 2)
        expected = [step for step in steps if step in causes or step in steps[:keep_first]]
        assert shrink_steps(steps, causes.issubset, keep_first=keep_first) == expected

    for_seeds(check, 100)


def test_the_result_fails_and_none_of_its_steps_can_be_left_out_or_simplified():
    def check(seed):
        rng = random.Random(seed)
        steps = rng.choices(range(5), k=rng.randint(0, 15))
        verdicts = {tuple(steps): True}

        def fails(sequence):
            return verdicts.setdefault(tuple(sequence), rng.random() < 0.2)

        shrunk = shrink_steps(steps, fails, lower)
        assert fails(shrunk)
        assert not any(map(fails, without_each(shrunk)))
        for at, step in enumerate(shrunk):
            for simpler in lower(step):
                assert not fails([*shrunk[:at], simpler, *shrunk[at + 1 :]])

    for_seeds(check, 200)


def test_a_step_that_has_to_stay_is_still_simplified():
    assert shrink_steps([3, 5, 9], lambda steps: max(steps) >= 7, lower, keep_first=1) == [0, 7]


def test_a_block_is_left_out_if_its_steps_need_each_other():
    def fails(steps):
        return "crash" in steps and steps.count("down") == steps.count("up")

    assert shrink_steps(["down", "up", "down", "up", "crash"], fails) == ["crash"]


def test_a_case_is_run_once_for_each_of_its_parts():
    def check(seed):
        rng = random.Random(seed)
        parts = list(range(rng.randint(3, 20)))
        causes = set(rng.sample(parts, rng.randint(0, 3)))
        runs = []

        def fails(case):
            runs.append(case)
            return causes.issubset(case)

        assert shrink_case(parts, fails, without_each) == sorted(causes)
        assert len(runs) == len(parts)

    for_seeds(check, 100)
