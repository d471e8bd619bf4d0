"""Sends this node's layers to other nodes, even while they are still being downloaded."""

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Callable
from pathlib import Path

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import NotFound, Unavailable
from worker.images.store.content_store import ContentStore
from worker.images.store.singleflight import SingleFlight

# Another node may ask for a layer a moment before this node begins to download it. So such a
# request waits for the beginning of the download, for at most this many seconds.
BEGIN_S = 3.0
_CHUNK = 256 * 1024


class PeerLayerServer:
    """Reads layers for other nodes.

    This node may still be downloading the layer, so its digest is not checked here. The receiver
    has to check the digest.
    """

    def __init__(
        self, store: ContentStore, downloads: SingleFlight[None], shared: Callable[[str], Path]
    ) -> None:
        """`shared` returns the path at which a manager keeps a file of a shared image."""
        self._shared = shared
        self._store = store
        self._downloads = downloads

    async def read(self, digest: str, offset: int, *, whole: bool) -> AsyncGenerator[bytes, None]:
        """Yield the contents of a layer from byte `offset` on.

        Raises NotFound before the first byte if the layer is not on this node. With `whole`, also
        raises NotFound if the layer is not complete yet. Raises Unavailable if this node's own
        download of the layer fails.
        """
        if not self._store.has_blob(digest) and not self._shared(digest).exists():
            try:
                async with asyncio.timeout(BEGIN_S):
                    if whole:
                        raise TimeoutError
                    await self._downloads.wait_until_started(digest)
            except TimeoutError as error:
                raise NotFound(f"layer {digest} is not on this node") from error
        news = asyncio.Event()
        with self._downloads.watch(digest, news.set) as coming, contextlib.ExitStack() as opened:
            file = -1
            while True:
                news.clear()
                over = coming is None or coming.done()
                if file < 0:
                    file = await run_in_thread_shielded(self._open, digest, opened)
                if file >= 0 and (
                    chunk := await run_in_thread_shielded(os.pread, file, _CHUNK, offset)
                ):
                    offset += len(chunk)
                    yield chunk
                elif over:
                    break
                else:
                    await news.wait()
        if file < 0 or (coming is not None and (coming.cancelled() or coming.exception())):
            raise Unavailable(f"layer {digest} could not be downloaded on this node either")

    def _open(self, digest: str, opened: contextlib.ExitStack) -> int:
        partial = [self._store.partial_blob_path(digest)] if digest in self._downloads else []
        for path in (self._shared(digest), *partial, self._store.blob_path(digest)):
            try:
                file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                continue
            opened.callback(os.close, file)
            return file
        return -1
