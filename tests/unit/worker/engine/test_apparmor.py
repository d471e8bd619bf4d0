"""Tests the AppArmor profile of containers, without a real kernel and parser."""

import os
from pathlib import Path

import pytest

from common.errors import Invalid, NotSupported
from common.model.container import ContainerCreate, HostConfig
from tests.support.fakes.fake_shim import Kept, fake_engine
from worker.engine.apparmor import AppArmor
from worker.engine.exec import ExecConfig


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create the /sys directory of a machine with AppArmor.

    A script takes the place of apparmor_parser, and writes its input to the file `loaded`.
    """
    for name, text in {
        "module/apparmor/parameters/enabled": "Y\n",
        "kernel/security/apparmor/profiles": "mine (enforce)\n/usr/sbin/mysqld (complain)\n",
        "bin/apparmor_parser": f"#!/bin/sh\ncat > {tmp_path}/loaded\n",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "bin/apparmor_parser").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    return tmp_path


def with_profile(name: str) -> HostConfig:
    return HostConfig(security_opt=(f"apparmor={name}",))


def test_containers_get_the_profile_shoal_default_unless_privileged(kernel: Path) -> None:
    apparmor = AppArmor(kernel, kernel)
    apparmor.load_default_profile()
    text = (kernel / "loaded").read_text()
    assert text.startswith("profile shoal-default ")
    assert "deny network alg," in text
    assert apparmor.select_profile(HostConfig()) == "shoal-default"
    assert apparmor.select_profile(HostConfig(), privileged=True) == "unconfined"
    assert apparmor.select_profile(HostConfig(privileged=True)) == "unconfined"
    assert apparmor.select_profile(with_profile("mine"), privileged=True) == "mine"
    assert apparmor.select_profile(with_profile("unconfined")) == "unconfined"


def test_the_profile_names_its_abi_if_the_machine_has_it(kernel: Path) -> None:
    (kernel / "abi").mkdir()
    (kernel / "abi/3.0").touch()
    AppArmor(kernel, kernel).load_default_profile()
    assert (kernel / "loaded").read_text().startswith("abi <abi/3.0>,\nprofile shoal-default ")


def test_containers_are_unconfined_if_apparmor_parser_fails(
    kernel: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (kernel / "bin/apparmor_parser").write_text("#!/bin/sh\necho no room >&2; exit 1\n")
    apparmor = AppArmor(kernel)
    apparmor.load_default_profile()
    assert apparmor.select_profile(HostConfig()) == "unconfined"
    assert "no room" in caplog.text


def test_the_profile_of_an_earlier_daemon_is_used_if_loading_times_out(
    kernel: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (kernel / "bin/apparmor_parser").write_text("#!/bin/sh\nexec sleep 100\n")
    (kernel / "kernel/security/apparmor/profiles").write_text("shoal-default (enforce)\n")
    monkeypatch.setattr("worker.engine.apparmor._LOAD_S", 0.01)
    apparmor = AppArmor(kernel)
    apparmor.load_default_profile()
    assert apparmor.select_profile(HostConfig()) == "shoal-default"
    assert "timed out" in caplog.text


def test_an_apparmor_profile_that_is_not_loaded_is_refused(kernel: Path) -> None:
    apparmor = AppArmor(kernel)
    for name in ("mine", "unconfined", "shoal-default", "/usr/sbin/mysqld"):
        apparmor.check_profile(with_profile(name))
    with pytest.raises(Invalid, match="apparmor=other: no such profile is loaded"):
        apparmor.check_profile(with_profile("other"))


def test_a_kernel_without_apparmor_accepts_only_unconfined(tmp_path: Path) -> None:
    apparmor = AppArmor(tmp_path)
    apparmor.load_default_profile()
    assert apparmor.select_profile(HostConfig()) == ""
    apparmor.check_profile(with_profile("unconfined"))
    with pytest.raises(NotSupported, match="apparmor=mine: this machine's kernel has no AppArmor"):
        apparmor.check_profile(with_profile("mine"))


def test_a_parser_that_is_killed_has_loaded_no_profile(kernel: Path) -> None:
    (kernel / "bin/apparmor_parser").write_text("#!/bin/sh\nkill -9 $$\n")
    apparmor = AppArmor(kernel)
    apparmor.load_default_profile()
    assert apparmor.select_profile(HostConfig()) == "unconfined"


@pytest.mark.real_time
@pytest.mark.parametrize("is_lost", [True, False])
async def test_a_start_and_an_exec_load_the_profile_again_if_it_is_lost(
    kernel: Path, monkeypatch: pytest.MonkeyPatch, is_lost: bool
) -> None:
    monkeypatch.setattr("worker.engine.oci_bundle.AppArmor", lambda: AppArmor(kernel))
    listed = "" if is_lost else "shoal-default (enforce)\n"
    (kernel / "kernel/security/apparmor/profiles").write_text(listed)
    engine, loaded = fake_engine(kernel, Kept(), monkeypatch), kernel / "loaded"
    await engine.open()
    container = engine.find(await engine.create(ContainerCreate(image="img")))
    loaded.unlink()
    await engine.start(container.id)
    by_start = loaded.exists()
    loaded.unlink(missing_ok=True)
    await engine.execs.start(engine.execs.create(container, ExecConfig(cmd=("true",))), detach=True)
    await engine.close()
    assert (by_start, loaded.exists()) == (is_lost, is_lost)
