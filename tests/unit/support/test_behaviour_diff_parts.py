"""What `behaviour-diff` calls worse, what it prints, and whose code it runs."""

import dataclasses
import subprocess

import pytest

from tests.support.behaviour_diff.__main__ import main, run
from tests.support.behaviour_diff.checkout import CannotCompare, extract, start_player
from tests.support.behaviour_diff.comparison import Kind, compare
from tests.support.behaviour_diff.play_server import Reply
from tests.support.scenarios.outcome import Outcome, Task
from tests.support.scenarios.text_format import parse

WEB = Task(
    process_number=0,
    task_number=0,
    service="web",
    name="web.1",
    machine="m1",
    image="web:1",
    variables=["COLOR=red"],
    volumes=["<1>:/data"],
    files={"/data/a": "text"},
)
ONE_STEP = parse("machines m1\nshoal stack deploy shop")


def outcome(*, exit_code=0, gap_s=0, ran=(), **changes):
    running = [dataclasses.replace(WEB, **changes)]
    return Outcome(exit_codes=[exit_code], running=running, ran=[*ran], gaps_s={"web": gap_s})


def kinds(base, new):
    return [regression.kind for regression in compare(ONE_STEP, [base], [new]).regressions]


@pytest.mark.parametrize(
    ("better", "worse", "kind"),
    [
        (outcome(), outcome(exit_code=3), Kind.REFUSAL),
        (outcome(exit_code=3), outcome(exit_code=1), Kind.REFUSAL),
        (outcome(), outcome(gap_s=0.25), Kind.GAP),
        (outcome(gap_s=4), outcome(gap_s=7), Kind.GAP),
        (outcome(), Outcome(exit_codes=[0]), Kind.GAP),
        (outcome(), outcome(files={"/data/a": None}), Kind.VALUE),
        (outcome(), outcome(ran=[WEB]), Kind.RESTART),
        (outcome(), dataclasses.replace(outcome(), failed=[WEB]), Kind.RESTART),
        (outcome(), dataclasses.replace(outcome(), overlaps=["web"]), Kind.WRITERS),
    ],
)
def test_a_change_counts_in_one_direction_only(better, worse, kind):
    assert kinds(better, worse) == [kind]
    assert kinds(worse, better) == []


def test_another_value_counts_but_another_machine_or_random_name_does_not():
    assert kinds(outcome(), outcome(variables=["COLOR=blue"])) == [Kind.VALUE]
    assert kinds(outcome(gap_s=4), outcome(gap_s=5, machine="w1", volumes=["<2>:/data"])) == []


def test_a_fault_that_hits_other_tasks_is_not_compared():
    scenario = parse("machines m1 w1\nshoal stack deploy shop\npower-off w1")
    comparison = compare(scenario, [outcome()] * 2, [outcome(machine="w1"), outcome(gap_s=15)])
    assert (comparison.regressions, comparison.compared_steps) == ([], 1)


ROLLBACK = "shoal stack rollback shop"
STORY = parse(f"machines m1\nshoal stack deploy shop\nshoal ps\n{ROLLBACK}\nshoal stack stop shop")


@pytest.fixture(autouse=True)
def _each_seed_has_the_story(monkeypatch):
    monkeypatch.setattr("tests.support.behaviour_diff.__main__.generate", lambda seed: STORY)


def reply(scenario, *refused):
    codes = [int(step.actions[0].text in refused) for step in scenario.steps]
    return Reply([outcome(exit_code=code) for code in codes])


def test_a_finding_is_shrunk_to_a_scenario_with_the_results_of_the_base(capsys):
    assert run(lambda given: (reply(given), reply(given, ROLLBACK)), [7], shrink=True) == 1
    summary, _, text = capsys.readouterr().out.partition("\n\n")
    assert summary == f"A new refusal:\n  seed 7, `{ROLLBACK}`: exit code 1, was 0"
    [_, step] = parse(text).steps
    assert (step.actions[0].text, step.body[0]) == (ROLLBACK, "exit      0")


def test_a_refusal_that_is_gone_is_named_but_no_finding(capsys):
    assert run(lambda given: (reply(given, ROLLBACK), reply(given)), [7], shrink=False) == 0
    assert f"seed 7: `{ROLLBACK}` exits with [0], was [1]" in capsys.readouterr().err


def test_the_steps_after_a_difference_are_compared_on_new_clusters(capsys):
    played = []

    def play_both(given):
        played.append([step.actions[0].text.removeprefix("shoal ") for step in given.steps])
        return reply(given, ROLLBACK), reply(given, "shoal stack stop shop")

    assert run(play_both, [7], shrink=False) == 1
    assert played[1:] == [["stack deploy shop", "stack stop shop"]]
    output = capsys.readouterr()
    assert "`shoal stack stop shop`: exit code 1, was 0" in output.out
    assert "not compared" not in output.err


def test_the_steps_after_a_difference_in_the_first_deployment_are_counted(capsys):
    deploy = "shoal stack deploy shop"
    assert run(lambda given: (reply(given, deploy), reply(given)), [7], shrink=False) == 0
    assert "3 of 3 steps were not compared" in capsys.readouterr().err


def test_a_crash_on_either_side_is_no_success(capsys):
    crash = Reply([], "Traceback\nKeyError: 1\n")
    assert run(lambda scenario: (reply(scenario), crash), [0], shrink=False) == 1
    assert capsys.readouterr().out.startswith("A crash or a hang:")
    assert run(lambda scenario: (crash, reply(scenario)), [0], shrink=False) == 2
    assert "KeyError" in capsys.readouterr().err


def test_an_unknown_commit_is_an_error(capsys):
    assert main(["--base", "no-such-commit"]) == 2
    assert "git has no commit 'no-such-commit'" in capsys.readouterr().err


def write_files(root, names, text):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize("has_cluster", [True, False])
def test_a_commit_keeps_its_product_and_its_cluster_but_gets_todays_player(tmp_path, has_cluster):
    parts = ("cluster", "scenarios", "behaviour_diff")
    names = ["manager/a.py", *(f"tests/support/{part}/a.py" for part in parts)]
    repository = tmp_path / "repository"
    write_files(repository, names if has_cluster else names[:1], "old")
    for words in (["init"], ["add", "."], ["write-tree"]):
        output = subprocess.check_output(["git", *words], cwd=repository, text=True)
    write_files(repository, names, "new")
    extract(output.strip(), tmp_path, repository)
    texts = [(tmp_path / name).read_text() for name in names]
    assert texts == ["old", "old" if has_cluster else "new", "new", "new"]


def test_a_player_finds_the_libraries_but_not_the_work_tree(tmp_path, capfd):
    server = "tests/support/behaviour_diff/play_server.py"
    write_files(tmp_path, [server], "import msgspec, manager")
    write_files(tmp_path, ["tests/__init__.py"], "")
    with pytest.raises(CannotCompare), start_player(tmp_path) as play:
        play(STORY)
    assert "No module named 'manager'" in capfd.readouterr().err
