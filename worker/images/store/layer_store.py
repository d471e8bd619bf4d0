"""Unpacks layers into the store. A layer appears in the store only when it is complete."""

import asyncio
import os
import shutil
import sys
from collections import deque
from pathlib import Path

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.errors import Invalid, Unavailable
from worker.images.store.content_store import ContentStore, translate_disk_full
from worker.images.store.singleflight import Report, SingleFlight
from worker.images.tar.tar_reader import max_unpacked_bytes
from worker.images.tar.unpack import LayerTooLarge, UnpackResult, unpack

# Layers above these limits are unpacked by a separate process. It takes 0.1 s to start, but does
# not block the daemon's event loop through Python's global lock.
_THREAD_LIMIT = 4 * 1024 * 1024  # largest packed layer that is unpacked in a thread, in bytes
_THREAD_LIMIT_PLAIN = 4 * _THREAD_LIMIT  # the same for one that is not compressed
# maximum unpacked size in a thread, in bytes; a separate process unpacks larger layers
_THREAD_MOST = 16 * _THREAD_LIMIT
_RECENT = 256
_AT_ONCE = min(4, max(2, os.cpu_count() or 1))


class LayerStore:
    """Unpacks blobs of the store into layers."""

    def __init__(self, store: ContentStore) -> None:
        self._store = store
        self._flights: SingleFlight[None] = SingleFlight()
        self._slots = asyncio.Semaphore(_AT_ONCE)
        # The blob and diff id of recently unpacked layers, which may not be in the index yet.
        self._recent = deque[tuple[str, str]](maxlen=_RECENT)

    @property
    def is_unpacking(self) -> bool:
        return len(self._flights) > 0

    def is_unpacked(self, blob: str, diff_id: str) -> bool:
        """Whether the layer exists, and the blob with the digest `blob` is known to contain it."""
        indexed = (one for record in self._store.index.images.values() for one in record.layers)
        return self._store.has_layer(diff_id) and (
            blob == diff_id
            or (blob, diff_id) in self._recent
            or any(one.blob == blob and one.diff_id == diff_id for one in indexed)
        )

    async def ensure_unpacked(self, blob: Path, diff_id: str, report: Report) -> None:
        """Unpack a blob if the layer `diff_id` is missing, or has come from another blob.

        Raises the same errors as `unpack`.
        """
        digest = f"sha256:{blob.name}"

        async def work(tell: Report) -> None:
            if self.is_unpacked(digest, diff_id):
                return
            tell({"status": "Extracting"})
            found = await self.unpack(blob, diff_id)
            assert found.diff_id == diff_id
            self._recent.append((digest, diff_id))

        if not self.is_unpacked(digest, diff_id):
            await self._flights.run(f"{digest} {diff_id}", work, report)

    async def unpack(self, blob: Path, expected: str = "") -> UnpackResult:
        """Unpack a blob, and store its files as a layer.

        The layer's name is the resulting diff id. Raises Unavailable. Raises Invalid if the layer
        is corrupt, or if its diff id is not `expected`.
        """
        temporary = self._store.temporary_path("layers")
        files = temporary / "fs"
        try:
            with translate_disk_full(self._store.directory):
                async with self._slots:
                    await run_in_thread_shielded(_fresh, files)
                    done = await self._run(blob, files, is_plain=expected == f"sha256:{blob.name}")
                if expected and done.diff_id != expected:
                    raise Invalid(
                        f"a layer unpacks to {done.diff_id}, but the image's configuration says "
                        f"{expected}: the image is damaged or forged"
                    )
                await run_in_thread_shielded(
                    self._store.commit_layer, temporary, done.diff_id, done.size
                )
        except OSError as error:
            raise Unavailable(
                f"a layer could not be unpacked: {error.strerror or error}"
            ) from error
        finally:
            await run_in_thread_shielded(shutil.rmtree, temporary, True)
        return done

    async def close(self) -> None:
        await self._flights.close()

    async def _run(self, blob: Path, files: Path, *, is_plain: bool) -> UnpackResult:
        size = (await read_in_thread(blob.stat)).st_size
        limit = max_unpacked_bytes(size)
        if size <= (_THREAD_LIMIT_PLAIN if is_plain else _THREAD_LIMIT):
            try:
                return await run_in_thread_shielded(unpack, blob, files, _THREAD_MOST)
            except LayerTooLarge:
                await run_in_thread_shielded(_fresh, files)
        return await self._run_program(blob, files, limit)

    async def _run_program(self, blob: Path, files: Path, limit: int) -> UnpackResult:
        argv = [sys.executable, "-m", "worker.images.tar.unpack", str(blob), str(files), str(limit)]
        program = await asyncio.create_subprocess_exec(
            *argv,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            cwd=Path(__file__).parents[3],
        )
        try:
            out, complaint = await program.communicate()
        except asyncio.CancelledError:
            program.kill()
            await program.wait()
            raise
        return _outcome(program.returncode, out.decode(), complaint.decode(errors="replace"))


def _outcome(code: int | None, out: str, complaint: str) -> UnpackResult:
    """Return the result of `python -m worker.images.tar.unpack`. Raises Invalid, OSError."""
    last = complaint.strip().splitlines()[-1] if complaint.strip() else f"exit code {code}"
    if code == 0:
        diff_id, size = out.split()
        return UnpackResult(diff_id, int(size))
    if code == 3:
        raise Invalid(last)
    number, _, text = last.partition(" ")
    if code == 4 and number.isdigit():
        raise OSError(int(number), text)
    raise OSError(last)


def _fresh(files: Path) -> None:
    shutil.rmtree(files.parent, ignore_errors=True)
    files.mkdir(parents=True, mode=0o755)
    files.chmod(0o755)
