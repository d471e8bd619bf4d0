"""Builds the Debian package of Shoal: python -m package.build_deb

The package contains Shoal, as in the last commit of this checkout, and the dependencies that
requirements.txt pins. If npm has built the web console's page, the package contains that, too. With
the same tools, the same commit and page produce the same bytes.

The package works with each Python version in PYTHONS. The compiled modules of a dependency are the
same for all versions, or have different names, so they can be in the same directory.
"""

import argparse
import gzip
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from email.parser import Parser
from email.utils import formatdate
from pathlib import Path

from common.host.supported_platforms import GLIBC, PYTHONS
from common.package_versions import VERSION_FILE
from common.version import VERSION
from package import deb_archive
from package.code_version import PACKAGES, commit_time, package_version

PROJECT = Path(__file__).resolve().parents[1]
PROGRAMS = {"shoal": "cli.start", "shoald": "node.main", "shoal-runtime": "worker.runtime.oci.cli"}

_MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
# Pip's records of an installation. They are left out, because they may differ between Python
# versions.
_DIFFERENT = ("INSTALLER", "RECORD", "REQUESTED", "WHEEL")
_COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/shoal",
    "zsh": "usr/share/zsh/vendor-completions/_shoal",
    "fish": "usr/share/fish/vendor_completions.d/shoal.fish",
}
_FILES = {
    "shoald.service": "usr/lib/systemd/system/shoald.service",
    "networkd.conf": "usr/lib/systemd/networkd.conf.d/shoal.conf",
    "tmpfiles.conf": "usr/lib/tmpfiles.d/shoal.conf",
    "shoal.network": "usr/lib/systemd/network/05-shoal.network",
    "shoald.toml": "etc/shoal/shoald.toml",
    "needrestart.conf": "etc/needrestart/conf.d/shoal.conf",
    "lintian-overrides": "usr/share/lintian/overrides/shoal",
}
_CONSOLE = PROJECT / "cli/console/page"

_SCRIPT = """\
#!/usr/lib/shoal/bin/python -E
import sys

from {module} import main

sys.exit(main())
"""


class BuildError(Exception):
    """The package cannot be built. The text says why."""


def main() -> None:
    """Build the package, and print its path. If that fails, print why, and exit with code 1."""
    parser = argparse.ArgumentParser(prog="package.build_deb", description="Build shoal_*.deb.")
    add = parser.add_argument
    add("--arch", choices=list(_MACHINES), help="architecture (default: that of this machine)")
    add(
        "--output",
        type=Path,
        metavar="DIRECTORY",
        default=PROJECT / "dist",
        help="directory for the package (default: dist)",
    )
    add("--fast", action="store_true", help="compress less, and without dpkg-deb")
    add("--print-version", action="store_true", help="only print the version of the package")
    given = parser.parse_args()
    try:
        if given.print_version:
            print(planned_version())
            return
        arch = given.arch or _output("dpkg", "--print-architecture")
        if arch not in _MACHINES:
            raise BuildError(f"there are no compiled dependencies for {arch}")
        print(build(given.output, arch, fast=given.fast))
    except BuildError as error:
        sys.exit(f"package.build_deb: {error}")


def planned_version() -> str:
    """Return the version that `build` gives the package. Raises BuildError."""
    with tempfile.TemporaryDirectory(prefix="shoal-package-") as work:
        source = Path(work, "source")
        source.mkdir()
        _copy_sources(source)
        return package_version(VERSION, source, commit_time(PROJECT))


def build(output: Path, arch: str, *, fast: bool = False) -> Path:
    """Write shoal_RELEASE_ARCH.deb into the directory `output`, and return its path.

    With `fast`, the package is larger, and dpkg-deb is not needed: `shoal node add` builds it so on
    any laptop. Raises BuildError.
    """
    output.mkdir(parents=True, exist_ok=True)
    made = output / f"shoal_{VERSION}_{arch}.deb"
    with tempfile.TemporaryDirectory(prefix="shoal-package-") as work:
        root, source = Path(work, "root"), Path(work, "source")
        source.mkdir()
        committed = _copy_sources(source)
        version = package_version(VERSION, source, commit_time(PROJECT))
        _write(source / VERSION_FILE, f"{version}\n".encode())
        _add_program(root, source, arch)
        _add_completions(root, source)
        _add_man_pages(root, source)
        for name, place in _FILES.items():
            _write(root / place, (source / "package" / name).read_bytes())
        _add_documents(root, source, committed, version)
        _add_control(root, source, arch, version)
        _normalise(root, committed)
        if fast:
            made.write_bytes(deb_archive.pack(root, committed))
        else:
            _output(
                *("dpkg-deb", "--root-owner-group", "--threads-max=2", "-Zxz"),
                *("--build", str(root), str(made)),
                SOURCE_DATE_EPOCH=str(committed),
            )
    return made


