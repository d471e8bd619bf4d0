"""Checks that the parts of the Debian package match each other."""

import hashlib
import os
import re
import shutil
import subprocess
import tomllib
import zipfile
from email.parser import Parser
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from common.config import load_config
from common.host.supported_platforms import GLIBC, PYTHONS
from package.build_deb import PROJECT, BuildError, _dependencies, merge


def test_the_package_pins_all_dependencies_of_the_project() -> None:
    text = (PROJECT / "package/requirements.txt").read_text()
    pinned = dict(re.findall(r"^(\S+)==(\S+)", text, re.MULTILINE))
    project = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]
    wanted = [Requirement(line) for line in project["dependencies"]]
    wanted = [each for each in wanted if not each.marker or each.marker.evaluate()]
    missing = [each for each in wanted if not each.specifier.contains(pinned.get(each.name, "0"))]
    # Only the package's build needs pip, and a command from the package builds none.
    assert [each.name for each in missing] == ["pip"], "run: make package-lock"


def test_the_package_asks_for_what_node_add_checks_and_has_no_upper_limit() -> None:
    control = Parser().parsestr((PROJECT / "package/control").read_text())
    assert control["Depends"] == f"python3 (>= {PYTHONS[0]}), libc6 (>= {GLIBC}), passwd"
    assert " | ".join(f"python{python}" for python in PYTHONS) in control["Recommends"]


@pytest.mark.skipif(not shutil.which("perl"), reason="perl is missing")
@pytest.mark.parametrize(
    ("service", "restarts"),
    [("shoald.service", "0"), ("docker.service", "0"), ("my-shoald.service", "1")],
)
def test_needrestart_leaves_the_daemon_alone(service: str, restarts: str) -> None:
    script = """
        my %nrconf = (override_rc => {qr(^docker) => 0});
        eval join "", <STDIN>;
        die $@ if $@;
        my ($pattern) = grep { $ARGV[0] =~ $_ } keys %{$nrconf{override_rc}};
        print $pattern ? $nrconf{override_rc}{$pattern} : 1;
    """
    settings = (PROJECT / "package/needrestart.conf").read_text()
    command = ["perl", "-Mstrict", "-e", script, service]
    assert subprocess.check_output(command, input=settings, text=True) == restarts


def test_examples_in_the_sample_settings_are_valid(tmp_path: Path) -> None:
    sample = (PROJECT / "package/shoald.toml").read_text()
    examples = tmp_path / "shoald.toml"
    examples.write_text(re.sub(r"^#(?! )", "", sample, flags=re.MULTILINE))
    assert load_config(examples).log_opts == {"max-size": "10m", "max-file": "3"}


def test_the_settings_of_pip_choose_the_index_but_not_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wheel = tmp_path / "fins-1-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("fins.py", "")
        archive.writestr("fins-1.dist-info/METADATA", "Name: fins\nVersion: 1\n")
        archive.writestr("fins-1.dist-info/WHEEL", "Wheel-Version: 1.0\n")
        archive.writestr("fins-1.dist-info/RECORD", "")
    pins = tmp_path / "source/package/requirements.txt"
    pins.parent.mkdir(parents=True)
    pins.write_text(f"fins==1 --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}")
    elsewhere = tmp_path / "elsewhere"
    (tmp_path / "pip.conf").write_text(
        f"[install]\nno-index = true\nfind-links = {tmp_path}\nuser = true\n"
        f"prefix = {elsewhere}\ntarget = {elsewhere}\nroot = {elsewhere}\n"
    )
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    assert (_dependencies(tmp_path / "source", PYTHONS[0], "amd64") / "fins.py").exists()
    assert not elsewhere.exists()


def test_a_second_build_is_left_out_only_if_the_first_fits_all_pythons(tmp_path: Path) -> None:
    wheels = {
        "311": ("a.abi3.so", "b.cpython-311.so", "sboms/list.json"),
        "315": ("a.abi3t-x86_64-linux-gnu.so", "b.abi3t.so", "sboms/list.json"),
    }
    for python, names in wheels.items():
        (tmp_path / python / "sboms").mkdir(parents=True)
        for name in names:
            (tmp_path / python / name).write_text(python)
        merge(tmp_path / python, tmp_path / "all")
    kept = {path.name: path.read_text() for path in (tmp_path / "all").rglob("*.*")}
    assert kept == {
        "a.abi3.so": "311",
        "b.cpython-311.so": "311",
        "b.abi3t.so": "315",
        "list.json": "311",
    }


def test_dependencies_for_several_pythons_are_merged(tmp_path: Path) -> None:
    for python in ("311", "313"):
        directory = tmp_path / python / "cffi"
        directory.mkdir(parents=True)
        (directory / "api.py").write_text("same")
        (directory / f"backend.{python}.so").write_text(python)
        merge(tmp_path / python, tmp_path / "all")
    names = {"api.py", "backend.311.so", "backend.313.so"}
    assert {path.name for path in (tmp_path / "all/cffi").iterdir()} == names
    (tmp_path / "other/cffi").mkdir(parents=True)
    (tmp_path / "other/cffi/api.py").write_text("another")
    with pytest.raises(BuildError, match=r"cffi/api.py differs"):
        merge(tmp_path / "other", tmp_path / "all")
