"""Mounts image layers in all ways that different kernels need."""

import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from worker.engine.filesystem.changes import open_image_root
from worker.engine.filesystem.rootfs import open_in_root, path_in_container
from worker.runtime import overlayfs
from worker.runtime import syscalls as sc
from worker.runtime.init import mounts

pytestmark = pytest.mark.root
HAS_LAYER_OPTIONS = overlayfs._is_since((6, 7), os.uname().release)
WAYS = [
    overlayfs.create_overlay,
    pytest.param(
        overlayfs.create_overlay_by_layer,
        marks=pytest.mark.skipif(not HAS_LAYER_OPTIONS, reason="Linux before 6.7 cannot do this"),
    ),
    overlayfs.create_legacy_overlay,
]


@pytest.mark.parametrize("mount", WAYS)
def test_an_image_with_125_layers_can_be_mounted(tmp_path: Path, mount: Callable[..., int]) -> None:
    """Removed files stay hidden, even if the list of layers is too long for one mount option."""
    layers = [tmp_path / f"layer {number}, of many: {'x' * 200}" for number in range(125)]
    for number, layer in enumerate(layers):
        layer.mkdir()
        (layer / f"{number}").touch()
        (layer / "same").write_text(f"{number}")
        if number:
            os.mknod(layer / f"gone {number - 1}", 0o600 | 0o020000, os.makedev(0, 0))
            (layer / f"gone {number}").touch()
    upper, work = tmp_path / "upper", tmp_path / "work"
    upper.mkdir()
    work.mkdir()
    before = os.getcwd()
    # many open files, so that new descriptors have three digits
    held = [os.open("/", os.O_PATH) for _ in range(100)]
    try:
        root = mount(tuple(map(str, reversed(layers))), str(upper), str(work))
    finally:
        for fd in held:
            os.close(fd)
    found = Path(f"/proc/self/fd/{root}")
    assert {path.name for path in found.iterdir()} == {*map(str, range(125)), "same", "gone 124"}
    assert (found / "same").read_text() == "124"
    (found / "new").touch()
    assert [path.name for path in upper.iterdir()] == ["new"]
    os.close(root)
    assert os.getcwd() == before


def test_many_layers_can_be_mounted_if_one_low_descriptor_is_free(tmp_path: Path) -> None:
    layers = [tmp_path / str(number) for number in range(66)]
    for layer in layers:
        (layer / layer.name).mkdir(parents=True)
    held = [os.open("/", os.O_PATH) for _ in range(100)]
    os.close(held.pop(0))
    try:
        held.append(overlayfs.create_legacy_overlay(tuple(map(str, layers))))
        assert len(os.listdir(f"/proc/self/fd/{held[-1]}")) == len(layers)
    finally:
        for fd in held:
            os.close(fd)


def test_links_in_an_image_may_lead_up_from_its_root(tmp_path: Path) -> None:
    for name in ("upper", "lower/folder"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "upper/link").symlink_to("/../folder")
    root = open_image_root((tmp_path / "upper", tmp_path / "lower"))
    found = open_in_root(root, "link", os.O_PATH)
    assert path_in_container(found) == "/folder"
    os.close(found)
    os.close(root)


@pytest.mark.parametrize("mount", WAYS)
def test_an_overlay_stores_changed_files_completely(
    tmp_path: Path, mount: Callable[..., int]
) -> None:
    """The kernel's defaults may be different.

    `docker commit` and RUN create images from these files.
    """
    for name in ("lower/folder", "upper", "work"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "lower/file").write_bytes(b"x" * 10_000)
    context = sc.fsopen("overlay")
    for name in ("redirect_dir", "metacopy"):
        sc.fsconfig(context, name, "on")  # like a default, it holds unless it is set again
    lower, upper, work = (str(tmp_path / name) for name in ("lower", "upper", "work"))
    with patch.object(sc, "fsopen", return_value=context):
        root = mount((lower,), upper, work)
    found = Path(f"/proc/self/fd/{root}")
    try:
        (found / "file").chmod(0o600)
        assert (tmp_path / "upper/file").read_bytes() == b"x" * 10_000
        with pytest.raises(OSError, match="cross-device"):
            (found / "folder").rename(found / "other")
    finally:
        os.close(root)


@pytest.mark.parametrize("mount", WAYS)
def test_an_overlay_can_use_layers_that_are_not_mounted_in_a_directory(
    tmp_path: Path, mount: Callable[..., int]
) -> None:
    """For example, layers with mapped user ids are not mounted in a directory.

    Before Linux 6.15, such layers have to be mounted for a moment.
    """
    for name in ("lower", "top/upper", "top/work"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "lower/file").touch()
    where = os.readlink("/proc/thread-self/ns/mnt")
    held = [mounts.clone_mount(str(tmp_path / name)) for name in ("lower", "top")]
    lower, top = (f"/proc/self/fd/{fd}" for fd in held)
    held.append(mount((lower,), f"{top}/upper", f"{top}/work"))
    found = Path(f"/proc/self/fd/{held[-1]}")
    (found / "new").touch()
    assert {path.name for path in found.iterdir()} == {"file", "new"}
    assert (tmp_path / "top/upper/new").exists()
    for fd in held:
        os.close(fd)
    assert os.readlink("/proc/thread-self/ns/mnt") == where


def test_changes_can_be_mounted_over_a_copy_of_their_layer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fsopen = sc.fsopen

    def with_index(kind: str) -> int:  # as with CONFIG_OVERLAY_FS_INDEX
        context = fsopen(kind)
        sc.fsconfig(context, "index", "on")
        return context

    monkeypatch.setattr(sc, "fsopen", with_index)
    *layers, upper, work = (str(tmp_path / name) for name in ("layer", "copy", "upper", "work"))
    for path in (*layers, upper, work):
        os.mkdir(path)
    for layer in layers:
        os.close(overlayfs.create_overlay((layer,), upper, work))
