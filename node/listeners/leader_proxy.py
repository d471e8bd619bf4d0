"""Forwards HTTP API requests to the leading manager, and streams the answers back.

While no manager leads, a request waits for some seconds. If the leader is lost before it answers, a
request that only reads is sent to the next leader. Any other request is sent again only if the lost
leader cannot have changed anything: it did not receive the request, or it refused the request.

A manager that receives a forwarded request never forwards it again. The leader must begin its
answer within `ANSWER_S` seconds, unless the route is `endless`.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import aiohttp
from aiohttp import web

from common.asyncio_tasks import race
from common.audit_context import current_audit_context
from common.crypto.tls import MANAGER
from common.errors import Conflict, ProposalUncertain, ShoalError, Unavailable
from common.model.base import to_builtins
from common.model.caller_context import current_caller
from common.reason_codes import HEADER, Reason
from common.waiting import at_most
from common.wire import rpc
from common.wire.transport_compat import abort
from node.listeners.http_connection import IS_ENDLESS, is_disconnected

FORWARDED_HEADER = "X-Shoal-Forwarded"  # marks a forwarded request, which is not forwarded again
CALLER_HEADER = "X-Shoal-Caller"  # on a forwarded request: who has sent it, as JSON
# Header of an answer: the manager does not lead, and has refused the request. Nothing has changed.
NOT_LEADER = "Shoal-Not-Leader"
LEADER_WAIT_S = 5.0  # how long a request waits for a leader
ANSWER_S = 30.0  # how long the leader may take until its answer begins
_CHUNK_LOOK_S = 1.0  # while an answer pauses, how often to check that the client is still connected
_PAUSE_S = 0.05  # wait this long before a request is sent again
_HOP_BY_HOP = {"connection", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"}
_HOP_BY_HOP |= {"host", "content-length", CALLER_HEADER.lower()}


class ForwardingManager(Protocol):
    """A manager that forwards requests, and what it knows of the leader. See `Manager`."""

    @property
    def address(self) -> str: ...
    @property
    def leader_address(self) -> str: ...
    async def wait_leader(self, timeout_s: float) -> None: ...
    async def wait_for_new_leader(self, than: str) -> None: ...


class _LeaderLost(Exception):
    """The leading manager was lost before it began to answer a forwarded request."""


class _LeaderTimeout(_LeaderLost):
    """The leader still leads, but has not answered within `ANSWER_S`.

    Another try would not help.
    """


class _NotLeading(Exception):
    """The manager does not lead. It refused the request and changed nothing."""


async def forward_to_leader(
    client: rpc.Client,
    manager: ForwardingManager,
    request: web.Request,
    wait_s: float = LEADER_WAIT_S,
) -> web.StreamResponse:
    """Forward `request` to the leader and return the leader's answer.

    Raises Unavailable if no leader answers within `wait_s` seconds, and Conflict if the leader has
    an older release that does not know the path. Raises ProposalUncertain if the leader was lost
    after it had received a request that changes something.

    If the connection to the leader breaks during the answer, the connection to the client is cut,
    too.
    """
    body = await request.read()  # bodies are small, because the application limits their size
    current_audit_context().is_forwarded = True
    deadline = asyncio.get_running_loop().time() + wait_s
    while True:
        left_s = deadline - asyncio.get_running_loop().time()
        await manager.wait_leader(max(left_s, 0.0))
        # This manager may have become the leader. Then the request goes to its own cluster
        # listener.
        leader = manager.leader_address or manager.address
        attempt = rpc.RequestAttempt()
        try:
            answer = await _send_request(client, manager, leader, request, body, attempt)
        except (_LeaderLost, _NotLeading, ShoalError) as error:
            done = attempt.sent and not isinstance(error, _NotLeading)
            if done and not _only_reads(request):
                raise ProposalUncertain(
                    f"the leader {leader} has not answered, or was lost. The change may have been "
                    "made: check before you repeat it"
                ) from error
            if left_s <= 0 and isinstance(error, ShoalError):
                if rpc.is_unanswered(error):
                    error.reason = Reason.NO_LEADER  # commands wait as in an election
                raise
            if left_s <= 0 or isinstance(error, _LeaderTimeout):
                raise Unavailable(
                    f"the leader {leader} does not answer; try again", reason=Reason.NO_LEADER
                ) from error
            await asyncio.sleep(_PAUSE_S)
            continue
        async with answer:
            if answer.headers.get(HEADER) == Reason.UNKNOWN_ROUTE:
                raise Conflict(
                    f"the leading manager {leader} has an earlier release of Shoal, which cannot "
                    "do this; install this release there, too",
                    reason=Reason.UNKNOWN_ROUTE,
                )
            return await _relay(request, answer, partial(_is_replaced, manager, leader))


async def _send_request(
    client: rpc.Client,
    manager: ForwardingManager,
    leader: str,
    request: web.Request,
    body: bytes,
    attempt: rpc.RequestAttempt,
) -> aiohttp.ClientResponse:
    """Send the request to the leader, and return its answer as soon as the headers have arrived.

    Raises _LeaderLost if this leader is lost, _LeaderTimeout after `ANSWER_S` seconds,
    _NotLeading if the manager does not lead, and ShoalError if the connection fails.
    """
    dropped = {*_HOP_BY_HOP, "content-encoding"}  # aiohttp has decompressed `body`
    headers = {
        name: value for name, value in request.headers.items() if name.lower() not in dropped
    }
    headers |= {FORWARDED_HEADER: "1", **caller_header()}
    ask = client.request(
        leader,
        request.method,
        f"/forward{request.rel_url.raw_path_qs}",
        body,
        headers=headers,
        host=MANAGER,
        attempt=attempt,
    )
    limit_s = None if request.get(IS_ENDLESS) else ANSWER_S
    # After missed heartbeats, a follower forgets its leader, which may still answer.
    patience_s = 0.0 if _only_reads(request) else LEADER_WAIT_S
    loss = _wait_until_lost(manager, leader, patience_s)
    async with race(ask, loss, timeout_s=limit_s) as (asking, losing):
        if not asking.done():
            raise _LeaderLost if losing.done() else _LeaderTimeout
        answer = asking.result()
        if NOT_LEADER in answer.headers:
            answer.close()
            raise _NotLeading
        return answer


def _only_reads(request: web.Request) -> bool:
    return request.method in ("GET", "HEAD")


async def _wait_until_lost(manager: ForwardingManager, leader: str, patience_s: float) -> None:
    """Return when a new leader is elected, or after `patience_s` seconds without a leader."""
    while True:
        await manager.wait_for_new_leader(leader)
        try:
            await manager.wait_leader(patience_s)
        except Unavailable:
            return
        if (manager.leader_address or manager.address) != leader:
            return
        await asyncio.sleep(_PAUSE_S)


def caller_header() -> dict[str, str]:
    """Return the header that tells the leader who has sent the current request."""
    caller = current_caller()
    return {} if caller is None else {CALLER_HEADER: json.dumps(to_builtins(caller))}


async def _is_replaced(manager: ForwardingManager, leader: str) -> bool:
    try:
        await manager.wait_leader(0)
    except Unavailable:
        return False
    return (manager.leader_address or manager.address) != leader


async def _relay(
    request: web.Request,
    answer: aiohttp.ClientResponse,
    is_replaced: Callable[[], Awaitable[bool]],
) -> web.StreamResponse:
    """Send `answer` to the client."""
    response = web.StreamResponse(status=answer.status, reason=answer.reason)
    for name, value in answer.headers.items():
        if name.lower() not in _HOP_BY_HOP:
            response.headers[name] = value
    response.content_length = answer.content_length
    await response.prepare(request)
    try:
        while part := await _next(request, answer.content, is_replaced):
            await response.write(part)
        await response.write_eof()
    except (ConnectionError, aiohttp.ClientError):
        # Cut the connection. If it were closed properly, the client would think that the answer is
        # complete.
        abort(request.transport)
    return response


async def _next(
    request: web.Request, content: aiohttp.StreamReader, is_replaced: Callable[[], Awaitable[bool]]
) -> bytes:
    """Return the next part of the answer, or b"" at its end.

    Raises ConnectionError when the client has disconnected, or follows a replaced leader, which
    may have lost its power and never closes the connection.
    """
    while True:
        try:
            async with at_most(_CHUNK_LOOK_S):
                return await content.readany()
        except RuntimeError as error:  # aiohttp's, if this daemon has closed the connection
            raise ConnectionResetError("the daemon stops") from error
        if is_disconnected(request):
            raise ConnectionResetError("the client has disconnected")
        if request.get(IS_ENDLESS) and await is_replaced():
            raise ConnectionResetError("another manager leads now")
