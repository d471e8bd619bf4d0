"""Asks the leader whether the overlay reaches this node, at the end of its join."""

import logging

from common.errors import ShoalError
from common.wire import rpc
from node.membership.peer_api.overlay_status import PATH

log = logging.getLogger(__name__)


async def fetch_warnings(client: rpc.Client, manager_address: str) -> list[str]:
    """Return why the other nodes do not reach this one, if that is so."""
    try:
        return await client.post(list[str], manager_address, PATH, {})
    except ShoalError as error:  # the node has joined anyway; managers of 0.7.0 lack the route
        log.info("no answer about the overlay", extra={"reason": str(error)})
        return []
