"""Sends an operation's request, and reads the answer as Docker's command does."""

import contextlib
import http.client
import json
import socket
from pathlib import Path

from lab.api import patience
from tests.support.finders.failing.operations import Request

BROKEN = "the connection broke"
HANGS = "no answer"
INCOMPLETE = "success, but the output is incomplete"


class Client:
    """One connection. Another thread can hang up."""

    def __init__(self, path: Path) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(90 * patience())
        self._socket.connect(str(path))

    def hang_up(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def send(self, request: Request) -> str:
        """Return the error that a user would see, or "" after a success."""
        connection = http.client.HTTPConnection("localhost")
        connection.sock = self._socket
        body, headers = request.body, {}
        if isinstance(body, dict):
            body, headers = json.dumps(body).encode(), {"Content-Type": "application/json"}
        try:
            connection.request(request.method, request.path, body, headers)
            with connection.getresponse() as answer:
                data = answer.read()
        except TimeoutError:
            return HANGS
        except (OSError, http.client.HTTPException):
            return BROKEN
        finally:
            connection.close()
        if answer.status >= 400:
            return str(json.loads(data)["message"])
        output, error = _split(data)
        if output.startswith("exec failed"):  # as in Docker, this error is part of the output
            return output
        return error or ("" if request.output in output else f"{INCOMPLETE}: {output[-200:]!r}")


def _split(data: bytes) -> tuple[str, str]:
    """Return the output and the error in a stream of JSON objects, or of Docker's frames."""
    if data.startswith(b"{"):
        errors = [json.loads(line).get("error", "") for line in data.splitlines()]
        return data.decode(), "".join(errors)
    streams = {1: b"", 2: b"", 3: b""}
    while data and data[0] in streams:
        end = 8 + int.from_bytes(data[4:8])
        streams[data[0]] += data[8:end]
        data = data[end:]
    return (streams[1] + data).decode(errors="replace"), (streams[2] + streams[3]).decode()
