"""Adds the web console's page to wheels and source archives. pyproject.toml has all else."""

import shutil
import subprocess
import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

SOURCES = Path(__file__).resolve().parent / "console"


def build_console() -> None:
    """Build the page from its sources. A source archive has none, but has the built page."""
    if not SOURCES.exists():
        return
    if shutil.which("npm") is None:
        sys.stderr.write("warning: npm is missing, so the web console is not built\n")
        return
    subprocess.run(["bash", str(SOURCES / "build.sh")], check=True)


class BuildWithConsole(build_py):
    def run(self) -> None:
        if not self.editable_mode:  # a checkout has `make console`
            build_console()
            # Setuptools has listed the data files before the page was there.
            vars(self).pop("data_files", None)
        super().run()


class SdistWithConsole(sdist):
    def run(self) -> None:
        build_console()
        super().run()


setup(cmdclass={"build_py": BuildWithConsole, "sdist": SdistWithConsole})
