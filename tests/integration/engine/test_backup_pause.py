"""Tests the pause of a backup with real containers, and with both versions of cgroups."""

import asyncio
import contextlib
import functools
import os
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from common.errors import ShoalError
from common.model.container import HostConfig
from common.model.task import SECOND, HealthConfig
from tests.support import waiting
from tests.support.fakes.fake_node import EngineNode, engine_node
from tests.support.inside import begin, inside
from worker.backups import staging, staging_copy
from worker.backups.container_pause import PauseInterrupted, PauseLimitExceeded, run_while_paused
from worker.backups.scratch_dirs import scratch_root
from worker.backups.staging import stage_volumes
from worker.engine.engine import Engine
from worker.runtime import cgroups

pytestmark = pytest.mark.root
ROOTS = [cgroups.ROOT, *filter(os.path.isdir, [f"{cgroups.ROOT}/unified"])]
WRITER = "trap 'exit 7' TERM; while :; do echo >>/a/count; echo >>/b/count; done"
BOTH = HostConfig(binds=("aa:/a", "bb:/b"))


@pytest.fixture(params=ROOTS, ids=os.path.basename)
async def node(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[EngineNode]:
    async with engine_node(tmp_path, request.param) as node:
        yield node


until = functools.partial(waiting.until, deadline_s=20)


async def writer(node: EngineNode, **fields: object) -> str:
    ref = await begin(node, WRITER, BOTH, **fields)
    await until((node.engine.volumes.path("bb") / "count").exists)
    return ref


async def writes_again(node: EngineNode) -> None:
    count = node.config.state_dir / "volumes/aa/_data/count"
    size = count.stat().st_size
    await until(lambda: count.stat().st_size > size)


def is_frozen(node: EngineNode, ref: str) -> bool:
    hierarchy = cgroups.detect(str(node.config.cgroup_root))
    return hierarchy.is_frozen(f"{node.config.cgroup_parent}/{ref}")


@contextlib.asynccontextmanager
async def pause(engine: Engine) -> AsyncIterator[list[object]]:
    """Keep the writers of volume aa paused. Afterwards, the list has the result or the error."""
    begun, done, result = asyncio.Event(), asyncio.Event(), []

    async def work() -> None:
        begun.set()
        await done.wait()

    async def run() -> None:
        result.extend(
            await asyncio.gather(run_while_paused(engine, ["aa"], 50, work), return_exceptions=True)
        )

    async with asyncio.TaskGroup() as group:
        group.create_task(run())
        await until(begun.is_set)
        yield result
        done.set()


async def test_volumes_are_copied_at_one_moment(node: EngineNode) -> None:
    await writer(node)
    for _ in range(3):
        async with stage_volumes(node.engine, ["aa", "bb"], 30) as copy:
            await writes_again(node)
            first, second = ((copy.directory / v / "count").stat().st_size for v in ("aa", "bb"))
            assert first - second in (0, 1)
            assert copy.paused_s > 0
            assert not copy.has_links
    assert os.listdir(scratch_root(node.engine)) == []


async def test_only_running_writers_are_paused(node: EngineNode) -> None:
    engine, own = node.engine, await writer(node)
    reader = await begin(node, "sleep 100", HostConfig(binds=("aa:/a:ro", "bb:/b")))
    by_path = await begin(node, "sleep 100", HostConfig(binds=(f"{engine.volumes.path('aa')}:/a",)))
    await engine.pause(own)
    async with pause(engine):
        assert [is_frozen(node, ref) for ref in (own, reader, by_path)] == [True, False, True]
        assert engine.find(by_path).state == "running"
    assert [is_frozen(node, ref) for ref in (own, reader, by_path)] == [True, False, False]
    async with stage_volumes(engine, ["aa"], 0) as copy:
        assert copy.paused_s == 0
    await engine.kill(by_path)
    async with stage_volumes(engine, ["aa"], 1e-6) as copy:  # without a pause, there is no limit
        assert copy.paused_s == 0


@pytest.mark.parametrize("verb", ["stop", "kill", "pause", "start"])
async def test_a_request_comes_before_the_pause_and_spoils_the_copy(
    node: EngineNode, verb: str
) -> None:
    engine, ref = node.engine, await writer(node)
    async with pause(engine) as result, asyncio.timeout(20):
        if verb == "start":  # this container has ended again before the pause ends
            await inside(node, "echo >/a/other", BOTH)
        else:
            await getattr(engine, verb)(ref)
    assert isinstance(result[0], PauseInterrupted)
    assert is_frozen(node, ref) == (verb == "pause")
    assert engine.find(ref).exit_code == {"stop": 7, "kill": 137}.get(verb, 0)


async def test_exec_waits_and_no_health_check_fails(node: EngineNode) -> None:
    """A check is under way when the pause begins, and its timeout ends during the pause."""
    script = "if rm /a/slow; then sleep 100; fi"
    check = HealthConfig(
        test=("CMD-SHELL", script), interval=SECOND // 20, timeout=2 * SECOND, retries=1
    )
    engine, container = node.engine, node.engine.find(await writer(node))
    checked = engine.find(await begin(node, "sleep 100", BOTH, healthcheck=check))
    await until(lambda: checked.health == "healthy")
    (slow := engine.volumes.path("aa") / "slow").touch()
    await until(lambda: not slow.exists())
    async with asyncio.TaskGroup() as group, pause(engine) as result:
        running = group.create_task(
            engine.execs.run_and_capture(container, ("echo", "hello"), 40, 100)
        )
        await until(lambda: not any(one.container is checked for one in engine.execs.running()))
        assert not running.done()
    assert running.result() == (0, b"hello\n")
    assert isinstance(result[0], float)
    ended = engine.health_check_counts.ended
    await until(lambda: engine.health_check_counts.ended > ended)
    assert (engine.health_check_counts.failed, checked.health) == (0, "healthy")


def hang_in_the_pause(node: EngineNode, ref: str, monkeypatch: pytest.MonkeyPatch) -> None:
    update = staging_copy.StagingCopy.copy_changes

    def slowly(copy: staging_copy.StagingCopy, in_use: object) -> None:
        if node.engine.freezer.are_backups_blocked(node.engine.find(ref)):
            copy.stop.wait(50)
        update(copy, in_use)

    monkeypatch.setattr(staging_copy.StagingCopy, "copy_changes", slowly)


async def test_a_pause_that_is_too_short_is_an_error_with_advice(
    node: EngineNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    hang_in_the_pause(node, await writer(node), monkeypatch)
    advice = r"pause of 0\.3s.*shoal.backup.pause=10s.*shoal.backup.before.*shoal.backup.pause=0s"
    with pytest.raises(ShoalError, match=advice):
        async with stage_volumes(node.engine, ["aa"], 0.3):
            pytest.fail("the copy was used")
    await writes_again(node)
    assert os.listdir(scratch_root(node.engine)) == []


@pytest.mark.parametrize(("passes", "fits"), [((90, 12, 12), False), ((90, 40, 15, 6), True)])
async def test_nothing_is_frozen_for_a_copy_that_cannot_fit(node, monkeypatch, passes, fits):
    await writer(node)
    times = [moment for seconds in passes for moment in (0, seconds)]
    monkeypatch.setattr(staging, "time", Mock(monotonic=Mock(side_effect=times)))
    monkeypatch.setattr(staging, "run_while_paused", paused := AsyncMock())
    with contextlib.nullcontext() if fits else pytest.raises(PauseLimitExceeded, match="pause=24s"):
        async with stage_volumes(node.engine, ["aa"], 10):
            pass
    assert paused.called == fits


async def test_a_cancellation_leaves_nothing(
    node: EngineNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    ref = await writer(node)
    hang_in_the_pause(node, ref, monkeypatch)
    async with asyncio.timeout(20), asyncio.TaskGroup() as group:
        copying = group.create_task(stage_volumes(node.engine, ["aa"], 50).__aenter__())
        await until(lambda: is_frozen(node, ref))
        copying.cancel()
    assert not is_frozen(node, ref)
    assert os.listdir(scratch_root(node.engine)) == []


async def test_what_is_left_of_a_removed_volume_is_no_copy(
    node: EngineNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.engine.volumes.create("aa")
    update, loop = staging_copy.StagingCopy.copy_changes, asyncio.get_running_loop()

    def removing(copy: staging_copy.StagingCopy, in_use: object) -> None:
        update(copy, in_use)
        asyncio.run_coroutine_threadsafe(node.engine.volumes.remove("aa"), loop).result()

    monkeypatch.setattr(staging_copy.StagingCopy, "copy_changes", removing)
    with pytest.raises(ShoalError, match="aa was removed or replaced"):
        async with stage_volumes(node.engine, ["aa"], 0):
            pytest.fail("the copy was used")


async def doomed(base: str, root: str, group: str, limit_s: str, number: str) -> None:
    """Be a daemon that gets the signal `number` after it has copied everything in the pause."""
    engine = EngineNode(Path(base), 100, group, root).engine
    await engine.open()
    update = staging_copy.StagingCopy.copy_changes

    def fatally(copy: staging_copy.StagingCopy, in_use: object) -> None:
        update(copy, in_use)
        if engine.freezer.are_backups_blocked(engine.list()[0]):
            os.write(1, b"paused\n")
            os.killpg(0, int(number))

    staging_copy.StagingCopy.copy_changes = fatally
    try:
        async with stage_volumes(engine, ["aa"], float(limit_s)):
            os.write(1, b"used\n")
    except ShoalError as error:
        os.write(1, str(error).encode())
    await engine.close()


@pytest.mark.long_matrix
@pytest.mark.parametrize(("number", "limit_s"), [(signal.SIGKILL, 500), (signal.SIGSTOP, 2)])
async def test_the_pause_ends_without_the_daemon(
    node: EngineNode, tmp_path: Path, number: int, limit_s: float
) -> None:
    await writer(node)
    await node.engine.close()
    given = (tmp_path, node.config.cgroup_root, node.config.cgroup_parent, limit_s, int(number))
    daemon = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, *map(str, given),
        stdout=asyncio.subprocess.PIPE, start_new_session=True,
    )  # fmt: skip
    try:
        assert await daemon.stdout.readline() == b"paused\n"
        await writes_again(node)
        if number == signal.SIGSTOP:
            daemon.send_signal(signal.SIGCONT)
            assert b"within the pause of 2s" in await daemon.stdout.read()
        else:
            assert os.listdir(scratch_root(node.engine))
    finally:
        if daemon.returncode is None:
            daemon.kill()
        await daemon.wait()
        await node.restart()
    assert sorted(os.listdir(node.engine.volumes.root)) == ["aa", "bb"]


if __name__ == "__main__":
    asyncio.run(doomed(*sys.argv[1:]))


async def test_uploads_need_no_room_while_no_file_is_open(node, monkeypatch):
    monkeypatch.setattr(staging_copy, "COLD_BUDGET", 0)
    await begin(node, "sleep 100", HostConfig(binds=("aa:/a",)))
    (photo := node.engine.volumes.path("aa") / "photo").write_text("of today")
    os.utime(photo, (photo.stat().st_mtime - 60,) * 2)
    async with stage_volumes(node.engine, ["aa"], 30) as copy:
        assert photo.samefile(copy.directory / "aa/photo")
