"""Finds out whether this machine is a copy of one that still runs, and tells that one.

A cloned machine or a restored snapshot has the identity of a node, but usually not its address. So
a node asks at the address that it has lost. If another machine answers there with this node's own
certificate, this one is the copy. It then stays out of the cluster, also when the original is off.
"""

import asyncio
import contextlib
import logging
import ssl

import msgspec
from aiohttp import web

from common.crypto.tls import Identity
from common.errors import Forbidden, ShoalError, Unavailable
from common.model.node import HAS_COPY
from common.wire import rpc
from manager.dispatcher.liveness.tcp_probe import accepts_connections

log = logging.getLogger(__name__)

PATH = "/copy"
FILE = "copy-of"  # in the directory of the membership; contains the original's address
CONNECT_S = 1.0  # short, because a node that has really moved waits this long
ANSWER_S = 10.0
NOTIFY_INTERVAL_S = 5.0  # seconds between two calls of a copy to its original
FORGET_S = 4 * NOTIFY_INTERVAL_S


class CloneNotice(msgspec.Struct, frozen=True, kw_only=True):
    """The call of a copy. The answer is `true` if the caller has reached itself."""

    daemon: str  # random; a router may forward a node's old address to the node itself
    leaves: bool = False


class CloneDetector:
    """Asks for the original of this machine, and answers the calls of its copies."""

    def __init__(self, node_id: str, daemon: str) -> None:
        self._node_id = node_id
        self._daemon = daemon
        self._copy = ""  # address of the copy that called last
        self._until = 0.0

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return a sentence if a copy of this machine has called lately."""
        if not self._copy or asyncio.get_running_loop().time() >= self._until:
            return ()
        return (
            f"{HAS_COPY}: the machine at {self._copy} is a copy (clone or "
            "snapshot) of this node, and is kept out; run there: shoal swarm leave --force",
        )

    def record_clone(self, address: str) -> None:
        """Warn for a while of a copy at `address`. "" ends the warning."""
        before = self.warnings
        # The managers store each new text, so several copies are named one after the other.
        if not before or address in ("", self._copy):
            self._copy, self._until = address, asyncio.get_running_loop().time() + FORGET_S
        if self.warnings and not before:
            log.warning("%s", *self.warnings)

    async def handle_notice(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        """Take a `CloneNotice`. Raises Forbidden unless the caller has this node's identity."""
        if caller.node_id != self._node_id:
            raise Forbidden("only a copy of this node may send this request")
        try:
            call = msgspec.json.decode(await request.read(), type=CloneNotice)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            raise web.HTTPBadRequest from None
        if call.daemon != self._daemon:
            self.record_clone("" if call.leaves else request.remote or "an unknown address")
        return web.json_response(call.daemon == self._daemon)

    async def is_original_at(self, address: str, context: ssl.SSLContext) -> bool:
        """Whether another machine with this node's identity listens at `address`."""
        if not await accepts_connections(address, CONNECT_S):
            return False
        host, _, port = address.rpartition(":")
        try:
            # The handshake is the proof, because earlier releases do not know the call.
            async with asyncio.timeout(ANSWER_S):
                transport, _ = await asyncio.get_running_loop().create_connection(
                    asyncio.Protocol, host, int(port), ssl=context, server_hostname=self._node_id
                )
        except OSError:
            return False
        transport.abort()
        try:
            return await self._call(address, context) != b"true"
        except Unavailable:
            return False  # the address may lead back to this machine
        except ShoalError:
            return True

    async def notify_original(
        self, address: str, context: ssl.SSLContext, *, leaves: bool = False
    ) -> None:
        """Tell the original at `address` about this copy, if it answers."""
        with contextlib.suppress(ShoalError):
            await self._call(address, context, leaves=leaves)

    async def _call(self, address: str, context: ssl.SSLContext, *, leaves: bool = False) -> bytes:
        call, client = CloneNotice(daemon=self._daemon, leaves=leaves), rpc.Client(context)
        try:
            return await client.call(
                address, "POST", PATH, call, host=self._node_id, timeout_s=NOTIFY_INTERVAL_S
            )
        finally:
            await client.close()
