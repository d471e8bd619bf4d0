"""Tests `make mutants` on a toy project."""

import pytest

from tests.support.mutants import runs
from tests.support.mutants.__main__ import main
from tests.support.mutants.changes import draw_sample, find_mutants, with_switches
from tests.support.mutants.nearness import rank_files
from tests.support.mutants.search import Search, Trial
from tests.support.paths import ROOT
from tests.support.toy_repository import commit, write_files
from tests.support.working_tree import digest_files, git, new_lines

pytestmark = pytest.mark.slow

MODULE = "common/toy.py"
IS_ON = "def is_on():\n    return True\n"
IMPORTS = "import os, pytest, subprocess, sys, time\nfrom common import toy\n"


def changed_lines(body):
    source = f"def function():\n    {body}\n"
    mutants = find_mutants(MODULE, source, range(9))
    return {mutant.line_with(mutant.wrong).strip() for mutant in mutants}


@pytest.mark.parametrize(
    ("body", "changed"),
    [
        ("if a: pass", {"if True: pass", "if False: pass"}),
        ("return a and b", {"return True and b", "return a and True"}),
        ("return 'é', a < b", {"return 'é', a <= b"}),
        ("return not a", {"return bool(a)"}),
        ("return all(a) - 1", {"return any(a) - 1", "return all(a) + 1"}),
        ("await a.stop()", {"None"}),
        ("log.info('%s', a or b)", set()),
        ("return f'{a or b}' + c", set()),
        ("if a := b: pass", set()),
    ],
)
def test_the_changes_of_a_line(body, changed):
    assert changed_lines(body) == changed


def test_real_code_compiles_with_a_switch_in_each_line():
    source = (ROOT / "manager/scheduler/scheduler.py").read_text()
    sample = draw_sample(find_mutants(MODULE, source, range(10_000)), 10_000, seed=0)
    assert len(sample) > 50
    compile(with_switches(source, dict(enumerate(sample))), MODULE, "exec")


def test_the_seed_decides_the_sample():
    mutants = find_mutants(MODULE, "def f():\n" + "    a = b or c\n" * 50, range(2, 40))
    sample = draw_sample(mutants, 10, seed=1)
    assert sample == draw_sample(mutants[::-1], 10, seed=1) != draw_sample(mutants, 10, seed=2)
    assert len({mutant.line for mutant in sample}) == 10
    assert [mutant.line for mutant in draw_sample(mutants, 99, seed=1)] == list(range(2, 40))


def test_a_new_line_replaces_at_most_one_mutant_of_the_sample():
    def drawn(first_lines):
        body = first_lines + "".join(f"    a{number} = b or c\n" for number in range(50))
        mutants = find_mutants(MODULE, "def f():\n" + body, range(99))
        return {mutant.line_with(mutant.wrong) for mutant in draw_sample(mutants, 10, seed=1)}

    assert len(drawn("") - drawn("    d = not e\n")) <= 1


def test_new_lines_may_be_committed_edited_or_untracked_but_not_just_moved(tmp_path):
    commit(tmp_path, {"a.py": "1\n2\n3\n4\n", "b.py": IS_ON})
    (tmp_path / "b.py").rename(tmp_path / "moved.py")
    commit(tmp_path, {"a.py": "1\nnew\n2\n4\n"})
    write_files(tmp_path, {"a.py": "1\nnew\n2\n4\nx\ny\n", "c.py": "1\n2"})
    assert new_lines(tmp_path, "HEAD~") == {"a.py": {2, 5, 6}, "c.py": {1, 2}}


def test_changed_tests_and_those_of_the_module_come_first():
    tests = {"test_a.py": "", "test_b.py": IMPORTS, "test_c.py": "", "test_toys.py": ""}
    places = rank_files(MODULE, tests, {"test_c.py"})
    assert sorted(places, key=places.get) == ["test_c.py", "test_b.py", "test_toys.py", "test_a.py"]


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # they take a second to load
    root = tmp_path / "project"
    settings = "[pytest]\naddopts = -p pytest_timeout\n"
    commit(root, {"pytest.ini": settings, "common/__init__.py": "", "common/old.py": IS_ON})
    return root


