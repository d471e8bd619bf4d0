"""Checks whether a silent node is still running, by connecting to its cluster listener.

If a machine is overloaded, its kernel still accepts connections for the daemon. A machine that
failed does not answer, and without a daemon the connection is refused.
"""

import asyncio
import ipaddress


async def accepts_connections(address: str, timeout_s: float) -> bool:
    """Whether the node accepts a connection at `address` (IP:PORT) within `timeout_s` seconds."""
    host, _, port = address.rpartition(":")
    try:
        # A host name is an error here, because it would have to be resolved.
        ip = str(ipaddress.ip_address(host.strip("[]")))
        async with asyncio.timeout(timeout_s):
            transport, _ = await asyncio.get_running_loop().create_connection(
                asyncio.Protocol, ip, int(port)
            )
    except (OSError, OverflowError, TimeoutError, ValueError):
        return False
    transport.abort()
    return True
