"""Checks that a host name leads to this cluster, in the way that the authority will."""

import asyncio
import socket
from collections.abc import Mapping

import aiohttp

from common.errors import describe
from common.model.certificates import PROBE_PATH

DEADLINE_S = 5.0
ADDRESSES_MAX = 16


async def probe(host: str, answer: str, port: int = 80) -> str:
    """Return why an order for `host` would fail, or "" if the name gives this cluster's answer."""
    try:
        async with asyncio.timeout(DEADLINE_S):
            loop = asyncio.get_running_loop()
            found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        return f"the name has no address in DNS ({error.strerror or describe(error)})"
    addresses = sorted({str(each[4][0]) for each in found})[:ADDRESSES_MAX]
    async with aiohttp.ClientSession(auto_decompress=False) as session:
        asked = (_is_ours(session, address, port, host, answer) for address in addresses)
        return verdict(dict(zip(addresses, await asyncio.gather(*asked), strict=True)))


def verdict(is_ours: Mapping[str, bool | None]) -> str:
    """Judge the answers of a name's addresses. None means that there was none.

    The authority may choose any address, so a stranger among them is a fault. A silent one is not:
    a node that is down, or a leader without IPv6, must not stop renewals.
    """
    if others := [address for address, ours in is_ours.items() if ours is False]:
        return f"the name leads to {', '.join(others)}, which is not this cluster"
    if not any(is_ours.values()):
        return f"the name leads to {', '.join(is_ours)}, where nothing answers on port 80"
    return ""


async def _is_ours(
    session: aiohttp.ClientSession, address: str, port: int, host: str, answer: str
) -> bool | None:
    url = f"http://{f'[{address}]' if ':' in address else address}:{port}{PROBE_PATH}"
    try:
        async with (
            asyncio.timeout(DEADLINE_S),
            session.get(url, headers={"Host": host}, allow_redirects=False) as response,
        ):
            try:
                body = await response.content.readexactly(len(answer) + 16)
            except asyncio.IncompleteReadError as whole:
                body = whole.partial
            return response.status == 200 and body.strip() == answer.encode()
    except aiohttp.ClientResponseError:  # it does not speak HTTP
        return False
    except (aiohttp.ClientError, OSError):
        return None