@pytest.fixture
def mutate(project, capsys):
    def run(code, tests, *options):
        write_files(project, {MODULE: code, "tests/unit/test_toy.py": IMPORTS + tests})
        before = digest_files(project)
        exit_code = main(["--base=HEAD", "--jobs=1", "--tests=tests/unit", *options], project)
        assert digest_files(project) == before
        return exit_code, "".join(capsys.readouterr())

    return run


def test_it_prints_what_survives_and_runs_only_the_tests_that_reach_it(mutate, tmp_path):
    code = IS_ON + "def weak():\n    return True\ndef unused():\n    return True\n"
    tests = f"""
def test_other(): open({str(tmp_path / "runs")!r}, "a").write("x")
def test_on(): assert toy.is_on()
def test_weak(): toy.weak()
"""
    exit_code, output = mutate(code, tests)
    assert exit_code == 1
    assert "toy.py:2: caught by tests/unit/test_toy.py::test_on" in output
    assert "toy.py:4: SURVIVED the tests that reach it (1)\n  - return True\n  + return F" in output
    assert "toy.py:6: NOT REACHED" in output
    assert "Caught 1 of 3" in output
    assert (tmp_path / "runs").read_text() == "x"


def test_a_test_that_fails_anyway_or_without_its_neighbour_catches_nothing(mutate):
    tests = """
def test_broken(): assert toy.is_on() == 7
def test_first(): toy.prepared = True
def test_second(): toy.is_on(); assert toy.prepared
def test_weak(): toy.is_on()
"""
    exit_code, output = mutate(IS_ON, tests)
    assert exit_code == 1
    assert "SURVIVED the tests that reach it (1)" in output
    for name in ("broken", "second"):
        assert f"fails without a mutant: tests/unit/test_toy.py::test_{name}" in output


@pytest.mark.parametrize(
    "tests",
    [
        "def test():\n    while not toy.is_on(): pass",
        "ON = toy.is_on()\ndef test(): assert ON",
        "assert toy.is_on()\ndef test(): pass",
        "def test(): subprocess.check_call([sys.executable, '-c', CHILD])\n"
        "CHILD = 'from common import toy; assert toy.is_on()'",
    ],
    ids=["loop", "import", "failed import", "child"],
)
def test_a_mutant_is_caught_wherever_it_acts(mutate, monkeypatch, tests):
    monkeypatch.setattr(runs, "SLACK_S", 1.0)
    exit_code, output = mutate(IS_ON, tests)
    assert (exit_code, output.splitlines()[-1]) == (0, "Caught 1 of 1 mutants.")


def search(project, files, seconds):
    write_files(project, files | {MODULE: IS_ON})
    [mutant] = find_mutants(MODULE, IS_ON, [2])
    runs.copy_with_mutants(project, project.parent / "copy", [mutant])
    trial = Trial(0, mutant, {name: place for place, name in enumerate(files)})
    found = Search(runs.Runner(project.parent / "copy"), [trial], 1, lambda _: None)
    found.run(seconds)
    return trial.caught_by, found.unfinished_files


def test_distant_files_run_only_until_all_is_caught(project):
    files = {f"test_{number}.py": "def test(): pass" for number in range(41)}
    files["test_20.py"] = IMPORTS + "def test(): assert toy.is_on()"
    assert search(project, files, 600) == ("test_20.py::test", {"test_40.py"})


def test_it_ends_when_the_time_is_up(project):
    files = {"test_slow.py": IMPORTS + "def test(): time.sleep(3600); assert toy.is_on()"}
    assert search(project, files, 1) == ("", {"test_slow.py"})


@pytest.mark.parametrize(
    ("option", "error"),
    [
        ("--base=nothing", "nothing"),
        ("--paths=commons", "commons is no module"),
        ("--tests=common", "no test file in common"),
        ("--seed=1", "pytest has run no test"),
    ],
)
def test_it_says_why_it_cannot_work(mutate, option, error):
    exit_code, output = mutate(IS_ON, "import missing", option)
    assert exit_code == 2
    assert error in output


def test_paths_limit_the_sample(mutate, project):
    write_files(project, {"worker/new.py": IS_ON, "bench/new.py": IS_ON})
    git(project, "add", "worker")
    assert mutate(IS_ON, "", "--list")[1].count("not tried") == 2
    assert mutate(IS_ON, "", "--list", "--paths=worker/")[1].count("not tried") == 1
