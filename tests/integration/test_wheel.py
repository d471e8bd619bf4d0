"""Tests that pip builds the web console's page into the wheel."""

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

from package.build_deb import PROJECT

# npm takes long, and test_console.py tests its result.
BUILD = 'page="$(dirname "$0")/../cli/console/page"; mkdir "$page"; echo built >"$page/index.html"'


def test_a_wheel_from_a_clean_checkout_has_the_console(tmp_path: Path) -> None:
    source = tmp_path / "source"
    for name in (
        *("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "shoal_programs.py"),
        *("common/__init__.py", "common/version.py", "cli/__init__.py", "cli/console/__init__.py"),
    ):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(PROJECT / name, source / name)
    (source / "console").mkdir()
    (source / "console/build.sh").write_text(BUILD)
    pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", tmp_path]
    subprocess.run([*pip, source], check=True)
    with zipfile.ZipFile(next(tmp_path.glob("shoal-*.whl"))) as wheel:
        assert wheel.read("cli/console/page/index.html") == b"built\n"