def _copy_sources(source: Path) -> int:
    """Copy the last commit, or else the installed code, to `source`. Return the time of it."""
    if not (PROJECT / ".git").exists():
        for name in (*PACKAGES, "package", "docs"):
            shutil.copytree(PROJECT / name, source / name, ignore=lambda *_: ["__pycache__"])
        shutil.copy(PROJECT / "CHANGELOG.md", source)
        _use_unix_line_ends(source / "package")
        return int((PROJECT / "CHANGELOG.md").stat().st_mtime)
    _output("git", "archive", f"--output={source}.tar", "HEAD")
    _output("tar", "-C", str(source), "-xf", f"{source}.tar")
    if _CONSOLE.exists():  # the console's page exists only if npm has built it
        shutil.copytree(_CONSOLE, source / _CONSOLE.relative_to(PROJECT))
    return int(_output("git", "log", "-1", "--format=%ct"))


# --- contents of the package


def _use_unix_line_ends(directory: Path) -> None:
    """Repair the scripts and settings of a clone that Git for Windows has checked out with CRLF."""
    for path in filter(Path.is_file, directory.iterdir()):
        path.write_bytes(path.read_bytes().replace(b"\r\n", b"\n"))


def _add_program(root: Path, source: Path, arch: str) -> None:
    """Add Shoal and its dependencies as a virtual environment, and links in /usr/bin.

    The environment uses a Python of the machine, which the script `postinst` chooses.
    """
    home = root / "usr/lib/shoal"
    packages = home / "site-packages"
    with ThreadPoolExecutor() as pool:
        unpacked = list(pool.map(lambda python: _dependencies(source, python, arch), PYTHONS))
    for directory in unpacked:
        merge(directory, packages)
    for python in PYTHONS:
        link = home / f"lib/python{python}/site-packages"
        link.parent.mkdir(parents=True)
        link.symlink_to("../../site-packages")
    for name in PACKAGES:
        shutil.copytree(source / name, packages / name)
    _write(home / "pyvenv.cfg", b"home = /usr/bin\ninclude-system-site-packages = false\n")
    (home / "bin").mkdir()
    (home / "bin/python").symlink_to("../../../bin/python3")
    _write(home / "bin/no-python", (source / "package/no-python").read_bytes(), mode=0o755)
    (root / "usr/bin").mkdir()
    for name, module in PROGRAMS.items():
        _write(home / "bin" / name, _SCRIPT.format(module=module).encode(), mode=0o755)
        (root / "usr/bin" / name).symlink_to(f"../lib/shoal/bin/{name}")


