"""The cases and the judge of `make guard-finder`."""

import pytest

from tests.support.finders.guard_finder import judge
from tests.support.finders.guard_finder.case import NEIGHBORS, STEPS, Case, parse
from tests.support.finders.guard_finder.draw import ROOM_MB, RUNAWAY_MB, TASK_MB, WRITES_MB, draw
from tests.support.finders.guard_finder.facts import Facts, Outcome

CASES = [draw(seed) for seed in range(2000)]
WRITES = ("upload", "cache", "embedded", "export", "job")


def peak_mb(case: Case) -> int:
    """Return the most memory that the tasks of any machine hold at once."""
    home = "m2" if case.machines > 1 else "m1"
    neighbor = site = grown = peak = 0
    for step in case.steps:
        moments = [(0, 0)]  # what m1 and the site's machine need for a while
        match step.kind, *step.numbers:
            case "site", size, first_start:
                site = size + TASK_MB
                moments.append((0, first_start - size))
            case "db" | "worker", size:
                neighbor += size + TASK_MB
            case "grow", more:
                grown += more
            case "spike", more, _:
                moments.append((0, more))
            case "query", of_neighbor, of_site:
                moments += [(of_neighbor, 0), (0, of_site)]
            case "job", size, _:
                moments.append((size + TASK_MB, 0))
            case ("release",):
                moments.append((0, site + grown))
                grown = 0
            case ("crash",):
                grown = 0
            case ("dead-node",):
                home, grown = "m1", 0
        for on_first, at_home in moments:
            held = {"m1": neighbor + on_first, "m2": 0}
            held[home] += site + grown + at_home
            peak = max(peak, *held.values())
    return peak


def test_a_seed_always_gives_the_same_case_and_its_text_replays_it():
    assert [draw(seed) for seed in range(50)] == CASES[:50]
    assert [case for case in CASES if parse(str(case)) != case] == []


def test_each_case_fits_the_memory_and_many_nearly_fill_it():
    peaks = [peak_mb(case) for case in CASES]
    assert max(peaks) <= ROOM_MB
    assert sum(peak > ROOM_MB - 20 for peak in peaks) > len(CASES) / 4


def test_no_case_writes_like_a_runaway():
    for case in CASES:
        written = sum(step.numbers[-1] for step in case.steps if step.kind in WRITES)
        old_data = case.find("old-data")
        assert written <= WRITES_MB, case
        if old_data is not None:
            [free] = old_data.numbers
            assert written <= free / 3 or written < min(free, RUNAWAY_MB), case


def test_a_hundred_seeds_have_each_step_and_each_event_with_each_neighbor():
    first = CASES[:100]
    assert {step.kind for case in first for step in case.steps} == set(STEPS)
    assert any(case.find("site").numbers[1] for case in first)
    for event in ("crash", "release", "dead-node"):
        neighbors = [case.find(*NEIGHBORS) for case in first if case.find(event)]
        assert {step and step.kind for step in neighbors} == {None, *NEIGHBORS}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("site:70:0 leak:5", "no such step"),
        ("site:70", "write it as site:SIZE:FIRST"),
        ("site:70:0 grow:much", "write it as grow:MORE"),
        ("db:100", "needs the step `site`"),
        ("crash site:70:0", "`site` has to come before"),
        ("site:70:0 query:5:5", "`db` or `worker` has to come before"),
        ("site:70:0 site:70:0", "only once"),
        ("site:70:0 upload:5 dead-node", "cannot leave its node"),
    ],
)
def test_a_case_that_cannot_be_played_is_refused(text, message):
    with pytest.raises(ValueError, match=message):
        parse(text)


def play(waited_s=2.0, failed=(), problem="", **facts):
    crash = Outcome("crash", list(failed), waited_s, problem)
    return Facts([Outcome("site:70:0", waited_s=1.0), crash], **facts)


@pytest.mark.parametrize("on", [play(), play(0.1), play(16.9), play(notes=["a warning"])])
def test_the_judge_accepts_a_play_that_is_no_worse(on):
    assert judge.troubles(on) == []
    assert judge.disagreements(play(), on) == []


@pytest.mark.parametrize(
    ("on", "reason"),
    [
        (play(failed=["status 503"]), "crash: 1 requests failed, first status 503"),
        (play(0, problem="site does not answer"), "crash: site does not answer"),
        (play(killed=["site: failed"]), "a task was killed: site: failed"),
        (play(lost_files=["/app.db"]), "a file is gone: /app.db"),
        (play(lost_images=["job:1"]), "an image is gone: job:1"),
    ],
)
def test_harm_disagrees_with_the_guards_on_and_is_inconclusive_with_them_off(on, reason):
    assert judge.disagreements(play(), on) == [reason]
    assert judge.troubles(on) == [reason]


def test_a_service_that_is_back_much_later_disagrees():
    assert judge.disagreements(play(2), play(18)) == ["crash: took 18 s instead of 2 s"]


def test_a_play_that_ends_early_disagrees():
    on = Facts(play().outcomes[:1])
    assert judge.disagreements(play(), on) == ["only 1 of 2 steps were played"]
