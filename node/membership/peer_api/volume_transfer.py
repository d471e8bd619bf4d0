"""Transfers the files of a volume between two nodes, if the leader moves the volume."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Protocol

import aiohttp
from aiohttp import web

from common.wire import rpc
from common.wire.transport_compat import abort

PATH = "/volumes/{move}"
IDLE_S = 60.0  # a transfer is cancelled if no byte moves for this long


class VolumeReader(Protocol):
    """The type of `worker.volumes.move_sender.VolumeMoveSender.stream_volume`."""

    def __call__(self, move_id: str, peer: str) -> AsyncGenerator[bytes, None]: ...


async def send_volume(read: VolumeReader, request: web.Request, node_id: str) -> web.StreamResponse:
    """Send a volume to the node `node_id`. Raises NotFound unless it is offered to that node."""
    pieces = read(request.match_info["move"], node_id)
    async with contextlib.aclosing(pieces):
        first = await anext(pieces, b"")
        response = web.StreamResponse()
        await response.prepare(request)
        try:
            await _write(response, first)
            async for piece in pieces:
                await _write(response, piece)
        # The status was sent already, so only a broken connection can show the error.
        except TimeoutError:
            abort(request.transport)
            raise ConnectionResetError(f"the caller read nothing for {IDLE_S:g} s") from None
    await response.write_eof()
    return response


async def _write(response: web.StreamResponse, piece: bytes) -> None:
    async with asyncio.timeout(IDLE_S):
        await response.write(piece)


def download_volume(
    client: rpc.Client, node_id: str, address: str, move_id: str
) -> contextlib.AbstractAsyncContextManager[aiohttp.ClientResponse]:
    """Request the volume that node `node_id` offers for the move `move_id`.

    The caller has to read the body of the response. Raises ShoalError.
    """
    return client.download(address, f"/volumes/{move_id}", host=node_id, idle_s=IDLE_S)
