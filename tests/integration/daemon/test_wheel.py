"""Installs the last commit with pip, from a wheel and from a git URL, and uses it elsewhere.

The wheel is built from the source archive, so it has only what that archive has.
"""

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from lab.api import wait_until
from lab.images import web_name
from package.build_deb import PROJECT, planned_version
from tests.support.ci_sample import first_in_ci

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

PAGE = "shoal/_lib/cli/console/page"
BUILT_PAGE = PROJECT / "cli/console/page"
# The real npm takes most of an installation's time, and CI has just run it for this checkout.
COPYING_NPM = f"""#!/bin/sh
[ "$1" != run ] || cp -r {shlex.quote(str(BUILT_PAGE))} ../cli/console/
"""


def run(*command: str | Path, cwd: Path, **environment: str) -> str:
    done = subprocess.run(
        command, cwd=cwd, env=os.environ | environment, capture_output=True, text=True
    )
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def install(source: str | Path, venv: Path, **environment: str) -> Path:
    """Install `source` in a new virtual environment, and return its site-packages.

    The environment borrows the libraries of this one, but not its editable Shoal.
    """
    run(sys.executable, "-m", "venv", "--without-pip", venv, cwd=venv.parent)
    (packages,) = venv.glob("lib/*/site-packages")
    (packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    pip = (sys.executable, "-m", "pip", "--python", venv / "bin/python", "install", "--no-index")
    options = ("--no-deps", "--no-build-isolation", "--ignore-installed", "--no-compile")
    run(*pip, *options, source, cwd=venv, npm_config_prefer_offline="true", **environment)
    return packages


def files(packages: Path) -> dict[str, bytes]:
    found = (path for path in (packages / "shoal").rglob("*.*") if path.suffix != ".pyc")
    return {str(path.relative_to(packages)): path.read_bytes() for path in found}


@pytest.fixture(scope="module", params=first_in_ci("built page", "npm"))
def from_git(
    lab_allowed: None, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Path:
    programs = tmp_path_factory.mktemp("programs")
    if request.param == "built page":
        if not (BUILT_PAGE / "index.html").exists():
            pytest.skip("the console is missing: make console")
        (programs / "npm").write_text(COPYING_NPM)
        (programs / "npm").chmod(0o755)
    elif shutil.which("npm") is None:
        pytest.skip("npm is missing, which builds the console")
    venv = tmp_path_factory.mktemp("git") / "venv"
    return install(f"git+file://{PROJECT}", venv, PATH=f"{programs}:{os.environ['PATH']}")


@pytest.fixture(scope="module")
def wheel(from_git: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build without npm, which takes long: the clone gets the page that pip has just built."""
    work = tmp_path_factory.mktemp("wheel")
    run("git", "clone", "--quiet", PROJECT, "clone", cwd=work)
    shutil.copytree(from_git / PAGE, work / "clone/cli/console/page")
    build = (sys.executable, "-m", "hatchling", "build", "--directory", work, "--target")
    (work / "git").symlink_to(str(shutil.which("git")))
    assert "npm is missing" in run(*build, "sdist", cwd=work / "clone", PATH=str(work))
    run("tar", "-xf", *work.glob("shoal-*.tar.gz"), cwd=work)
    (unpacked,) = work.glob("shoal-*/")
    assert (unpacked / "package/shoald.service").is_file()
    assert "npm is missing" not in run(*build, "wheel", cwd=unpacked, PATH="")
    return next(work.glob("shoal-*.whl"))


def test_the_wheel_has_one_package_with_the_console(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    assert {name.split("/")[0] for name in names if ".dist-info/" not in name} == {
        "shoal",
        "lab.py",
    }
    assert {f"{PAGE}/index.html", f"{PAGE}/console.js"} <= set(names)
    # `shoal node add` builds the Debian package from these.
    needed = (
        "package/build_deb.py",
        "package/control",
        "docs/reference/settings.md",
        "CHANGELOG.md",
    )
    assert {f"shoal/_lib/{name}" for name in needed} <= set(names)


def test_the_wheel_has_the_files_of_a_working_installation(
    wheel: Path, from_git: Path, tmp_path: Path
) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path / "unpacked")
    assert files(tmp_path / "unpacked") == files(from_git)
    ask = (sys.executable, "-m", "package.build_deb", "--print-version")
    assert run(*ask, cwd=tmp_path / "unpacked/shoal/_lib", PATH="").strip() == planned_version()
    for name in ("shoal", "shoald", "shoal-runtime"):
        assert "usage" in run(from_git.parents[2] / "bin" / name, "--help", cwd=tmp_path).lower()


@pytest.mark.release_check
@pytest.mark.parametrize("from_git", ["npm"], indirect=True)
def test_both_installations_are_equal_and_run_the_main_job_beside_foreign_packages(
    wheel: Path, from_git: Path, tmp_path: Path
) -> None:
    packages = install(wheel, tmp_path / "venv")
    assert files(packages) == files(from_git)
    assert "Usage" in run(from_git.parents[2] / "bin/shoal", "--help", cwd=tmp_path)
    for name in ("cli", "common", "manager", "node", "worker"):
        (packages / name).mkdir()
        (packages / name / "__init__.py").write_text("raise ImportError('not Shoal')")
    programs = tmp_path / "venv/bin"
    for name in ("shoald", "shoal-runtime"):
        assert "usage" in run(programs / name, "--help", cwd=tmp_path)
    assert "usage" in run(programs / "python", "-m", "lab.load", "--help", cwd=tmp_path).lower()

    def lab(*words: str) -> str:
        prefix = ("--prefix", f"t{os.getpid()}-wheel")
        return run(programs / "python", "-m", "lab", *prefix, *words, cwd=tmp_path)

    def shoal(line: str) -> str:
        return lab("shell", "m1", "shoal", *line.split())

    def answer() -> str:
        return lab("shell", "m2", "sh", "-c", "timeout 5 busybox wget -qO- 127.0.0.1:8080 || true")

    try:
        lab("up", "--machines", "2")
        lab("images", "--load")
        quick = "--no-resolve-image --update-monitor 1s --update-parallelism 0"
        shoal(f"service create --name web --replicas 2 -p 8080:80 {quick} {web_name(1)}")
        wait_until(lambda: "version 1" in answer(), "the service answers", 120)
        shoal(f"service update --detach --no-resolve-image --image {web_name(2)} web")
        wait_until(lambda: "version 2" in answer(), "the new version answers", 120)
    finally:
        lab("down")
