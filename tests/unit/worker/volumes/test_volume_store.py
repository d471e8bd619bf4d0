"""Tests local volumes after a power failure, and with two requests at once."""

import asyncio
import contextlib
import errno
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from common.clock import SystemClock
from common.errors import NotFound, Unavailable
from common.ids import IdGenerator
from tests.support.slow_thread import cancel_during
from worker.volumes import directories, mount_refcounts
from worker.volumes.mount_refcounts import LocalMount
from worker.volumes.volume_service import VolumeService

pytestmark = pytest.mark.real_time


def volumes(directory: Path) -> VolumeService:
    return VolumeService(
        directory, SystemClock(), IdGenerator(random.Random(1)), lambda *_: None, lambda _: []
    )


async def test_the_record_of_a_new_volume_is_synced_to_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a record, the volume would be deleted as unfinished after a power failure.

    A database in the volume syncs only its own files.
    """
    synced: list[str] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.readlink(f"/proc/self/fd/{fd}")))
    store = volumes(tmp_path)
    await store.open()
    await store.create("data")
    assert synced == [str(tmp_path / "data/volume.json.copy")]
    await store.create(pending=True, sync=False)
    assert len(synced) == 1


async def test_only_the_first_of_two_removals_of_a_volume_succeeds(tmp_path: Path) -> None:
    store = volumes(tmp_path)
    await store.open()
    await store.create("data")
    done = await asyncio.gather(*(store.remove("data") for _ in range(2)), return_exceptions=True)
    assert [type(one) for one in done] == [type(None), NotFound]


async def test_a_volume_can_be_created_again_during_its_removal(tmp_path: Path) -> None:
    store = volumes(tmp_path)
    await store.open()
    await store.create("data")
    _, made = await asyncio.gather(store.remove("data"), store.create("data"))
    assert made["Name"] == "data"
    assert (store.path("data")).is_dir()


async def test_a_volume_is_emptied_if_copying_the_files_of_an_image_fails(tmp_path: Path) -> None:
    """So the next container can copy the files of its image."""
    store = volumes(tmp_path)
    await store.open()
    await store.create("data")

    async def fill() -> None:
        async with store.populate_guard("data"):
            (store.path("data") / "half").touch()
            raise OSError("the disk is full")

    with pytest.raises(OSError, match="full"):
        await fill()
    assert os.listdir(store.path("data")) == []
    assert sorted(os.listdir(tmp_path / "data")) == ["_data", "volume.json", "volume.json.copy"]


async def test_a_volume_with_many_nested_directories_is_removed(tmp_path: Path) -> None:
    store = volumes(tmp_path)
    await store.open()
    await store.create("data")
    here = os.open(store.path("data"), os.O_RDONLY)
    for _ in range(1500):
        os.mkdir("folder", dir_fd=here)
        below = os.open("folder", os.O_RDONLY, dir_fd=here)
        os.close(here)
        here = below
    os.close(here)
    await store.remove("data")
    assert os.listdir(tmp_path) == []


async def test_a_volume_is_emptied_even_if_its_files_are_still_being_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The daemon may end while a thread copies an image's files.

    The thread can add files faster than they are deleted. A partly filled volume would never get
    the other files.
    """
    monkeypatch.setattr(directories, "remove_tree", lambda _: None)
    store = volumes(tmp_path)
    await store.open()
    await store.create("data")
    with contextlib.suppress(asyncio.CancelledError):
        async with store.populate_guard("data"):
            (store.path("data") / "half").touch()
            raise asyncio.CancelledError
    assert os.listdir(store.path("data")) == []
    monkeypatch.undo()
    await volumes(tmp_path).open()
    assert os.listdir(tmp_path) == ["data"]


async def test_the_files_of_an_image_stay_even_if_the_caller_is_cancelled_at_the_end(
    tmp_path: Path,
) -> None:
    """The mark of an unfinished copy would let the next start of the daemon delete them."""
    store, ready, free = volumes(tmp_path), asyncio.Event(), threading.Event()
    await store.open()
    await store.create("data")

    async def fill() -> None:
        async with store.populate_guard("data"):
            (store.path("data") / "file").touch()
            loop.run_in_executor(None, free.wait)  # no other thread is free
            ready.set()

    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    filling = loop.create_task(fill())
    await ready.wait()
    await asyncio.sleep(0)
    filling.cancel()
    await asyncio.sleep(0)
    free.set()
    await asyncio.wait([filling])
    await volumes(tmp_path).open()
    assert os.listdir(tmp_path / "data/_data") == ["file"]


@pytest.mark.parametrize("has_link", [False, True])
async def test_a_half_filled_volume_on_a_disk_of_its_own_is_emptied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_link: bool
) -> None:
    def fail(*_: Path) -> None:  # the kernel renames no mount point, and nothing to another disk
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))

    store = volumes(tmp_path / "volumes")
    await store.open()
    await store.create("data")
    if has_link:
        (tmp_path / "disk").mkdir()
        store.path("data").rmdir()
        store.path("data").symlink_to(tmp_path / "disk")
    monkeypatch.setattr(Path, "rename", fail)
    with contextlib.suppress(asyncio.CancelledError):
        async with store.populate_guard("data"):
            (store.path("data") / "half").touch()
            raise asyncio.CancelledError
    assert os.listdir(store.path("data")) == []
    assert store.path("data").is_symlink() == has_link


