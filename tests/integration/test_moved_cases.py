"""Each replacement of a lab case fails for its planted bug. This starts no lab."""

import subprocess
import sys

import pytest

from tests.support.moved_cases import MOVED_CASES
from tests.support.paths import ROOT


def test_the_table_names_existing_tests_and_code():
    for case in MOVED_CASES:
        for test in (ROOT / "tests/integration" / case.lab, case.replacement_path):
            file, _, name = test.name.partition("[")[0].partition("::")
            assert f"def {name}(" in test.with_name(file).read_text(), test
        assert case.code_with_bug() != case.find_function().__code__


@pytest.mark.release_check
@pytest.mark.timeout(1800)
def test_each_replacement_fails_with_its_bug():
    tests = [case.replacement_path for case in MOVED_CASES]
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.moved_cases", *tests]
    subprocess.run(command, cwd=ROOT, check=True)
