"""Decides which manager answers a request about the cluster.

          this node leads          another node leads     there is no leader
write     answered here            forwarded to it        503, after a wait for a leader
read      answered here, after a   forwarded to it        answered from this manager's store,
          majority confirmed that                         and marked with `Shoal-Stale`
          this node still leads

Only routes with `stale` count as reads. All others are handled like writes. For reads, a leader
that cannot be reached counts as no leader. A manager whose disk is full forwards everything.
"""

import asyncio
import contextlib
import enum
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING

from aiohttp import web

from common.errors import Locked, NoLeader, NotLeader, NotManager, Unavailable
from common.waiting import at_most
from node.api.server.daemon_interface import Backend
from node.api.server.route import Handler
from node.listeners.leader_proxy import FORWARDED_HEADER

if TYPE_CHECKING:
    from manager.manager import Manager

# How long reads and writes wait for a leader, counted from the loss of the last leader. Requests
# that arrive after this time do not wait.
READ_WAIT_S = 2.5  # an election takes a second or two
WRITE_WAIT_S = 5.0
STALE = "Shoal-Stale"
_PAUSE_S = 0.02


def route_to_leader(daemon: Backend, handler: Handler, *, stale: bool = False) -> Handler:
    """Return a handler that calls `handler` if this manager leads, or else forwards the request.

    `stale`: `handler` only reads the store, so it is also called when there is no leader.
    """

    async def serve(request: web.Request) -> web.StreamResponse:
        if daemon.manager is None and daemon.swarm.paused_manager:
            with contextlib.suppress(NoLeader):  # the error below says more
                return await daemon.forward(request, _paused_wait_s(daemon))
        manager = await _started(daemon)
        if stale:
            return await _read(daemon, manager, handler, request)
        if not manager.is_leader and not manager.leader_address:
            await manager.wait_leader(manager.leader_timeout_s(WRITE_WAIT_S))
        if manager.is_leader:
            return await handler(request)
        if FORWARDED_HEADER in request.headers:
            raise _moved()
        return await daemon.forward(request)

    return serve


def _paused_wait_s(daemon: Backend) -> float:
    """Return how long a manager with a full disk waits for another one to lead."""
    return WRITE_WAIT_S if len(daemon.swarm.managers) > 1 else 0.0


async def _started(daemon: Backend) -> "Manager":
    """Return this node's manager. If it is still starting, wait up to `READ_WAIT_S`.

    Raises Locked, NotManager or Unavailable if there is none.
    """
    member = daemon.swarm.member if daemon.manager is None else None
    if member is not None and daemon.swarm.is_manager_starting_or_stopping:
        async with at_most(READ_WAIT_S):
            await member.wait_manager()
    return require_manager(daemon)


async def _read(
    daemon: Backend, manager: "Manager", handler: Handler, request: web.Request
) -> web.StreamResponse:
    leads = await _find_leader(manager)
    if leads is _Leads.HERE:
        return await handler(request)
    if FORWARDED_HEADER in request.headers:
        raise _moved()
    if leads is _Leads.ELSEWHERE:
        with contextlib.suppress(Unavailable):
            return await daemon.forward(request, manager.leader_timeout_s(READ_WAIT_S))
    check_store_loaded(manager)
    return mark_response_stale(await handler(request), manager)


class _Leads(enum.Enum):
    # This node leads, and a majority has confirmed it, so its store is up to date.
    HERE = enum.auto()
    ELSEWHERE = enum.auto()
    NOBODY = enum.auto()


async def _find_leader(manager: "Manager") -> _Leads:
    try:
        async with asyncio.timeout(manager.leader_timeout_s(READ_WAIT_S)):
            while True:
                if not manager.is_leader:
                    await manager.wait_leader(READ_WAIT_S)
                    if manager.leader_address:
                        return _Leads.ELSEWHERE
                with contextlib.suppress(NotLeader):
                    await manager.catch_up()
                    return _Leads.HERE
                await asyncio.sleep(_PAUSE_S)
    except (TimeoutError, Unavailable):
        return _Leads.NOBODY


async def sync_with_leader(manager: "Manager") -> bool:
    """Update this manager's store to the leader's state.

    Returns False if no leader can be reached within `READ_WAIT_S`.
    """
    try:
        async with asyncio.timeout(manager.leader_timeout_s(READ_WAIT_S)):
            while True:
                await manager.wait_leader(READ_WAIT_S)
                with contextlib.suppress(Unavailable):
                    await manager.catch_up()
                    return True
                await asyncio.sleep(_PAUSE_S)
    except (TimeoutError, Unavailable):
        return False


async def while_leading(
    manager: "Manager", reports: AsyncGenerator[object, None]
) -> AsyncGenerator[object, None]:
    """Yield `reports` until the term of `manager` ends. The client then asks the next leader."""
    term = manager.leader_components if manager.is_leader else None
    async with contextlib.aclosing(reports):
        async for report in reports:
            if not manager.is_leader or manager.leader_components is not term:
                return
            yield report


def check_store_loaded(manager: "Manager") -> None:
    """Raise NoLeader if this manager does not have the cluster's data yet, as after its start."""
    if not manager.raft.status.applied:
        raise NoLeader


def mark_response_stale(response: web.StreamResponse, manager: "Manager") -> web.StreamResponse:
    """Mark a response as possibly outdated, with the Raft index of its data.

    If the age of the data is known, it is added.
    """
    applied, silence_s = manager.raft.status.applied, manager.raft.leader_silence_s
    seconds = "" if silence_s is None else f", seconds={silence_s:.1f}"
    response.headers[STALE] = f"index={applied}{seconds}"
    return response


def _moved() -> NotLeader:
    return NotLeader("leadership moved while the request was under way; send it again")


def manager_or_none(daemon: Backend) -> "Manager | None":
    """Return this node's manager, or None on a node that is not a manager.

    Raises Locked if the manager needs the unlock key, and Unavailable while it starts or stops.
    """
    if daemon.manager is None and (
        daemon.swarm.state == "locked" or daemon.swarm.is_manager_starting_or_stopping
    ):
        raise _nothing_here(daemon)
    return daemon.manager


def require_manager(daemon: Backend) -> "Manager":
    """Return this node's manager. Raises Locked, NotManager or Unavailable if there is none."""
    if daemon.manager is None:
        raise _nothing_here(daemon)
    return daemon.manager


def _nothing_here(daemon: Backend) -> Unavailable:
    if daemon.swarm.state == "locked":
        return Locked()
    if daemon.swarm.is_manager_starting_or_stopping:
        return Unavailable("this manager is starting or stopping; try again in a moment")
    return NotManager(not_manager_message(daemon))


def not_manager_message(daemon: Backend) -> str:
    """Return the error text for a node that is not a manager.

    If the node cannot take part in its cluster, the text says why. Otherwise, it is Docker's text.
    """
    if daemon.swarm.error:
        return f"This node is not a swarm manager: {daemon.swarm.error}"
    if paused := daemon.swarm.paused_manager:
        advice = daemon.disk_warnings or (
            "`shoal system df` on this node shows what uses the disk",
        )
        return "; ".join((paused.warning, *advice))
    if daemon.swarm.state == "inactive":
        return (
            'This node is not a swarm manager. Use "swarm init" or "swarm join" to connect '
            "this node to swarm and try again."
        )
    return (
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster "
        "state. Please run this command on a manager node or promote the current node to a manager."
    )
