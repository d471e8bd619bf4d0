"""Gets the Debian package for machines: from the user, or built from this command's own code."""

import importlib.util
import io
import os
import shlex
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Collection, Sequence
from email.parser import BytesParser
from pathlib import Path
from typing import NamedTuple

from cli.client.errors import CliError
from common.package_versions import installed_version, release_of
from common.release_versions import OLDEST_DAEMON, is_older
from common.version import VERSION

CODE = Path(__file__).resolve().parents[2]
_BUILD_S = 1800
_ARCHIVE, _HEAD = b"!<arch>\n", 60  # the start of an ar archive, and the size of a member's header


class DebianPackage(NamedTuple):
    version: str
    arch: str
    data: bytes

    @property
    def release(self) -> str:
        return release_of(self.version)


def parse(data: bytes) -> DebianPackage:
    """Return the package of Shoal in `data`. Raises ValueError with the reason."""
    if not data.startswith(_ARCHIVE):
        raise ValueError("it is not a Debian package")
    members, at = {}, len(_ARCHIVE)
    while at < len(data):
        head = data[at : at + _HEAD]
        size = int(head[48:58]) if head[48:58].strip().isdigit() else len(data)
        if at + _HEAD + size > len(data):
            raise ValueError("it is damaged or incomplete")
        members[head[:16].partition(b".")[0]] = slice(at + _HEAD, at + _HEAD + size)
        at += _HEAD + size + size % 2
    if b"data" not in members:
        raise ValueError("it is damaged or incomplete")
    try:
        with tarfile.open(fileobj=io.BytesIO(data[members[b"control"]])) as archive:
            control = archive.extractfile("./control")
            fields = BytesParser().parsebytes(control.read() if control else b"")
    except Exception as error:  # each kind of compression has errors of its own
        raise ValueError("it is damaged, or was not built by `make package`") from error
    if fields["Package"] != "shoal":
        raise ValueError(f"it is the package {fields['Package']}, not shoal")
    return DebianPackage(str(fields["Version"]), str(fields["Architecture"]), data)


def read_file(file: Path) -> DebianPackage:
    """Return the package of one --package. Raises CliError and OSError."""
    try:
        return parse(file.read_bytes())
    except ValueError as error:
        raise CliError(f"--package {file}: {error}") from error


def read(files: Sequence[Path]) -> dict[str, DebianPackage]:
    """Return the packages of --package, by architecture. Raises CliError and OSError."""
    found: dict[str, DebianPackage] = {}
    for file in files:
        package = read_file(file)
        if is_older(package.release, OLDEST_DAEMON):
            raise CliError(
                f"--package {file}: it is release {package.release}, but {OLDEST_DAEMON} or newer "
                "is needed"
            )
        if found.setdefault(package.arch, package) is not package:
            raise CliError(f"--package {file}: give only one package for {package.arch}")
    return found


def check_architectures(
    given: dict[str, DebianPackage], needed: Collection[str], release: str
) -> None:
    """Raise CliError unless each architecture in `needed` can get a package of `release`."""
    for arch in needed:
        is_built = not given and release == VERSION and can_build()
        if not is_built and (arch not in given or given[arch].release != release):
            has = " and ".join(f"{one.release} for {one.arch}" for one in given.values())
            raise CliError(
                f"the machines need release {release} for {arch}, but "
                f"{f'--package is {has}' if has else 'this command cannot build that'}; give "
                f"--package shoal_{release}_{arch}.deb"
            )


def can_build() -> bool:
    """Whether this command has the files from which its own package is built."""
    return (CODE / "package/control").exists()


def build(arch: str, code: Path = CODE) -> DebianPackage:
    """Build the package of `code`. pip downloads its pinned dependencies. Raises CliError."""
    if importlib.util.find_spec("pip") is None:
        raise CliError(
            f"building the package needs pip, which {sys.executable} lacks; run: "
            f"{shlex.quote(sys.executable)} -m ensurepip. For Debian's own Python: sudo apt "
            "install python3-pip. To use a built package, give --package."
        )
    with tempfile.TemporaryDirectory(prefix="shoal-") as directory:
        _run_builder(code, "--fast", "--arch", arch, "--output", directory)
        return parse(next(Path(directory).glob("*.deb")).read_bytes())


def own_version() -> str:
    """Return the package version of this command's code, without a build. Raises CliError."""
    return _run_builder(CODE, "--print-version") if can_build() else installed_version()


def _run_builder(code: Path, *options: str) -> str:
    try:
        done = subprocess.run(
            [sys.executable, "-E", "-m", "package.build_deb", *options],
            cwd=code,
            env=os.environ | {"PIP_USER": "0"},  # builders up to 0.7.0 fail with `user = true`
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_BUILD_S,
        )
    except subprocess.TimeoutExpired as error:
        raise CliError(f"the package was not built in {_BUILD_S} s; give --package") from error
    if done.returncode:
        raise CliError(f"{done.stderr.strip()}\nTo use a built package, give --package.")
    return done.stdout.strip()
