"""Checks `make help`, the targets that the manual names, and the course of .ci/run."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.file_times import format_by_file
from tests.support.paths import ROOT

# Without the variables of the `make` that runs these tests
ENVIRONMENT = {"PATH": os.environ["PATH"]}


@pytest.fixture(scope="module")
def groups() -> list[list[str]]:
    """Return the targets under each heading of `make help`."""
    text = subprocess.check_output(["make", "help"], cwd=ROOT, env=ENVIRONMENT, text=True)
    return [re.findall(r"^  (\S+)", group, re.MULTILINE) for group in text.split("\n\n")]


def test_the_first_group_is_short_and_has_the_tests(groups: list[list[str]]) -> None:
    assert len(groups[0]) <= 8
    assert {"quick", "check", "test"} <= set(groups[0])


def test_help_lists_each_target_that_the_manual_names(groups: list[list[str]]) -> None:
    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *ROOT.glob("docs/**/*.md")]
    text = "".join(page.read_text() for page in pages)
    named = set(re.findall(r"(?:`|[$#] )make ([a-z][a-z-]+)", text))
    assert "release-check" in named
    assert named.difference(["help"], *groups) == set()


@pytest.mark.parametrize(
    ("failing", "made", "exit_code"),
    [
        ("nothing", ["test", "test-rest"], 0),
        ("test", ["test"], 1),
        ("test-rest", ["test", "test-rest"], 1),
    ],
)
def test_ci_ends_with_the_first_failed_target(
    tmp_path: Path, failing: str, made: list[str], exit_code: int
) -> None:
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    make = tmp_path / "make"
    make.write_text(f'#!/bin/sh\necho "$1" >>made\n[ "$1" != {failing} ]\n')
    make.chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    result = subprocess.run([tmp_path / ".ci/run"], env=environment, check=False)
    assert (tmp_path / "made").read_text().split() == made
    assert result.returncode == exit_code


def test_a_run_with_workers_records_each_phase_once(tmp_path: Path) -> None:
    log = tmp_path / "times.tsv"
    (tmp_path / "test_empty.py").write_text("def test_empty(): pass\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-n", "1"]
    command.append(f"--basetemp={tmp_path}/temporary")
    environment = {"SHOAL_TEST_TIMES": str(log), "PYTHONPATH": str(ROOT)}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    phases = [line.split("\t")[1] for line in log.read_text().splitlines()]
    assert phases == ["setup", "call", "teardown"]
    assert format_by_file(log.read_text()).endswith(" s  test_empty.py\n")


def test_times_are_added_up_by_file_with_the_slowest_first() -> None:
    log = "2\tcall\ta.py::test\n1.5\tsetup\tb.py::test[::1]\n1\tcall\tb.py::test_more\n"
    assert format_by_file(log) == "    2.5 s  b.py\n    2.0 s  a.py\n"
