"""Gets the packages for an upgrade: from the user, from this command's code, or from its clone."""

import functools
import importlib.metadata
import io
import json
import shlex
import subprocess
import sys
import tarfile
import tempfile
import urllib.parse
from collections.abc import Sequence
from pathlib import Path

from cli.client.errors import CliError
from cli.machines import debian_package
from cli.machines.debian_package import DebianPackage
from common.release_commits import COMMITS
from common.release_versions import is_older
from common.version import VERSION

_GIT_S = 120


class ReleasePackages:
    """The packages of several releases and architectures. Methods raise CliError."""

    def __init__(self, files: Sequence[Path], clone: Path | None) -> None:
        self._clone = clone
        self._packages: dict[tuple[str, str], DebianPackage] = {}
        for file in files:
            package = debian_package.read_file(file)
            if is_older(VERSION, package.release):
                raise CliError(
                    f"--package {file}: it is release {package.release}, but this command installs "
                    f"{VERSION}; upgrade the command first"
                )
            if self._packages.setdefault((package.release, package.arch), package) is not package:
                raise CliError(
                    f"--package {file}: give only one package of {package.release} for "
                    f"{package.arch}"
                )

    def is_at_hand(self, release: str, arch: str) -> bool:
        """Whether `get` does not have to build the package."""
        return (release, arch) in self._packages

    def version(self, arch: str) -> str:
        """Return the version of this release's package, without building it."""
        package = self._packages.get((VERSION, arch))
        return package.version if package else self._own_version

    @functools.cached_property
    def _own_version(self) -> str:
        return debian_package.own_version()

    def can_get(self, release: str, arch: str) -> bool:
        if self.is_at_hand(release, arch):
            return True
        if release == VERSION:
            return debian_package.can_build()
        if self._clone is None or release not in COMMITS:
            return False
        try:
            _git(self._clone, "cat-file", "-e", COMMITS[release])
        except CliError:  # as in a shallow clone, or without git
            return False
        return True

    def get(self, release: str, arch: str) -> DebianPackage:
        """Return a package for which `can_get` holds."""
        if not self.is_at_hand(release, arch):
            self._packages[release, arch] = self._build(release, arch)
        return self._packages[release, arch]

    def _build(self, release: str, arch: str) -> DebianPackage:
        if release == VERSION:
            return debian_package.build(arch)
        assert self._clone is not None
        code = _git(self._clone, "-c", "core.autocrlf=false", "archive", COMMITS[release])
        with tempfile.TemporaryDirectory(prefix="shoal-") as directory:
            with tarfile.open(fileobj=io.BytesIO(code)) as archive:
                # Debian 12's Python 3.11.2 has no filters, and newer ones warn without one.
                archive.extraction_filter = getattr(tarfile, "data_filter", None)
                archive.extractall(directory)
            return debian_package.build(arch, Path(directory))


def find_clone() -> Path | None:
    """Return the clone in which this command runs, or from which pip has installed it."""
    places = [debian_package.CODE]
    for installed in importlib.metadata.distributions(name="shoal"):
        origin = json.loads(installed.read_text("direct_url.json") or "{}")
        url = urllib.parse.urlsplit(origin.get("url", ""))
        if url.scheme == "file":
            places.append(Path(urllib.parse.unquote(url.path)))
    return next((place for place in places if (place / ".git").exists()), None)


def build_command(release: str, arch: str) -> str:
    """Return the command that builds a package in a clone, and leaves its files as they are."""
    # The Makefiles demand a Python that can run a node, which a Mac lacks.
    has_make = sys.platform == "linux"
    builder = f"{shlex.quote(sys.executable)} -m package.build_deb --arch {arch}"
    if release not in COMMITS:
        return f"make package ARCH={arch}" if has_make else builder
    place = f"../shoal-{release}-{arch}"
    checkout = f"git worktree add --detach {place} {COMMITS[release][:8]}"
    build = f"make -C {place} package ARCH={arch}" if has_make else f"(cd {place} && {builder})"
    return f"{checkout} && {build}"


def _git(clone: Path, *words: str) -> bytes:
    try:
        done = subprocess.run(
            ["git", "-C", str(clone), *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_GIT_S,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CliError(f"cannot run git in {clone}: {error}") from error
    if done.returncode:
        raise CliError(f"git has failed in {clone}: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout
