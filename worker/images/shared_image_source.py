"""Reads the files of a shared image from the nodes of the cluster, in place of a registry."""

import hashlib
import os
import shutil
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TypeVar

import aiohttp

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.docker.image_reference import SHARED_LOST, Reference
from common.errors import Invalid, NotFound, ShoalError, Unavailable, describe_error
from common.protocol.layer_peers import ImagePeer
from common.reason_codes import Reason
from worker.images.registry.blob_writer import open_partial_blob, receive_blob
from worker.images.registry.peer_layer_fetcher import Ask
from worker.images.registry.registry_client import read_limited_body
from worker.images.store import manifest as manifests
from worker.images.store.content_store import DiskFull, translate_disk_full
from worker.images.store.manifest import Descriptor
from worker.images.store.singleflight import Report

T = TypeVar("T")
_REASONS_MAX = 3  # number of nodes whose failure an error names


class SharedImageSource:
    """An `ImageSource` that takes each file from this node, or from the first node that has it.

    Every file is checked by its digest, so a node with a corrupt copy is passed over.
    """

    def __init__(
        self,
        *,
        reference: Reference,
        nodes: Sequence[ImagePeer],
        ask: Ask,
        local: Callable[[str], Path | None],
    ) -> None:
        """`local` returns this node's undamaged file with a digest. It is called in a thread."""
        self._reference = reference
        self._nodes = list(nodes)
        self._ask = ask
        self._local = local
        self._manifests: dict[str, bytes] = {}  # a manager reads them first, and then keeps them

    async def resolve_digest(self, target: str) -> str:
        return ""  # so that callers ask for the manifest, which shows whether a node has the image

    async def manifest(self, target: str) -> tuple[str, bytes]:
        self._manifests[target] = await self._small(target, manifests.MAX_MANIFEST)
        return target, self._manifests[target]

    async def read_blob(self, descriptor: Descriptor) -> bytes:
        return await self._small(descriptor.digest, manifests.MAX_CONFIG)

    async def download_blob(self, descriptor: Descriptor, path: Path, report: Report) -> None:
        if own := await read_in_thread(self._local, descriptor.digest):
            await run_in_thread_shielded(_link, own, path)
            return
        if data := self._manifests.get(descriptor.digest):
            await run_in_thread_shielded(_write, data, path)
            return

        async def from_node(node: ImagePeer) -> None:
            growing = await open_partial_blob(path, descriptor)
            try:
                if not growing.is_complete:
                    async with self._ask(node, descriptor.digest, growing.size, True) as response:
                        await receive_blob(response, growing, "it", report)
                _check(growing.digest, descriptor.digest)
            except BaseException:
                # The next node must not continue what a node with a corrupt copy has begun.
                await run_in_thread_shielded(lambda: path.unlink(missing_ok=True))
                raise
            finally:
                await run_in_thread_shielded(growing.close)

        await self._from_any(from_node)

    async def _small(self, digest: str, limit: int) -> bytes:
        own = await read_in_thread(self._local, digest)
        if own is not None and (await read_in_thread(own.stat)).st_size <= limit:
            return await read_in_thread(own.read_bytes)

        async def from_node(node: ImagePeer) -> bytes:
            async with self._ask(node, digest, 0, True) as response:
                data = await read_limited_body(response, limit, digest)
            _check(f"sha256:{hashlib.sha256(data).hexdigest()}", digest)
            return data

        return await self._from_any(from_node)

    async def _from_any(self, read: Callable[[ImagePeer], Awaitable[T]]) -> T:
        """Raises DiskFull, NotFound if all nodes lack the file, and else Unavailable."""
        reasons = []
        for node in tuple(self._nodes):
            try:
                return await read(node)
            except DiskFull:
                raise
            except (ShoalError, aiohttp.ClientError, TimeoutError, OSError) as error:
                # A node that is down would otherwise delay each file.
                self._nodes.sort(key=node.__eq__)
                if not isinstance(error, NotFound):
                    reasons.append(f"{node.address}: {describe_error(error)}")
        text = f"{SHARED_LOST} {self._reference.familiar_name}"
        if reasons:
            raise Unavailable(
                f"{text} now ({'; '.join(reasons[:_REASONS_MAX])})", reason=Reason.SHARED_IMAGE_LOST
            )
        raise NotFound(
            f"{text}; deploy its stack again, or share the image again",
            reason=Reason.SHARED_IMAGE_LOST,
        )


def _check(found: str, wanted: str) -> None:
    if found != wanted:
        raise Invalid(f"its copy of {wanted[:19]} is damaged")


def _write(data: bytes, target: Path) -> None:
    target.unlink(missing_ok=True)  # it may be a link to another file
    with translate_disk_full(target.parent):
        target.write_bytes(data)


def _link(source: Path, target: Path) -> None:
    """Give a file a second name, or copy it if its file system cannot do that."""
    target.unlink(missing_ok=True)
    with translate_disk_full(target.parent):
        try:
            os.link(source, target)
        except OSError:
            shutil.copyfile(source, target)
