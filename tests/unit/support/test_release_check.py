"""`make release-check` skips what has passed on the same code, and nothing else."""

import pytest

from tests.support.release_check import check
from tests.support.toy_repository import commit, write_files

PART = 'echo {0} >>build/ran; test ! -e build/fail-{0} && test "$(printenv SHOAL_TEST_CI)" = 1'
PROJECT = {
    ".gitignore": "build/\n",
    ".ci/run": f"#!/bin/sh\n{PART.format('ci')}\n",
    "Makefile": f"""
one two:
\t@{PART.replace("$", "$$").format("$@")}
seeds:
\t@echo seeds=$(SEEDS) >>build/ran
edit:
\t@echo edit >>build/ran; echo 2 >code.py
""",
    "code.py": "1\n",
    "README.md": "Read me.\n",
}
ALL = ["ci", "one", "two"]


@pytest.fixture
def root(tmp_path, monkeypatch):
    for name in ("MAKEFLAGS", "SEEDS", "SHOAL_TEST_CI"):
        monkeypatch.delenv(name, raising=False)
    write_files(tmp_path, PROJECT)
    (tmp_path / ".ci/run").chmod(0o755)
    commit(tmp_path, {})
    return tmp_path


def run(root, targets=("one", "two")):
    """Return the exit code, and the parts that have run."""
    write_files(root, {"build/ran": ""})
    return check(targets, root), (root / "build/ran").read_text().split()


def test_it_goes_on_after_a_failed_part_and_then_repeats_only_that(root, capsys):
    write_files(root, {"build/fail-one": ""})
    assert run(root) == (1, ALL)
    assert "not passed: one;" in capsys.readouterr().out
    assert run(root) == (1, ["one"])
    (root / "build/fail-one").unlink()
    assert run(root) == (0, ["one"])
    assert run(root) == (0, [])


def test_it_stops_if_ci_fails(root):
    write_files(root, {"build/fail-ci": ""})
    assert run(root) == run(root) == (1, ["ci"])


CHANGES = {
    "edit": lambda root: write_files(root, {"code.py": "2\n"}),
    "manual": lambda root: write_files(root, {"README.md": "Type this.\n"}),
    "new file": lambda root: write_files(root, {"new.py": ""}),
    "removal": lambda root: (root / "code.py").unlink(),
    "renaming": lambda root: (root / "code.py").rename(root / "code2.py"),
    "mode": lambda root: (root / "code.py").chmod(0o755),
}


@pytest.mark.parametrize("change", CHANGES)
def test_all_runs_again_after_a_change_and_after_its_commit(root, change):
    run(root)
    CHANGES[change](root)
    assert run(root) == (0, ALL)
    commit(root, {})
    assert run(root) == (0, ALL)


def test_ignored_files_and_commits_without_a_change_do_not_count(root):
    run(root)
    commit(root, {"build/package.deb": "", "code.py": PROJECT["code.py"]})
    assert run(root) == (0, [])


def test_a_part_does_not_count_if_the_code_changes_under_it(root):
    assert run(root, ["edit", "one"]) == (1, ["ci", "edit"])
    write_files(root, {"code.py": PROJECT["code.py"]})
    assert run(root, ["edit", "one"]) == (1, ["edit"])


@pytest.mark.parametrize(("name", "value"), [("SEEDS", "1"), ("MAKEFLAGS", " -j2 -- SEEDS=1")])
def test_a_narrowed_run_does_not_count_for_a_whole_one(root, monkeypatch, name, value):
    monkeypatch.setenv(name, value)
    assert run(root, ["seeds"]) == (0, ["ci", "seeds=1"])
    monkeypatch.delenv(name)
    assert run(root, ["seeds"]) == (0, ["ci", "seeds="])


def test_an_option_of_make_hides_no_failure(root, monkeypatch):
    monkeypatch.setenv("MAKEFLAGS", "i")
    write_files(root, {"build/fail-two": ""})
    assert run(root) == (1, ALL)
