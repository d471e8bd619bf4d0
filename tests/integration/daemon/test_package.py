"""Installs, upgrades, removes and purges the Debian package on a copy of this system."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from common.host.supported_platforms import PYTHONS
from common.version import VERSION
from package.build_deb import build
from tests.support.lab.other_system import OtherSystem

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

# Files that dpkg, systemd's helper and groupadd write when any package is installed.
_SYSTEMS = r"/(var/(lib/(dpkg|systemd)|log)|etc/(g?shadow|group|.pwd.lock)|etc/systemd/system)\b"
_DATA = "/var/lib/shoal"
_DPKG = ("dpkg", "--no-triggers")  # man-db would index all man pages
_PYTHON = Path("/usr/bin/python3").resolve()
# Installs a package with a new default Python. As a real one, it does not find Shoal's libraries.
_NEWER_PYTHON = """
mkdir -p /tmp/next/DEBIAN /tmp/next/usr/bin && cd /tmp/next
cp "$0" usr/bin/python-copy
printf '#!/bin/sh\\nexec /usr/bin/python-copy "$@"\\n' >usr/bin/python3.99
chmod +x usr/bin/python3.99
ln -s python3.99 usr/bin/python3
printf '%s\\n' 'Package: next' 'Version: 1' 'Architecture: all' 'Replaces: python3-minimal' \\
    'Maintainer: none' 'Description: none' >DEBIAN/control
dpkg-deb -Znone --build . /tmp/next.deb
dpkg --install /tmp/next.deb
"""


def _missing_requirement() -> str:
    if os.geteuid() != 0:
        return "mounting a copy of this system needs root"
    if not shutil.which("dpkg-deb"):
        return "dpkg-deb is missing: the package is built on Debian"
    python = subprocess.run(("/usr/bin/python3", "--version"), capture_output=True, text=True)
    if not python.stdout.removeprefix("Python ").startswith(tuple(f"{one}." for one in PYTHONS)):
        return f"Debian's Python is not one of {PYTHONS}"
    return ""


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if reason := _missing_requirement():
        pytest.skip(reason)
    arch = subprocess.check_output(("dpkg", "--print-architecture"), text=True).strip()
    with pytest.MonkeyPatch.context() as patch:
        # The libraries of each Python take long to unpack: take only this system's and the newest.
        own = _PYTHON.name.removeprefix("python")
        patch.setattr("package.build_deb.PYTHONS", sorted({own, PYTHONS[-1]}))
        return build(tmp_path_factory.mktemp("dist"), arch, fast=True)


@pytest.fixture
def system(package: Path, tmp_path: Path) -> Iterator[OtherSystem]:
    system = OtherSystem(tmp_path)
    try:
        system.run("tee", "/tmp/shoal.deb", data=package.read_bytes())
        yield system
    finally:
        system.close()


def test_the_package_can_be_installed_upgraded_and_purged(system: OtherSystem) -> None:
    system.run(*_DPKG, "--install", "/tmp/shoal.deb")
    assert f"shoald version {VERSION}\n" == system.run("shoald", "--version")
    assert "swarm" in system.run("shoal", "--help")
    version = system.run("dpkg-query", "--show", "shoal").split()[1]
    assert version.startswith(f"{VERSION}+")
    ask = "from common.package_versions import *; print(installed_version())"
    assert system.run("/usr/lib/shoal/bin/python", "-Ic", ask) == f"{version}\n"
    owned = set(system.run("dpkg", "--listfiles", "shoal").splitlines())
    assert "/usr/share/man/man1/shoal-service-create.1.gz" in owned
    others = {path for path in system.written() - owned if not re.match(_SYSTEMS, path)}
    assert {path for path in others if not path.startswith("/usr/lib/shoal/")} == set()
    assert all(path.endswith(".pyc") for path in others)

    system.run("tee", "-a", "/etc/shoal/shoald.toml", data=b'log_level = "debug"\n')
    system.run(*_DPKG, "--install", "/tmp/shoal.deb")
    assert "debug" in system.run("tail", "-n1", "/etc/shoal/shoald.toml")

    system.run("mkdir", "-p", f"{_DATA}/volumes/mounted", "/tmp/users")
    system.run("tee", "/tmp/users/table", data=b"rows")
    system.run("mount", "--bind", "/tmp/users", f"{_DATA}/volumes/mounted")
    system.run(*_DPKG, "--remove", "shoal")
    assert not any(path.startswith("/usr/lib/shoal/") for path in system.written())
    kept = system.run("sh", "/var/lib/dpkg/info/shoal.postrm", "purge")
    assert "is kept, since something is mounted in it" in kept
    assert system.run("cat", f"{_DATA}/volumes/mounted/table") == "rows"
    system.run("umount", f"{_DATA}/volumes/mounted")
    system.run(*_DPKG, "--purge", "shoal")
    (aside,) = system.run("ls", "-A", _DATA).split()
    assert system.run("ls", f"{_DATA}/{aside}/volumes") == "mounted\n"
    assert system.run("cat", "/tmp/users/table") == "rows"
    left = {path for path in system.written() if not re.match(_SYSTEMS, path)}
    assert left == set()


def test_the_package_says_what_is_missing_and_outlives_a_newer_python(system: OtherSystem) -> None:
    # Compiling takes most of the time, and the first test checks it.
    system.run("rm", "-f", "/usr/bin/py3compile")
    system.run("rm", "-f", "/usr/sbin/haproxy", "/usr/bin/restic", "/usr/sbin/iptables")
    said = system.run(*_DPKG, "--install", "/tmp/shoal.deb")
    assert re.findall(r"run: apt install (\w+)", said) == ["haproxy", "restic", "iptables"]

    said = system.run("sh", "-ec", _NEWER_PYTHON, str(_PYTHON))
    assert f"does not work with python3.99, so it uses {_PYTHON.name}" in said
    assert system.run("shoald", "--version") == f"shoald version {VERSION}\n"
    system.run(*_DPKG, "--install", "/tmp/shoal.deb")
    assert system.run("shoald", "--version") == f"shoald version {VERSION}\n"

    system.run("rm", str(_PYTHON))
    system.run("dpkg-trigger", "--by-package=dpkg", "--no-await", str(_PYTHON))
    assert "shoald cannot start" in system.run("dpkg", "--triggers-only", "shoal")
    assert "Install a newer Shoal" in system.run("sh", "-c", "! shoald --version")
    system.run("sh", "-c", "! dpkg --no-triggers --install /tmp/shoal.deb")
    assert "end only at the next reboot" in system.run(*_DPKG, "--remove", "shoal")
