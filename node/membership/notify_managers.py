"""Tells the managers that this node leaves, shuts down or pauses."""

import asyncio
import contextlib
import logging

from common.errors import Forbidden, ShoalError, Unavailable, describe_error
from common.protocol.ca import LeaveRequest
from common.wire.rpc import CALL_S
from manager.dispatcher.liveness.tcp_probe import accepts_connections
from node.membership.cluster_membership import ClusterMembership

log = logging.getLogger(__name__)

# How long to try to tell the managers something. If that fails, the managers notice later that the
# node is gone.
NOTIFY_TIMEOUT_S = 5.0
# How long each manager may take to accept a connection; a manager without power never does.
CONNECT_S = 1.0


async def announce_leaving(member: ClusterMembership) -> bool:
    """Tell the managers that this node will stop its containers. Return whether one has heard it.

    They replace its tasks, but those that must not run twice only after `announce_stopped`.
    """
    # The answer waits for other nodes.
    return await notify_any_manager(member, "/node/leave", LeaveRequest(is_stopping=True), CALL_S)


async def announce_stopped(member: ClusterMembership, *, for_good: bool = False) -> None:
    """Tell the managers that this node's containers have ended."""
    await notify_any_manager(member, "/node/leave", LeaveRequest(for_good=for_good))


async def notify_any_manager(
    member: ClusterMembership, path: str, body: object = None, limit_s: float = NOTIFY_TIMEOUT_S
) -> bool:
    """Send a POST request to `path` on one manager after another, until one accepts it.

    Return False if none does.
    """
    if member.is_clone:
        return False  # the managers would apply it to the original
    client = member.trust.new_rpc_client()
    try:
        async with asyncio.timeout(limit_s):
            for address in member.state.manager_addresses:
                if address == member.state.address:
                    continue
                if not await accepts_connections(address, CONNECT_S):
                    continue
                # Forbidden: another machine may have the address of this manager now
                with contextlib.suppress(Unavailable, Forbidden):
                    await client.call(address, "POST", path, body)
                    return True
    except (ShoalError, TimeoutError) as error:
        log.info(
            "could not tell the managers that this node stops",
            extra={"reason": describe_error(error)},
        )
    finally:
        await client.close()
    return False
