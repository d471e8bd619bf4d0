"""Connects the console's server to the daemon that the command line uses."""

import asyncio
import json
from collections.abc import Mapping

import aiohttp

from cli.client.errors import CliError

CONNECT_S = 10.0


class DaemonClient:
    """Sends requests to one daemon. Use it with `async with`."""

    def __init__(self, host: str) -> None:
        """Prepare requests to `host`, which is unix://PATH. `bridge` gives that for all others."""
        self._path = host.removeprefix("unix://")

    async def __aenter__(self) -> "DaemonClient":
        connector = aiohttp.UnixConnector(self._path, limit=0)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S)
        self.session = aiohttp.ClientSession(
            "http://localhost", connector=connector, timeout=timeout
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.session.close()

    async def hijack(
        self, path: str, body: Mapping[str, object]
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Send `body` in a POST request, and return the connection.

        After the response, the connection carries the data of a terminal. Raises CliError.
        """
        payload = json.dumps(body).encode()
        try:
            async with asyncio.timeout(CONNECT_S):
                reader, writer = await asyncio.open_unix_connection(self._path)
                writer.write(
                    f"POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n"
                    f"Upgrade: tcp\r\nContent-Type: application/json\r\n"
                    f"Content-Length: {len(payload)}\r\n\r\n".encode()
                    + payload
                )
                head = await reader.readuntil(b"\r\n\r\n")
        except (OSError, TimeoutError, asyncio.IncompleteReadError) as error:
            why = str(error) or type(error).__name__
            raise CliError(f"the daemon does not answer ({why}): is shoald running?") from error
        status = int(head.split(b" ", 2)[1])
        if status >= 400:
            text = (await reader.read(65536)).decode(errors="replace")
            writer.close()
            raise CliError(_message(text) or f"the daemon answered {status}")
        return reader, writer


def _message(text: str) -> str:
    try:
        return str(json.loads(text)["message"])
    except (ValueError, KeyError, TypeError):
        return text.strip()
