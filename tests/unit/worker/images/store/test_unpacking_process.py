"""Tests whether the daemon or a child process unpacks a layer, and how both report errors.

The daemon itself only unpacks small layers.
"""

import errno
import io
import os
import tarfile
from pathlib import Path

import pytest

from common.errors import Unavailable
from worker.images.store import layer_store
from worker.images.store.content_store import ContentStore, DiskFull
from worker.images.store.layer_store import LayerStore


@pytest.mark.real_time
async def test_a_small_archive_with_much_content_is_unpacked_by_a_child_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layer_store, "_THREAD_MOST", 20_000)
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for number in range(20):
            tar.addfile(tarfile.TarInfo(f"f{number}"))
        info = tarfile.TarInfo("last")
        info.size = 30_000
        tar.addfile(info, io.BytesIO(bytes(info.size)))
    (tmp_path / "layer").write_bytes(out.getvalue())
    programs = []

    class Watched(LayerStore):
        async def _run_program(
            self, blob: Path, files: Path, limit: int
        ) -> layer_store.UnpackResult:
            programs.append(os.listdir(files))
            return await super()._run_program(blob, files, limit)

    store = ContentStore(tmp_path / "store")
    store.open()
    done = await Watched(store).unpack(tmp_path / "layer")
    assert programs == [[]]  # the program starts with an empty directory
    assert done.size == info.size
    assert store.has_layer(done.diff_id)


@pytest.mark.real_time
@pytest.mark.parametrize("by_child", [False, True])
@pytest.mark.parametrize(
    ("code", "error", "says"),
    [
        (errno.EMFILE, Unavailable, "a layer could not be unpacked: the reason"),
        (errno.ENOSPC, DiskFull, "no space left"),
    ],
)
async def test_a_fault_of_the_machine_is_reported_as_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch,
    by_child: bool, code: int, error: type[Exception], says: str,
) -> None:  # fmt: skip
    """Tasks are only tried again after this error."""

    def fail(*_: object) -> layer_store.UnpackResult:
        if by_child:
            return layer_store._outcome(4, "", f"{code} the reason\n")
        raise OSError(code, "the reason")

    monkeypatch.setattr(layer_store, "unpack", fail)
    (tmp_path / "layer").write_bytes(b"")
    store = ContentStore(tmp_path / "store")
    store.open()
    with pytest.raises(error, match=says):
        await LayerStore(store).unpack(tmp_path / "layer")
