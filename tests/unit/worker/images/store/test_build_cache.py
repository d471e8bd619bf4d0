"""Tests which results of builds are stored, and which are forgotten."""

import asyncio
import errno
import threading
from pathlib import Path

import pytest

from worker.images.store.build_cache import BuildCache, CachedStep
from worker.images.store.index import ImageRecord, Layer

pytestmark = pytest.mark.real_time  # files are written in threads


def step(key: str, used: float = 0.0) -> CachedStep:
    layer = Layer(blob=f"sha256:{key * 64}", diff_id=f"sha256:{key * 64}", blob_size=1)
    record = ImageRecord(id=f"sha256:{key * 64}", layers=(layer,))
    return CachedStep(key=key, record=record, config=f'"{key}"', told=key, created=used, used=used)


def open_cache(directory: Path, gone: str = "") -> BuildCache:
    steps = BuildCache(directory / "steps", lambda: (directory / "settled").touch())
    steps.open(lambda record: gone not in record.id[7:] if gone else True)
    return steps


async def test_saved_build_steps_are_available_after_a_restart(tmp_path: Path) -> None:
    steps = open_cache(tmp_path)
    await steps.add(step("a"))
    assert [one.key for one in open_cache(tmp_path)] == []
    await steps.save()
    assert (tmp_path / "settled").exists()
    for known in (steps, open_cache(tmp_path)):
        found = await known.find("a", now=5.0)
        assert found is not None
        assert (found.config, found.used, found.uses) == ('"a"', 5.0, 1)
    assert await steps.find("b", now=5.0) is None


async def test_steps_with_empty_files_or_missing_layers_are_removed(tmp_path: Path) -> None:
    steps = open_cache(tmp_path)
    for key in "abc":
        await steps.add(step(key))
    await steps.save()
    (tmp_path / "steps/b").write_text("")  # a power failure can leave an empty file
    (tmp_path / "steps/.a.new").write_text("{")
    assert [one.key for one in open_cache(tmp_path, gone="c")] == ["a"]
    assert file_names(tmp_path) == ["a"]


async def test_a_step_can_be_removed_while_a_build_reads_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await (first := open_cache(tmp_path)).add(step("a"))
    await first.save()
    steps, read = open_cache(tmp_path), BuildCache._read_again
    has_read, removed = threading.Event(), threading.Event()

    def slowly(self: BuildCache, known: CachedStep) -> CachedStep | None:
        found = read(self, known)
        has_read.set()
        removed.wait(60)
        return found

    monkeypatch.setattr(BuildCache, "_read_again", slowly)
    async with asyncio.TaskGroup() as group:
        finding = group.create_task(steps.find("a", now=1e9))
        assert await asyncio.to_thread(has_read.wait, 60)  # noqa: TID251
        await steps.remove(step("a"))
        removed.set()
    assert (found := finding.result()) is not None
    assert found.config == '"a"'
    assert [one.key for one in steps] == ["a"]
    await steps.save()
    assert file_names(tmp_path) == ["a"]


async def test_a_step_that_is_removed_while_it_is_saved_does_not_return_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps, write = open_cache(tmp_path), BuildCache._write
    writing, removed = threading.Event(), threading.Event()

    def slowly(self: BuildCache, unsaved: list[CachedStep]) -> None:
        writing.set()
        removed.wait(0.1)
        write(self, unsaved)

    monkeypatch.setattr(BuildCache, "_write", slowly)
    await steps.add(step("a"))
    async with asyncio.TaskGroup() as group:
        group.create_task(steps.save())
        assert await asyncio.to_thread(writing.wait, 60)  # noqa: TID251
        await steps.remove(step("a"))
        removed.set()
    assert file_names(tmp_path) == []


def file_names(directory: Path) -> list[str]:
    return sorted(path.name for path in (directory / "steps").iterdir())


def damage(path: Path, how: str) -> None:
    data = path.read_bytes()
    path.write_bytes(data[:50] if how == "cut" else data.replace(b'"told":"', b'"told":"x'))


@pytest.mark.parametrize("how", ["cut", "changed"])
async def test_damaged_steps_are_moved_aside_and_logged_in_one_line(
    tmp_path: Path, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    steps = open_cache(tmp_path)
    for _ in range(2):
        for key in "abc":
            await steps.add(step(key))
        await steps.save()
        for key in "bc":
            damage(tmp_path / "steps" / key, how)
        caplog.clear()
        assert [one.key for one in open_cache(tmp_path)] == ["a"]
        assert len(caplog.records) == 1
        assert "2 files of the build cache are damaged" in caplog.text
    assert file_names(tmp_path) == ["a", "b.damaged", "b.damaged-2", "c.damaged", "c.damaged-2"]


async def test_the_daemon_starts_with_a_damaged_step_on_a_read_only_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    steps = open_cache(tmp_path)
    await steps.add(step("a"))
    await steps.save()
    damage(tmp_path / "steps/a", "cut")
    monkeypatch.setattr(Path, "rename", fail)
    assert list(open_cache(tmp_path)) == []


async def test_a_step_whose_file_was_damaged_later_has_to_run_again(tmp_path: Path) -> None:
    steps = open_cache(tmp_path)
    await steps.add(step("a"))
    await steps.save()
    steps = open_cache(tmp_path)
    damage(tmp_path / "steps/a", "cut")
    assert await steps.find("a", now=5.0) is None
    assert file_names(tmp_path) == ["a.damaged"]
    await steps.add(step("a"))
    assert await steps.find("a", now=5.0) is not None


async def test_a_step_that_cannot_be_read_is_not_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    steps = open_cache(tmp_path)
    await steps.add(step("a"))
    await steps.save()
    steps = open_cache(tmp_path)

    def fail(_: Path) -> bytes:
        raise OSError(errno.EIO, "the disk fails")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", fail)
        assert await steps.find("a", now=5.0) is None
        assert steps.find_by_image("aaaa") is None
        unread = open_cache(tmp_path)
        assert (len(unread), unread.unread) == (0, True)
    assert "the disk fails" in caplog.text
    assert file_names(tmp_path) == ["a"]
    assert await steps.find("a", now=5.0) is not None


async def test_images_of_steps_are_found_by_their_ids(tmp_path: Path) -> None:
    steps = open_cache(tmp_path)
    await steps.add(step("a"))
    await steps.save()
    for ref in ("aaaa", f"sha256:{'a' * 64}"):
        found = steps.find_by_image(ref)
        assert found is not None
        assert found.config == '"a"'
    assert [steps.find_by_image(ref) for ref in ("a", "b", "box")] == [None, None, None]
    with steps.pin_layers(step("b")):
        assert steps.find_by_image("bb") == step("b")
    assert steps.find_by_image("bb") is None


async def test_the_last_use_of_a_frequently_used_step_is_saved(tmp_path: Path) -> None:
    """A step that every build uses must not look old after a restart of the daemon."""
    steps = open_cache(tmp_path)
    await steps.add(step("a"))
    await steps.save()
    for now in range(300, 1300, 300):
        await steps.find("a", now=now)
        await steps.save()
    [found] = open_cache(tmp_path)
    assert found.used == 900


async def test_steps_are_saved_later_if_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = open_cache(tmp_path)
    await steps.add(step("a"))
    with monkeypatch.context() as patch:
        patch.setattr(
            steps, "_write", lambda _: (_ for _ in ()).throw(OSError(errno.ENOSPC, "full"))
        )
        with pytest.raises(OSError, match="full"):
            await steps.save()
    await steps.save()
    assert [one.key for one in open_cache(tmp_path)] == ["a"]