@pytest.mark.parametrize("copy_fails", [True, False])
@pytest.mark.parametrize("call", ["mkdir", "unlink"])
async def test_a_failed_clean_up_after_a_copy_is_repeated_before_the_volume_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, copy_fails: bool
) -> None:
    """If the mark of the copy stayed, the daemon's next start would delete the user's files."""

    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    store = volumes(tmp_path)
    await store.open()
    await store.create("data")
    with contextlib.suppress(OSError):
        async with store.populate_guard("data"):
            (store.path("data") / "copied").touch()
            monkeypatch.setattr(Path, call, refuse)
            if copy_fails:
                refuse()
    monkeypatch.undo()
    async with store.keep_mounted(["data"], "container"):
        (store.path("data") / "own").touch()
    await volumes(tmp_path).open()
    assert set(os.listdir(store.path("data"))) == ({"own"} if copy_fails else {"copied", "own"})


async def test_a_volume_is_gone_even_if_its_files_cannot_be_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: Path) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    store = volumes(tmp_path)
    await store.open()
    await store.create("data")
    monkeypatch.setattr(directories, "remove_tree", refuse)
    await store.remove("data")
    assert not store.has("data")


async def test_a_new_volume_has_no_users_of_an_earlier_one_with_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `held`, a plugin would not be asked to mount the volume."""
    monkeypatch.setattr(LocalMount, "mount_volume", attach := AsyncMock())
    monkeypatch.setattr(LocalMount, "unmount_volume", detach := AsyncMock())
    store = volumes(tmp_path)
    await store.open()
    await store.create("data")
    await store.restore_holders({"old": ["data"]})
    await store.release(["data"], "old")
    await store.remove("data")
    await store.create("data", opts={"type": "tmpfs", "device": "tmpfs"})
    async with store.keep_mounted(["data"], "new"):
        attach.assert_awaited_once_with(store.path("data"), held=False)
    detach.assert_awaited_once()


@pytest.mark.parametrize("other", ["waits", "has ended", "runs", "is adopted", "runs meanwhile"])
async def test_half_a_copy_stays_only_if_another_container_could_write(
    tmp_path: Path, other: str
) -> None:
    ids = IdGenerator(random.Random(1))
    store = VolumeService(tmp_path, SystemClock(), ids, lambda *_: None, lambda _: ["own", "other"])
    await store.open()
    await store.create("data")
    await store.restore_holders({"other": ["data"]} if other == "is adopted" else {})
    if other in ("runs", "has ended"):
        await store.acquire(["data"], "other")
    if other == "has ended":
        await store.release(["data"], "other")
    with contextlib.suppress(OSError):
        async with store.populate_guard("data"):
            (store.path("data") / "half").touch()
            if other == "runs meanwhile":
                await store.acquire(["data"], "other")
            await store.release(["data"], "other")
            raise OSError("the disk is full")
    assert os.listdir(store.path("data")) == ([] if other in ("waits", "has ended") else ["half"])


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_lost_mount_is_made_anew_even_if_the_first_try_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    """With `held`, the plugin's directory would be used, in which nothing is mounted any more."""
    monkeypatch.setattr(
        mount_refcounts, "remove_stale_mounts", AsyncMock(side_effect=[True, False, False])
    )
    refs, content = mount_refcounts.MountRefs(), AsyncMock()
    content.mount_volume.side_effect = [Unavailable("the plugin is down"), None, None]
    refs.add_holder("data", "first")
    with pytest.raises(Unavailable):
        await refs.acquire("data", "second", content, tmp_path / "_data")
    if restarts:
        refs = mount_refcounts.MountRefs()
        refs.add_holder("data", "first")
    await refs.acquire("data", "second", content, tmp_path / "_data")
    await refs.acquire("data", "third", content, tmp_path / "_data")
    assert [call.kwargs["held"] for call in content.mount_volume.await_args_list] == [
        False,
        False,
        True,
    ]


async def test_the_warning_about_ignored_options_shows_no_password(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = volumes(tmp_path)
    await store.open()
    for password in ("secret1", "secret2"):
        opts = {"type": "cifs", "device": "//nas/data", "o": f"password={password}"}
        await store.create("data", opts=opts, as_is=True)
    assert "are ignored" in caplog.text
    assert "secret" not in caplog.text


async def test_a_cancelled_creation_leaves_no_unknown_volume(tmp_path: Path) -> None:
    """Its directory would be in the way of a move or a restore."""
    store = volumes(tmp_path)
    await store.open()
    await cancel_during(store.create("data"), store._directories, "create")
    assert os.listdir(tmp_path) == [volume.name for volume in store.records()]


async def test_all_users_can_read_a_new_volume_with_any_umask_of_the_daemon(tmp_path: Path) -> None:
    store, before = volumes(tmp_path), os.umask(0o077)
    try:
        await store.open()
        await store.create("data")
    finally:
        os.umask(before)
    assert store.path("data").stat().st_mode & 0o777 == 0o755
