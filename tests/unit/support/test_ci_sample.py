"""The commit chooses which third of the long matrices CI runs."""

import subprocess
import sys

import pytest

from tests.support.ci_sample import THIRD, choose_third
from tests.support.paths import ROOT
from tests.support.toy_repository import commit
from tests.support.working_tree import git

MATRICES = """
import pytest

@pytest.mark.long_matrix
@pytest.mark.parametrize("case", [pytest.param("x", marks=pytest.mark.release_check), *"abcd"])
def test_four(case): pass

@pytest.mark.long_matrix
@pytest.mark.parametrize("case", "ef")
def test_two(case): pass
"""


@pytest.mark.parametrize(("third", "cases"), [("1", "ade"), ("2", "bf"), ("3", "ce")])
def test_each_case_is_in_a_third_and_each_third_has_each_test(tmp_path, third, cases):
    (tmp_path / "test_matrices.py").write_text(MATRICES)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--collect-only", "-q"]
    command += ["-m", "not release_check"]
    environment = {THIRD: third, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)
    assert "".join(line[-2] for line in output.splitlines() if line.endswith("]")) == cases
    assert f"{THIRD}={third}" in output


def test_commits_choose_all_thirds_and_each_always_the_same(tmp_path, monkeypatch):
    monkeypatch.delenv(THIRD)
    for name in ("GIT_AUTHOR_DATE", "GIT_COMMITTER_DATE"):
        monkeypatch.setenv(name, "2027-01-01T00:00:00Z")
    assert choose_third(tmp_path) == 1
    thirds = []
    for _ in range(12):
        commit(tmp_path, {})
        thirds.append(choose_third(tmp_path))
    assert set(thirds) == {1, 2, 3}
    for third in reversed(thirds[:-1]):
        git(tmp_path, "checkout", "--quiet", "HEAD~")
        assert choose_third(tmp_path) == third


def test_a_fourth_third_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv(THIRD, "4")
    with pytest.raises(pytest.UsageError, match="use 1, 2 or 3"):
        choose_third(tmp_path)
