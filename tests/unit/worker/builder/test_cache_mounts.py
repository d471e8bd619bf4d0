"""Tests the directories of RUN --mount=type=cache."""

import asyncio
import contextlib
import os
import time
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from common.errors import Invalid
from common.model.container import HostConfig
from worker.builder.run_mounts import CacheMounts, RunMounts, cache_directory_name
from worker.builder.temp_directory import BuildTempDir
from worker.dockerfile.instructions import Command, Run
from worker.dockerfile.run_mount import Mount, parse_mount

pytestmark = pytest.mark.real_time


async def test_stages_that_need_a_new_cache_directory_at_once_share_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """None of them gets the directory before it is complete."""
    monkeypatch.setattr(os, "chown", lambda *_: time.sleep(0.02))
    caches = CacheMounts(tmp_path)
    mount = Mount("cache", {"target": "/root", "mode": "0700"})
    async with contextlib.AsyncExitStack() as stack:

        async def mode() -> int:
            return os.stat(await caches.acquire(mount, stack)).st_mode & 0o7777

        assert await asyncio.gather(*(mode() for _ in range(4))) == [0o700] * 4
        assert caches.names_in_use() == {"mount-%2Froot,mode=700"}
    assert os.listdir(tmp_path) == ["mount-%2Froot,mode=700"]


async def test_a_locked_cache_mount_is_not_used_by_two_stages_at_once(tmp_path: Path) -> None:
    """A RUN with a locked mount waits for all other users of the cache, and they wait for it."""
    caches = CacheMounts(tmp_path)
    users: list[str] = []
    most = {"locked": 0, "shared": 0}
    all_shared = asyncio.Event()  # set when the four shared mounts are in use at the same time

    async def run(sharing: str) -> None:
        async with contextlib.AsyncExitStack() as stack:
            for target in "/a", "/b":  # one RUN may have several mounts of the same directory
                mount = Mount("cache", {"id": "apt", "target": target, "sharing": sharing})
                await caches.acquire(mount, stack)
            users.append(sharing)
            most[sharing] = max(most[sharing], len(users))
            if users.count("shared") == 4:
                all_shared.set()
            await (all_shared.wait() if sharing == "shared" else asyncio.sleep(0.01))
            users.remove(sharing)

    async with asyncio.timeout(60):
        wanted = ["shared", "shared", "locked", "shared", "locked", "shared"]
        await asyncio.gather(*(run(sharing) for sharing in wanted))
    assert most == {"locked": 1, "shared": 4}
    assert caches.names_in_use() == set()


async def test_a_cache_mount_with_an_invalid_owner_is_refused(tmp_path: Path) -> None:
    mount = Mount("cache", {"target": "/root", "uid": str(2**40)})
    async with contextlib.AsyncExitStack() as stack:
        with pytest.raises(Invalid, match="cache"):
            await CacheMounts(tmp_path).acquire(mount, stack)


async def test_a_new_cache_directory_can_start_with_files(tmp_path: Path) -> None:
    """With `from=`, a new cache directory starts with files. An existing one does not change."""
    mount, made = Mount("cache", {"target": "/root", "mode": "0700"}), tmp_path / "made"
    (made / "sub").mkdir(parents=True)
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(2):
            path = await CacheMounts(tmp_path / "caches").acquire(mount, stack, lambda: made)
            assert os.listdir(path) == ["sub"]
    assert path.stat().st_mode & 0o777 == 0o700


def test_directory_names_of_long_cache_ids_stay_different() -> None:
    one, other = (cache_directory_name(Mount("cache", {"id": "/a" * 200 + end})) for end in "12")
    assert one != other
    assert len(one) == len(other) <= 255


async def test_cache_mounts_with_another_owner_or_mode_have_their_own_directory(
    tmp_path: Path,
) -> None:
    async def directory(**options: str) -> Path:
        async with contextlib.AsyncExitStack() as stack:
            return await CacheMounts(tmp_path).acquire(
                Mount("cache", {"target": "/c", **options}), stack
            )

    made = [
        await directory(uid="7"),
        await directory(gid="8"),
        await directory(mode="0700"),
        await directory(),
    ]
    found = [(info.st_uid, info.st_gid, info.st_mode & 0o777) for info in map(os.stat, made)]
    assert found == [(7, 0, 0o755), (0, 8, 0o755), (0, 0, 0o700), (0, 0, 0o755)]
    assert await directory(mode="700", uid="0") == made[2]
    assert made[3].name == "mount-%2Fc"  # as in earlier releases, whose caches stay in use


@pytest.mark.parametrize("kind", ["bind", "cache"])
@pytest.mark.parametrize("is_absolute", [False, True])
async def test_a_source_that_is_a_link_is_followed_inside_its_stage(
    tmp_path: Path, kind: str, is_absolute: bool
) -> None:
    stage, outside = tmp_path / "stage", tmp_path / "outside"
    inside = stage / outside.relative_to("/")
    for directory, text in (outside, "of the node"), (inside, "of the stage"):
        directory.mkdir(parents=True)
        (directory / "file").write_text(text)
    (stage / "current").symlink_to(outside if is_absolute else inside.relative_to(stage))
    do = Run(Command(("true",)), (parse_mount(f"type={kind},from=a,source=current,target=/m"),))
    mounts = RunMounts(BuildTempDir(tmp_path), CacheMounts(tmp_path / "caches"), HostConfig(), {})
    async with contextlib.AsyncExitStack() as stack:
        root = os.open(stage, os.O_PATH)
        stack.callback(os.close, root)
        await mounts.resolve_mounts(do, AsyncMock(return_value=root), str, str)
        (bound,) = (await mounts.prepare_host_config(stack)).mounts or ()
        assert (Path(bound.source) / "file").read_text() == "of the stage"


async def test_a_stored_cache_that_is_a_link_is_replaced(tmp_path: Path) -> None:
    mount = Mount("cache", {"target": "/m", "uid": str(os.getuid()), "gid": str(os.getgid())})
    (tmp_path / cache_directory_name(mount)).symlink_to(tmp_path)
    async with contextlib.AsyncExitStack() as stack:
        assert os.listdir(await CacheMounts(tmp_path).acquire(mount, stack)) == []


@pytest.mark.parametrize(("option", "expect"), [("rw", "exec"), ("ro", "ro,exec")])
async def test_a_tmpfs_mount_may_say_whether_it_is_writable(
    tmp_path: Path, option: str, expect: str
) -> None:
    do = Run(Command(("true",)), (parse_mount(f"type=tmpfs,target=/m,{option}"),))
    mounts = RunMounts(BuildTempDir(tmp_path), CacheMounts(tmp_path), HostConfig(), {})
    await mounts.resolve_mounts(do, AsyncMock(), str, str)
    assert (await mounts.prepare_host_config(contextlib.AsyncExitStack())).tmpfs == {"/m": expect}
