"""What the leader asks a node about the connections of a front to the tasks behind it."""

from typing import Annotated

import msgspec

RECEIVERS_MAX = 256  # in one report
CLOSING_S = 3.0  # a node tries this long to make a front close its kept connections

_Address = Annotated[str, msgspec.Meta(max_length=64)]


class FrontPage(msgspec.Struct, frozen=True, kw_only=True):
    """A page, as the proxy requests it from a task of the front."""

    address: str
    port: int
    host: str
    path: str


class FrontRequest(msgspec.Struct, frozen=True, kw_only=True, tag="front-request"):
    """Ask where a task has passed the leader's probes on to, since the last request about it."""

    request_id: int
    task_id: str
    watches: bool = False  # another request will follow
    # The task is to close its kept connections to `upstreams`, which these pages may use.
    pages: tuple[FrontPage, ...] = ()
    upstreams: frozenset[str] = frozenset()


class FrontReport(msgspec.Struct, frozen=True, kw_only=True, tag="front-report"):
    """`receivers` is None if the node cannot see the task's packets."""

    request_id: int
    receivers: Annotated[tuple[_Address, ...], msgspec.Meta(max_length=RECEIVERS_MAX)] | None
    has_closed: bool = False  # at least one connection
