"""Sends a file or directory of a snapshot to a client."""

import contextlib
import os
from collections.abc import AsyncGenerator
from functools import partial
from pathlib import Path
from typing import IO

from common.errors import Conflict
from common.protocol.exec import BackupDownload
from worker.backups.restic import Restic
from worker.backups.restic_container import ResticRunner
from worker.backups.scratch_dirs import scratch_directory
from worker.backups.snapshot_extraction import extract_snapshot
from worker.engine.filesystem import tar_writer
from worker.engine.filesystem.tar_pipe import stream_from_thread
from worker.volumes.single_path_restore import is_sqlite


async def download_from_snapshot(
    host: ResticRunner, wanted: BackupDownload
) -> AsyncGenerator[bytes, None]:
    """Yield a tar. All files are restored first, so a damaged backup gives the client nothing."""
    async with scratch_directory(host.engine, "download-") as scratch:
        top = scratch / wanted.snapshot.name
        await extract_snapshot(Restic(host, wanted.repository), wanted.snapshot, top, wanted.path)
        chunks = stream_from_thread(partial(_pack, top / wanted.path))
        async with contextlib.aclosing(chunks):
            async for chunk in chunks:
                yield chunk


def _pack(path: Path, out: IO[bytes]) -> None:
    for journal in (Path(f"{path}-wal"), Path(f"{path}-journal")) if is_sqlite(path) else ():
        if os.path.lexists(journal) and journal.lstat().st_size:
            raise Conflict(f"{path.name} is incomplete without {journal.name}; copy its directory")
    root = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        tar_writer.pack(root, f"/{path.name}", out, frozenset())
    finally:
        os.close(root)
