"""Requests a page as a visitor would, to learn its status.

The method is GET: some programs refuse HEAD, and WordPress answers it before it loads a template.
"""

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable
from typing import NamedTuple
from urllib.parse import urljoin

from common.model import routes
from common.model.extension_labels import ROUTE_CHECK
from common.protocol.route_options import label_key
from common.wire import transport_compat

RESPONSE_S = 15.0  # a page that takes longer counts as down
ROUTES_PER_PORT = 4  # so many are judged; a program with one thread could not answer 100 in time
HEAD_MAX = 1 << 17  # more than the proxy lets through
REFUSALS = (400, 403, 404)  # errors, but only for a page that gave 2xx or 3xx before
WARM_UP_S = 60.0  # a program may need this long to warm up, or to reach its database
ERROR_S = 30.0  # for a status that is rarely a warm-up
_REDIRECTS_MAX = 3
BODY_S = 0.2
_BODY_MAX = 1 << 20
# Some gRPC servers reset all other requests. All answer a call of an unknown method with 200.
_GRPC_HEADERS = "Content-Type: application/grpc\r\nTE: trailers\r\nContent-Length: 0\r\n"
_STATUS = re.compile(r"HTTP/1\.[01] ([1-9][0-9][0-9])\s")

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class ProbeResponse(NamedTuple):
    status: int = 0  # 0: no valid response in time
    mark: str = ""  # see `routes.MARK`
    is_maintenance: bool = False  # 503 with Retry-After
    location: str = ""
    length: int = _BODY_MAX
    sets_cookie: bool = False
    is_loop: bool = False  # a redirect that a browser would follow endlessly
    is_refused: bool = False  # one of `REFUSALS` in place of a page

    @property
    def is_healthy(self) -> bool:
        return 0 < self.status < 500 and not (self.is_loop or self.is_refused)


# Sends a request before a deadline, and closes the connection.
Exchange = Callable[[Connection, str, float], Awaitable[ProbeResponse]]


def grace_s(status: int) -> float:
    """Return for how long a new release may give `status` in place of a good response."""
    return ERROR_S if status in (*REFUSALS, 500) else WARM_UP_S


def if_intended(status: int, *, has_stack: bool, group: str = "") -> str:
    """Say how to get a release through that gives `status` on purpose. `group`: see `Route`."""
    way = f"set the label {label_key(ROUTE_CHECK, group)} to another path or to off"
    if has_stack and status in REFUSALS:
        way = f"deploy once with --no-compare, or {way}"
    return f"if that is intended, {way}"


def parse_response(head: bytes) -> ProbeResponse:
    text = head.decode("latin-1")

    def header(name: str, value: str) -> str:
        found = re.search(rf"(?aim)^{name}:[ \t]*({value})[ \t]*\r?$", text)
        return found[1] if found else ""

    if not (line := _STATUS.match(text)):
        return ProbeResponse()
    status = int(line[1])
    return ProbeResponse(
        status=status,
        mark=header(routes.MARK, "[a-z-]{1,20}"),
        is_maintenance=status == 503 and bool(header("Retry-After", "[!-~][ -~]{0,40}")),
        location=header("Location", "[!-~]+") if status // 100 == 3 else "",
        length=min(int(header("Content-Length", "[0-9]{1,9}") or _BODY_MAX), _BODY_MAX),
        sets_cookie="\nset-cookie:" in text.lower(),
    )


def describe_status(path: str, status: int, *, is_loop: bool, waited_s: float = RESPONSE_S) -> str:
    """Describe a bad response."""
    got = f"status {status}" if status else f"no HTTP response within {waited_s:.0f} s"
    if status in REFUSALS:
        got += " instead of the page that it gave before"
    return f"GET {path} got {got}" + " in a redirect loop" * is_loop


def hostname_to_probe(route_host: str) -> str:
    return route_host.replace("*", "shoal-probe")


async def get(
    connect: Callable[[], Awaitable[Connection]],
    origin: str,
    prefix: str,
    check: str,
    headers: str = "",
    *,
    strips: bool = False,
    is_grpc: bool = False,
    exchange: Exchange | None = None,
) -> ProbeResponse:
    """Request a route's page, and follow redirects within the route. Raises errors of `connect`.

    `origin` is SCHEME://HOST, `prefix` the route's path, and `check` the label shoal.route.check.
    `exchange` sends the requests, if not by HTTP/1.1.
    """
    path = routes.health_check_path(prefix, check)
    headers += f"User-Agent: {routes.PROBE_AGENT}\r\nAccept: */*\r\nConnection: close\r\n"
    method = "GET"
    if is_grpc:
        method = "POST"
        headers += _GRPC_HEADERS
    redirect = None
    deadline = asyncio.get_running_loop().time() + RESPONSE_S
    visited, has_cookie = set[str](), False
    for _ in range(_REDIRECTS_MAX + 1):
        visited.add(path)
        sent = "/" + path.removeprefix(prefix).removeprefix("/") if strips else path
        request = f"{method} {sent} HTTP/1.1\r\nHost: {origin.partition('//')[2]}\r\n{headers}\r\n"
        response = await (exchange or exchange_http1)(await connect(), request, deadline)
        if redirect is not None and response.mark in routes.REFUSAL_MARKS:
            return redirect  # it leads to a route of another service
        if not response.location:
            return response
        try:
            target = urljoin(origin + path, response.location).partition("#")[0]
        except ValueError:
            return response
        if not target.startswith(f"{origin}{prefix}/"):
            return response
        path = target.removeprefix(origin)
        has_cookie |= response.sets_cookie
        redirect = response
    # A browser would send the cookie, and may then get another response.
    return response._replace(is_loop=path in visited and not has_cookie)


async def exchange_http1(connection: Connection, request: str, deadline: float) -> ProbeResponse:
    (reader, writer), response = connection, ProbeResponse()
    try:
        with contextlib.suppress(OSError, EOFError, ValueError):
            transport_compat.write(writer, request.encode())
            async with asyncio.timeout_at(deadline):
                response = await _read_final_head(reader)
            if response.length:  # unless that is read, the program would log a broken pipe
                async with asyncio.timeout(BODY_S):
                    await reader.readexactly(response.length)
    finally:
        transport_compat.abort(writer.transport)
    return response


async def _read_final_head(reader: asyncio.StreamReader) -> ProbeResponse:
    """Skip interim responses, such as 103 Early Hints."""
    head, size = bytearray(), 0
    while size < HEAD_MAX and (line := await reader.readline()):
        head += line
        size += len(line)
        if not line.strip():
            if (response := parse_response(bytes(head))).status // 100 != 1:
                return response
            head.clear()
    return ProbeResponse()
