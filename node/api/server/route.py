"""Defines `Route`, with which the modules of the API list their paths."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import msgspec
from aiohttp import web

T = TypeVar("T")
_ITEMS_A_TURN = 100  # a few milliseconds of work

CLIENT_API_VERSION: web.RequestKey[tuple[int, int]] = web.RequestKey("api_version", tuple)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Route(msgspec.Struct, frozen=True):
    """A method and path of the API, and its handler.

    `on_leader`: only the leading manager answers the request; other managers forward it.
    `stale`: the handler only reads the store, so any manager can answer if there is no leader.
    `endless`: the response can pause for hours. When the client disconnects, the handler is
    cancelled.
    """

    method: str
    path: str
    handler: Handler
    on_leader: bool = False
    stale: bool = False
    endless: bool = False


def json_response(value: object, status: int = 200) -> web.Response:
    """Return `value`, a model or plain data, as a response in Docker's JSON."""
    return raw_json_response(_encoder.encode(value), status)


async def json_list_response(
    items: Sequence[T], shown: Callable[[Sequence[T]], Sequence[object]]
) -> web.Response:
    """Return a list as a response. `shown` converts some items; in between, other work runs."""
    parts = []
    for begin in range(0, len(items), _ITEMS_A_TURN):
        if begin:
            await asyncio.sleep(0)
        parts.append(_encoder.encode(shown(items[begin : begin + _ITEMS_A_TURN]))[1:-1])
    return raw_json_response(b"[" + b",".join(parts) + b"]")


def raw_json_response(text: bytes, status: int = 200) -> web.Response:
    """Return a response whose body is `text`, which is already JSON."""
    return web.Response(body=text, status=status, content_type="application/json")


def printable_path(path: str) -> str:
    """Return a file name with replacement characters for bytes that are not UTF-8.

    JSON cannot contain such bytes.
    """
    return path.encode(errors="surrogateescape").decode(errors="replace")


_encoder = msgspec.json.Encoder(order="deterministic")
