"""Tests the directory where plugins mount volumes, and the deletion of the state directory."""

import shutil
from pathlib import Path

import pytest

from worker.volumes import cluster_mount_dir


@pytest.fixture
def csi(tmp_path: Path) -> Path:
    (tmp_path / "state").mkdir()
    return tmp_path / "state/csi"


def test_deleting_the_state_directory_keeps_the_files_of_mounted_volumes(
    csi: Path, tmp_path: Path
) -> None:
    for _ in range(2):
        cluster_mount_dir.symlink_mount_directory(csi, tmp_path / "run", after_boot=False)
    (csi / "v1/published").mkdir(parents=True)
    (csi / "v1/published/data").write_text("x")
    shutil.rmtree(tmp_path / "state")
    assert (tmp_path / "run-cluster-volumes/v1/published/data").read_text() == "x"


def test_the_old_plugin_directory_becomes_a_link_only_after_a_reboot(
    csi: Path, tmp_path: Path
) -> None:
    """Until then, running plugins still use the directory."""
    (csi / "v1/published").mkdir(parents=True)
    (csi / "v1/volume.json").write_text("{}")
    cluster_mount_dir.symlink_mount_directory(csi, tmp_path / "run", after_boot=False)
    assert not csi.is_symlink()
    cluster_mount_dir.symlink_mount_directory(csi, tmp_path / "run", after_boot=True)
    assert csi.is_symlink()
    assert list(csi.iterdir()) == []


def test_an_old_plugin_directory_with_files_is_not_replaced_by_a_link(
    csi: Path, tmp_path: Path
) -> None:
    (csi / "v1/published").mkdir(parents=True)
    (csi / "v1/published/data").write_text("x")
    cluster_mount_dir.symlink_mount_directory(csi, tmp_path / "run", after_boot=True)
    assert (csi / "v1/published/data").read_text() == "x"
    assert not csi.is_symlink()


def test_no_file_in_an_old_volume_is_deleted_even_if_it_is_named_like_a_record(
    csi: Path, tmp_path: Path
) -> None:
    (csi / "v1/published/logs").mkdir(parents=True)
    for path in (csi / "v1/volume.json", csi / "v1/published/logs/volume.json"):
        path.write_text("{}")
    cluster_mount_dir.symlink_mount_directory(csi, tmp_path / "run", after_boot=True)
    assert (csi / "v1/published/logs/volume.json").exists()
    assert not csi.is_symlink()


def test_a_block_device_of_an_old_volume_does_not_keep_the_daemon_from_starting(
    csi: Path, tmp_path: Path
) -> None:
    """A plugin mounts a block device over an empty file, which remains after a reboot."""
    (csi / "v1").mkdir(parents=True)
    (csi / "v1/published").touch()
    cluster_mount_dir.symlink_mount_directory(csi, tmp_path / "run", after_boot=True)
    assert not csi.is_symlink()


def test_the_link_follows_a_new_run_dir_after_a_reboot(csi: Path, tmp_path: Path) -> None:
    cluster_mount_dir.symlink_mount_directory(csi, tmp_path / "old", after_boot=True)
    cluster_mount_dir.symlink_mount_directory(csi, tmp_path / "new", after_boot=True)
    assert csi.resolve() == tmp_path / "old-cluster-volumes"  # volumes may be mounted there
    csi.resolve().rmdir()
    cluster_mount_dir.symlink_mount_directory(csi, tmp_path / "new", after_boot=True)
    assert csi.resolve(strict=True) == tmp_path / "new-cluster-volumes"
