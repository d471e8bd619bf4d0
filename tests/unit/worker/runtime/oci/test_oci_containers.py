"""Tests how `shoal-runtime` creates and deletes containers, without running any."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from worker.runtime.cgroups import CgroupV2
from worker.runtime.init import oci_hooks
from worker.runtime.oci import bundle
from worker.runtime.oci.containers import Containers, ProcessOptions, RuntimeState
from worker.runtime.oci_plan import PlanError
from worker.runtime.seccomp.profile import ProfileError

NO_PID = 1 << 30  # above the highest pid that Linux can have


def containers(directory: Path) -> Containers:
    return Containers(str(directory / "root"), CgroupV2(str(directory / "cgroups")))


@pytest.mark.parametrize(
    "change",
    [
        {"root": "rootfs"},
        {"linux": []},
        {"linux": {"seccomp": "default"}},
        {"hooks": {"prestart": ["/bin/true"]}},
    ],
)
def test_a_config_field_of_a_wrong_type_is_refused(tmp_path: Path, change: dict[str, Any]) -> None:
    (tmp_path / "config.json").write_text(json.dumps(bundle.example_config() | change))
    with pytest.raises((PlanError, ProfileError)):
        containers(tmp_path).create("c", str(tmp_path), ProcessOptions())
    assert not (tmp_path / "root/c").exists()


def test_a_container_that_has_just_ended_can_be_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "root/c"
    directory.mkdir(parents=True)
    state = RuntimeState("c", "/b", NO_PID, 1, "boot", 1)
    (directory / "state.json").write_text(json.dumps(state._asdict()))
    (directory / "config.json").write_text("{}")
    (directory / "start.fifo").touch()
    monkeypatch.setattr(RuntimeState, "is_alive", True)  # the process ends just after this was read
    assert containers(tmp_path).wait_for_exit("c", 1.0)
    assert containers(tmp_path).delete("c", force=True) == []
    assert not directory.exists()


@pytest.mark.parametrize(("name", "config"), [("damaged", '{"root": '), (".cache", "{}")])
def test_one_unreadable_container_does_not_hide_the_others(
    tmp_path: Path, name: str, config: str
) -> None:
    good = bundle.convert_config(bundle.example_config(), "/b", "good", "")
    for identity, text in ((name, config), ("good", json.dumps(good))):
        directory = tmp_path / "root" / identity
        directory.mkdir(parents=True)
        state = RuntimeState(identity, "/b", NO_PID, 1, "boot", 1)
        (directory / "state.json").write_text(json.dumps(state._asdict()))
        (directory / "config.json").write_text(text)
    assert [row["id"] for row in containers(tmp_path).all()] == ["good"]


def test_a_refused_cgroup_path_is_not_removed(tmp_path: Path) -> None:
    for name in ("cgroups", "other"):
        (tmp_path / name).mkdir()
    config = bundle.example_config()
    config["linux"]["cgroupsPath"] = "../other"
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(PlanError, match="cgroupsPath"):
        containers(tmp_path).create("c", str(tmp_path), ProcessOptions())
    assert (tmp_path / "other").exists()


def test_hooks_get_signals_that_the_runtime_has_blocked() -> None:
    hook = {"path": "/bin/grep", "args": ["grep", "^SigBlk:.0*$", "/proc/self/status"]}
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        assert oci_hooks.run_collecting_errors({"poststop": [hook]}, "poststop", {}) == []
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
