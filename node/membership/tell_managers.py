"""Tells the managers that this node leaves, shuts down or pauses."""

import asyncio
import contextlib
import logging

from common.errors import Forbidden, ShoalError, Unavailable, describe
from common.protocol.ca import Leaving
from common.wire.rpc import CALL_S
from manager.dispatcher.liveness.node_listener import takes_connections
from node.membership.member import ClusterMembership

log = logging.getLogger(__name__)

# How long to try to tell the managers something. If that fails, the managers notice later that the
# node is gone.
TELL_MANAGERS_S = 5.0
# How long each manager may take to accept a connection; a manager without power never does.
CONNECT_S = 1.0


async def announce_leaving(member: ClusterMembership, *, for_good: bool = False) -> None:
    """Tell the managers that this node leaves or shuts down, so that they replace its tasks."""
    # The answer waits for other nodes.
    await tell_others(member, "/node/leave", Leaving(for_good=for_good), limit_s=CALL_S)


async def tell_others(
    member: ClusterMembership, path: str, body: object = None, limit_s: float = TELL_MANAGERS_S
) -> None:
    """Send a POST request to `path` on one manager after another, until one accepts it.

    If none does, this is only logged.
    """
    if member.is_copy:
        return  # the managers would apply it to the original
    client = member.trust.new_client()
    try:
        async with asyncio.timeout(limit_s):
            for address in member.state.manager_addresses:
                if address == member.state.address:
                    continue
                if not await takes_connections(address, CONNECT_S):
                    continue
                # Forbidden: another machine may have the address of this manager now
                with contextlib.suppress(Unavailable, Forbidden):
                    await client.call(address, "POST", path, body)
                    return
    except (ShoalError, TimeoutError) as error:
        log.info(
            "could not tell the managers that this node stops",
            extra={"reason": describe(error)},
        )
    finally:
        await client.close()
