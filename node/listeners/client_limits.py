"""Limits what a client can make the daemon hold, also after it has shown who it is.

The connections of one client share an allowance: how many there may be, and how many bytes of
unanswered requests. Each request also has to arrive in time.
"""

import asyncio
import math
import re
import weakref
from collections.abc import Callable, Hashable
from typing import NamedTuple

from common.errors import Forbidden, Invalid, ShoalError, Unavailable
from common.model.access_control import Caller
from node.host.daemon_limits import HEAD_LIMIT

HEAD_BYTES_MAX = 2 * HEAD_LIMIT  # of a request's first line and all its headers
HEAD_S = 30.0  # from the start of a connection, or from the first byte of a later request
BODY_S = 60.0  # for a restricted client, unless the body is an archive
_SMALL = 16 << 10  # such a request is served even if the client's other ones have taken all bytes
# The handlers of these paths keep only a piece of the body at a time.
_ARCHIVE = re.compile(r"(/v[\d.]+)?/build(\?|\Z)")


class ClientQuota(NamedTuple):
    """What all connections of one client may take together."""

    connections: float
    bytes: float
    refusal: str = ""  # the answer at a limit, if the client has no rights at all


ADMIN = ClientQuota(math.inf, math.inf)
RESTRICTED = ClientQuota(128, 32 << 20)


def revoked_client_quota(why: str) -> ClientQuota:
    """Return just enough for a revoked certificate to learn that, and to be in the audit log."""
    return ClientQuota(8, 256 << 10, why)


class MeteredClient(NamedTuple):
    """Connections with one `key` share an allowance, which can change at any time."""

    key: Hashable
    allowance: Callable[[], ClientQuota]


def metered_task_client(caller: Caller) -> MeteredClient:
    """Return the client for a socket of the label shoal.api. Managers count its connections."""
    allowance = ADMIN if caller.is_admin else RESTRICTED._replace(connections=math.inf)
    return MeteredClient((caller.role, caller.stacks), lambda: allowance)


class _RequestTimeout(ShoalError):
    http_status = 408  # the only answer that Go's clients expect on an unused connection


class _Group:
    def __init__(self) -> None:
        self.meters: set[ConnectionMeter] = set()


_groups: "weakref.WeakValueDictionary[Hashable, _Group]" = weakref.WeakValueDictionary()


class ConnectionMeter:
    """Counts what one connection takes, and calls `refuse` at a limit."""

    def __init__(self, client: MeteredClient, refuse: Callable[[ShoalError], None]) -> None:
        self._client, self._refuse = client, refuse
        self._group = _groups.setdefault(client.key, _Group())
        self._deadline: asyncio.TimerHandle | None = None
        self._head = 0  # bytes since the last head or piece of a body
        self._held = 0  # bytes of the requests that have no answer yet
        self._is_archive = False  # the body that arrives has no limits, as for any of an admin

    def open(self) -> None:
        allowance = self._client.allowance()
        if len(self._group.meters) >= allowance.connections:
            self._at_limit(allowance, f"{allowance.connections} connections; close some")
            return
        self._group.meters.add(self)
        self._expect(HEAD_S)

    def close(self) -> None:
        """Call this when the connection has ended, and its last request, too."""
        self._expect(None)
        self._group.meters.discard(self)

    def on_partial_headers(self, size: int) -> None:
        """Count bytes that were neither the end of a head nor content, such as also trailers."""
        self._head += size
        if self._head > HEAD_BYTES_MAX:
            self._refuse(Invalid(f"the request's head has more than {HEAD_BYTES_MAX} bytes"))
        elif self._deadline is None and not self._is_archive:
            self._expect(HEAD_S)
        self._hold(size)

    def on_headers(self, size: int, path: str) -> None:
        self._head, self._is_archive = 0, False
        self._hold(size)
        allowance = self._client.allowance()
        self._is_archive = allowance is ADMIN or bool(
            _ARCHIVE.match(path) and not allowance.refusal
        )
        self._expect(None if self._is_archive else BODY_S)

    def on_body(self, size: int) -> None:
        self._head = 0
        if not self._is_archive:
            self._hold(size)

    def on_request_complete(self) -> None:
        self._is_archive = False
        self._expect(None)

    def on_response_sent(self) -> None:
        """Call this when no request of the connection waits for its answer."""
        self._held = self._head

    def _hold(self, size: int) -> None:
        self._held += size
        if self._held > _SMALL:
            allowance = self._client.allowance()
            if sum(one._held for one in self._group.meters) > allowance.bytes:
                self._at_limit(allowance, f"{allowance.bytes} bytes of open requests; send fewer")

    def _at_limit(self, allowance: ClientQuota, what: str) -> None:
        busy = Unavailable(f"this client has its limit of {what}")
        self._refuse(Forbidden(allowance.refusal) if allowance.refusal else busy)

    def _expect(self, seconds: float | None) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        self._deadline = None
        if seconds is not None:
            late = _RequestTimeout(f"the request did not arrive within {seconds:g} s")
            self._deadline = asyncio.get_running_loop().call_later(seconds, self._refuse, late)