def _dependencies(source: Path, python: str, arch: str) -> Path:
    """Download, check and unpack the pinned wheels for one Python. Return their directory."""
    directory = source.with_name(python)
    machine = _MACHINES[arch]
    newest = int(GLIBC.removeprefix("2."))
    platforms = [f"manylinux_2_{minor}_{machine}" for minor in range(newest, 16, -1)]
    platforms.append(f"manylinux2014_{machine}")
    _output(
        *(sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"),
        *("--target", str(directory), "--no-compile", "--no-deps", "--require-hashes"),
        *("--only-binary=:all:", f"--python-version={python}"),
        *(f"--platform={each}" for each in platforms),
        *("--requirement", str(source / "package/requirements.txt")),
        # The user's settings of pip choose the index and the proxy, but not where the files go.
        *("--no-user", "--prefix=", "--root=/"),
        PIP_REQUIRE_VIRTUALENV="0",
    )
    # The directory `bin` has programs of the dependencies, which Shoal does not use.
    shutil.rmtree(directory / "bin", ignore_errors=True)
    for unused in directory.glob("zstandard/_cffi.*.so"):  # 11 MB, which only PyPy would load
        unused.unlink()
    return directory


def merge(source: Path, target: Path) -> None:
    """Move the files of `source` to `target`, which may already have the same files.

    Leaves out the files in `_DIFFERENT`. Raises BuildError if a file in `target` has the same name,
    but other content.
    """
    for path in sorted(source.rglob("*")):
        if path.is_dir() or (path.name in _DIFFERENT and path.parent.suffix == ".dist-info"):
            continue
        place = target / path.relative_to(source)
        if _is_second_build(place):
            continue
        if not place.exists():
            place.parent.mkdir(parents=True, exist_ok=True)
            path.rename(place)
        elif place.read_bytes() != path.read_bytes():
            name = path.relative_to(source)
            raise BuildError(f"{name} differs between versions of Python: build a package for each")


def _is_second_build(place: Path) -> bool:
    """Whether it only repeats, for free-threaded Pythons too, a library that all of ours can load.

    Such a wheel also has a bill of materials of its own.
    """
    module, is_abi3t, _ = place.name.partition(".abi3t")
    if is_abi3t:
        return place.with_name(f"{module}.abi3.so").exists()
    return place.parent.name == "sboms" and place.exists()


def _add_completions(root: Path, source: Path) -> None:
    # Create the shell completion scripts with the pinned version of click, which provides their
    # text.
    shutil.copytree(root / "usr/lib/shoal/site-packages/click", source / "click")
    for shell, place in _COMPLETIONS.items():
        command = (sys.executable, "-P", "-m", "cli.main", "completion", shell)
        text = _output(*command, PYTHONPATH=str(source))
        _write(root / place, f"{text}\n".encode())


def _add_man_pages(root: Path, source: Path) -> None:
    made = source.with_name("man")
    _output(sys.executable, "-P", "-m", "package.manual", "man", str(made), PYTHONPATH=str(source))
    for path in made.glob("*/*"):
        place = root / f"usr/share/man/{path.relative_to(made)}.gz"
        _write(place, gzip.compress(path.read_bytes(), 9, mtime=0))


def _add_documents(root: Path, source: Path, committed: int, version: str) -> None:
    directory = root / "usr/share/doc/shoal"
    shutil.copytree(source / "docs", directory)
    shutil.copy(source / "CHANGELOG.md", directory)
    maintainer = Parser().parsestr((source / "package/control").read_text())["Maintainer"]
    entry = (
        f"shoal ({version}) unstable; urgency=medium\n\n  * CHANGELOG.md says what is new.\n\n"
        f" -- {maintainer}  {formatdate(committed)}\n"
    )
    _write(directory / "changelog.gz", gzip.compress(entry.encode(), 9, mtime=0))
    notices = "\n".join(_notices(root / "usr/lib/shoal/site-packages"))
    console = source / _CONSOLE.relative_to(PROJECT) / "LICENSES.txt"
    if console.exists():
        notices += f"\n{'=' * 78}\nThe web console contains:\n\n{console.read_text()}"
    own = (source / "package/copyright").read_text()
    _write(directory / "copyright", (own + notices).encode())


def _notices(packages: Path) -> Iterator[str]:
    """Yield the name, version, licence and notices of each dependency."""
    for info in sorted(packages.glob("*.dist-info")):
        meta = Parser().parsestr((info / "METADATA").read_text())
        licence = meta["License-Expression"] or meta["License"] or "see below"
        yield f"\n{'=' * 78}\n{meta['Name']} {meta['Version']}: {licence}\n"
        texts = [path for path in sorted((info / "licenses").rglob("*")) if path.is_file()]
        if not texts:
            raise BuildError(f"{meta['Name']} has no licence text")
        for path in texts:
            yield path.read_text()


# --- format of the package


def _add_control(root: Path, source: Path, arch: str, version: str) -> None:
    size = sum(path.lstat().st_size for path in root.rglob("*") if not path.is_dir())
    text = (source / "package/control").read_text()
    values = {"VERSION": version, "ARCHITECTURE": arch, "INSTALLED_SIZE": str(size // 1024)}
    for name, value in values.items():
        text = text.replace(f": {name}\n", f": {value}\n")
    directory = root / "DEBIAN"
    _write(directory / "control", text.encode())
    settings = sorted(path for path in (root / "etc").rglob("*") if path.is_file())
    names = "".join(f"/{path.relative_to(root)}\n" for path in settings)
    _write(directory / "conffiles", names.encode())
    interests = (f"interest-noawait /usr/bin/python{python}\n" for python in ("3", *PYTHONS))
    _write(directory / "triggers", "".join(interests).encode())
    for name in ("postinst", "prerm", "postrm"):
        _write(directory / name, (source / "package" / name).read_bytes(), mode=0o755)


def _normalise(root: Path, committed: int) -> None:
    """Set modes and times that do not depend on the user and time of the build."""
    for path in (root, *root.rglob("*")):
        if not path.is_symlink():
            runs = path.stat().st_mode & stat.S_IXUSR and path.suffix != ".so"
            path.chmod(0o755 if runs or path.is_dir() else 0o644)
        os.utime(path, (committed, committed), follow_symlinks=False)


def _write(path: Path, data: bytes, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    path.chmod(mode)


def _output(*command: str, **environment: str) -> str:
    """Run a command, and return its output. Raises BuildError if it fails."""
    try:
        done = subprocess.run(
            command,
            env=os.environ | environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            cwd=PROJECT,
        )
    except FileNotFoundError as error:
        raise BuildError(f"{command[0]} is missing; install it") from error
    if done.returncode:
        raise BuildError(f"{' '.join(command[:4])} failed: {done.stderr.strip()}")
    return done.stdout.strip()


if __name__ == "__main__":
    main()
