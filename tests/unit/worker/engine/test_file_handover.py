"""Tests that a writable layer is handed on exactly once, wherever the daemon dies."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from common.disk import atomic_files
from common.errors import Unavailable
from worker.engine.file_handover import FileHandover
from worker.engine.model.container_store import ContainerStore
from worker.runtime import syscalls

pytestmark = pytest.mark.real_time


def container(disk, name):
    (disk.directory(name) / "upper").mkdir(parents=True)
    (disk.directory(name) / "upper/rows").write_text(name)
    return SimpleNamespace(
        id=name, name=name, record=None, lock=asyncio.Lock(), has_process=False, removed=False
    )


@pytest.fixture
def disk(tmp_path):
    disk = ContainerStore(tmp_path)
    disk.save_record = Mock()
    return disk


@pytest.mark.parametrize("steps", range(5))
async def test_an_interrupted_handover_is_completed(disk, monkeypatch, steps):
    old, new = container(disk, "old"), container(disk, "new")
    handover, left = FileHandover(disk, Mock(), Mock(), Mock()), iter(range(steps))

    def counted(function):
        def call(*arguments, **keys):
            if next(left, None) is None:
                raise OSError("the daemon has died")
            function(*arguments, **keys)

        return call

    with monkeypatch.context() as patch:
        for module, name in (
            (atomic_files, "replace"),
            (atomic_files, "sync_directory"),
            (syscalls, "exchange_paths"),
        ):
            patch.setattr(module, name, counted(getattr(module, name)))
        with pytest.raises(OSError, match="died"):
            await handover.take_layer(old, new)
    has_files = (disk.directory("new") / "upper/rows").read_text() == "old"
    assert await handover.has_inherited(new) is has_files

    for _ in range(2):
        await handover.take_layer(old, new)
        assert (disk.directory("new") / "upper/rows").read_text() == "old"


async def test_a_running_container_keeps_its_files(disk):
    old, new = container(disk, "old"), container(disk, "new")
    old.has_process = True
    with pytest.raises(Unavailable):
        await FileHandover(disk, Mock(), Mock(), Mock()).take_layer(old, new)
    assert (disk.directory("old") / "upper/rows").read_text() == "old"
