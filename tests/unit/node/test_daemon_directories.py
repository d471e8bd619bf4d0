"""Tests that the daemon's state is closed to other users, also if an earlier release made it."""

import fcntl
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.config import DaemonConfig
from common.errors import Invalid
from node import daemon_directories
from node.daemon_directories import make_directories


def is_reachable(path: Path, top: Path) -> bool:
    """Whether other users who reach `top` can open `path`."""
    above = [directory for directory in path.resolve().parents if top in directory.parents]
    return all(directory.stat().st_mode & 0o011 for directory in reversed(above))


def plant(path: Path, top: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    for directory in path.resolve().parents:
        if top in directory.parents:
            directory.chmod(0o711)
    return path


def test_a_new_state_is_closed(tmp_path: Path) -> None:
    make_directories(DaemonConfig(state_dir=tmp_path / "state", run_dir=tmp_path / "run"))
    assert not is_reachable(tmp_path / "state/anything", tmp_path)
    assert is_reachable(tmp_path / "run/shoal.sock", tmp_path)


@pytest.mark.parametrize("run", ["run", "state/run", "state"])
def test_the_state_of_an_earlier_release_is_closed_but_not_the_socket(
    tmp_path: Path, run: str
) -> None:
    state = tmp_path / "state"
    for directory in (state, tmp_path / "disk", tmp_path / "run-cluster-volumes"):
        directory.mkdir()
    (state / "volumes").symlink_to(tmp_path / "disk")
    (state / "csi").symlink_to(tmp_path / "run-cluster-volumes")
    names = ("volumes/v/_data/f", "builds/mounts/m/f", "images/layers/l/f", "csi/v/published/f")
    files = [plant(state / name, tmp_path) for name in names]
    files.append(plant(tmp_path / f"{run}-volume-mounts/v/f", tmp_path))
    socket = plant(tmp_path / run / "shoal.sock", tmp_path)
    assert all(is_reachable(file, tmp_path) for file in files)
    make_directories(DaemonConfig(state_dir=state, run_dir=tmp_path / run))
    assert [file for file in (*files, state / "containers/c") if is_reachable(file, tmp_path)] == []
    assert is_reachable(socket, tmp_path)


def start(config: DaemonConfig) -> None:
    make_directories(config)
    daemon_directories.pair_state_and_run_dirs(config, patience_s=0)


@pytest.mark.parametrize("name", ["state_dir", "run_dir"])
def test_a_directory_cannot_change_while_containers_run(tmp_path: Path, name: str) -> None:
    old = DaemonConfig(state_dir=tmp_path / "state", run_dir=tmp_path / "run")
    new = replace(old, **{name: tmp_path / "new"})
    start(old)
    with (old.run_dir / "keeper.lock").open("w") as shim:
        fcntl.flock(shim, fcntl.LOCK_EX)
        for _ in range(2):
            with pytest.raises(Invalid, match=f"{name} = .*/new.* while containers run"):
                start(new)
        (tmp_path / "link").symlink_to(getattr(old, name))
        start(replace(old, **{name: tmp_path / "link"}))
        shutil.copytree(old.state_dir, tmp_path / "copy")
        start(DaemonConfig(state_dir=tmp_path / "copy", run_dir=tmp_path / "run2"))
    start(new)
