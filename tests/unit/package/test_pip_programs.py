"""Tests the programs that pip installs."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from package.build_deb import PROGRAMS, PROJECT

SCRIPTS = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]["scripts"]


def test_pip_installs_the_programs_of_the_debian_package() -> None:
    assert SCRIPTS.keys() == PROGRAMS.keys()


@pytest.mark.parametrize("module", ["shoal", "shoal_programs"])
@pytest.mark.parametrize("program", SCRIPTS)
def test_programs_ignore_packages_of_the_same_name_on_pythonpath(
    program: str, module: str, tmp_path: Path
) -> None:
    function = SCRIPTS[program].removeprefix("shoal:")
    for name in ("common", "cli", "node", "worker"):
        (tmp_path / "others" / name).mkdir(parents=True)
        (tmp_path / "others" / name / "__init__.py").touch()
    script = tmp_path / program
    script.write_text(
        f"import sys\nsys.path.append({str(PROJECT)!r})\n"
        f"from {module} import {function}\n{function}()\n"
    )
    done = subprocess.run(
        [sys.executable, script, "--help"],
        env=os.environ | {"PYTHONPATH": str(tmp_path / "others")},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, "")
    assert "usage" in done.stdout.lower()
