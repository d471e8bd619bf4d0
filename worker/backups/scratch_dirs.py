"""Provides temporary directories on the file system of the volumes."""

import contextlib
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

from common.asyncio_tasks import run_in_thread_shielded
from common.disk.remove_tree import remove_tree
from worker.engine.engine import Engine


def scratch_root(engine: Engine) -> Path:
    """Return the directory that contains them. It may not exist yet.

    Its name is that of a volume that is being removed, so each release deletes it when it starts.
    """
    return engine.volumes.root / ".0.removing"


@contextlib.asynccontextmanager
async def scratch_directory(engine: Engine, prefix: str) -> AsyncIterator[Path]:
    """Yield an empty directory, and remove it afterwards. Its path has no symbolic link."""
    made: list[Path] = []  # also known if the caller is cancelled while the thread runs

    def create() -> None:
        scratch_root(engine).mkdir(mode=0o700, parents=True, exist_ok=True)
        made.append(Path(tempfile.mkdtemp(prefix=prefix, dir=scratch_root(engine))).resolve())

    try:
        await run_in_thread_shielded(create)
        yield made[0]
    finally:
        for directory in made:
            await run_in_thread_shielded(remove_tree, directory)
