"""Opens the data that earlier releases have stored."""

import contextlib
import functools
import io
import lzma
import os
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from common.clock import SystemClock
from manager.force_new_cluster import load_stored_state
from manager.raft.keyring import KeyWrapper
from manager.raft.storage import FileStorage
from manager.store.store import View
from node.membership.credentials.identity import IdentityFiles
from tests.support.fakes.fake_shim import Kept, fake_engine
from tests.support.paths import DATA
from worker.engine.engine import Engine
from worker.runtime import state_file

RELEASES = sorted(DATA.glob("release-*"))
ATTRIBUTE = "SCHILY.xattr."  # begins the headers of extended attributes in an archive


@functools.lru_cache(maxsize=2 * len(RELEASES))
def decompressed(archive: Path) -> bytes:
    return lzma.decompress(archive.read_bytes())


def unpack(archive: Path, directory: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(decompressed(archive))) as tar:
        # Debian 12's Python 3.11.2 has no filters, and newer ones warn without one.
        tar.extraction_filter = getattr(tarfile, "tar_filter", None)
        tar.extractall(directory)
        for member in tar:
            for key, value in member.pax_headers.items():
                if key.startswith(ATTRIBUTE):
                    data = value.encode(errors="surrogateescape")
                    os.setxattr(directory / member.name, key.removeprefix(ATTRIBUTE), data)


async def stored_objects(state: Path, guard: KeyWrapper | None = None) -> View:
    files = IdentityFiles(state)
    found = files.load(guard)
    assert found is not None
    disk = FileStorage(files.raft_directory, found[0].raft_id, keyring=files.keyring)
    return await load_stored_state(disk, SystemClock())


@contextlib.asynccontextmanager
async def opened_engine(state: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    """Start the engine as after an upgrade of the daemon while containers run."""
    kept = Kept()
    for directory in (state / "containers").iterdir():
        if (known := state_file.load(str(directory))) is not None:
            kept.running[directory.name] = {
                "container": directory.name,
                "running": True,
                "pid": known.pid,
                "started_ns": known.started_ns,
            }
    engine = fake_engine(state.parent, kept, monkeypatch)
    await engine.open()
    try:
        yield engine
    finally:
        await engine.close()
