"""Runs pytest on tests that skip themselves, as on a laptop and as under .ci/run."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

TESTS = """
import pytest

@pytest.fixture
def server():
    pytest.skip("minio is missing")

def test_fixture(server): pass

@pytest.mark.skipif(True, reason="crun is not installed")
def test_mark(): pass

def test_library():
    pytest.importorskip("no_such_library")

def test_kernel():
    pytest.skip("this kernel has no WireGuard")

def test_version():
    pytest.skip("this client is older than cluster volumes")
"""
MODULE = "import pytest; pytest.skip('libseccomp2 is not installed', allow_module_level=True)"


@pytest.mark.parametrize(
    ("ci", "code", "summary"), [("", 0, "6 skipped"), ("1", 1, "1 failed, 2 skipped, 3 errors")]
)
def test_only_ci_fails_and_only_for_missing_programs(tmp_path, ci, code, summary):
    (tmp_path / "test_some.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text(MODULE)
    variables = {"SHOAL_TEST_CI": ci, "PYTHONPATH": str(ROOT)}
    variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    options = ["-q", "-p", "tests.conftest", "--continue-on-collection-errors"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert re.search(f"^{summary} in ", done.stdout, re.MULTILINE), done.stdout + done.stderr
    assert done.returncode == code


@pytest.mark.parametrize(("ci", "code"), [("", 0), ("1", 1)])
def test_only_ci_fails_if_a_program_cannot_be_installed(tmp_path, ci, code):
    micromamba = tmp_path / "micromamba"
    micromamba.write_text("#!/bin/sh\necho no such version; exit 1\n")
    micromamba.chmod(0o755)
    script = "source tests/support/install/common.sh; install_program tool==1 $0; echo installed"
    done = subprocess.run(
        ["bash", "-euc", script, tmp_path / "tool"],
        cwd=ROOT,
        env={"SHOAL_TEST_CI": ci, "PATH": f"{tmp_path}:/usr/bin:/bin"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == code
    assert re.search(r"Cannot install tool==1.*: no such version\n$", done.stdout)
