"""What the command advises where it cannot build a package itself."""

import shlex
import sys

import pytest

from cli.client.errors import CliError
from cli.machines import debian_package
from cli.machines.release_packages import build_command


@pytest.mark.parametrize(
    ("platform", "ending"),
    [
        ("linux", "make -C ../shoal-0.8.0-arm64 package ARCH=arm64"),
        ("darwin", f"{shlex.quote(sys.executable)} -m package.build_deb --arch arm64)"),
    ],
)
def test_a_mac_builds_without_the_makefile(monkeypatch, platform: str, ending: str) -> None:
    monkeypatch.setattr(sys, "platform", platform)
    assert build_command("0.8.0", "arm64").endswith(ending)


def test_a_python_without_pip_is_told_how_to_get_it(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "pip", None)
    with pytest.raises(CliError, match="-m ensurepip"):
        debian_package.build("amd64")
