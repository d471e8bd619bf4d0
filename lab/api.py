"""A simple HTTP client for a daemon's API socket. It blocks, so coroutines call it in a thread."""

import http.client
import json
import os
import socket
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from lab.namespaces import LabError


class ApiError(LabError):
    """The daemon refused a request. `status` is the HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Unreachable(LabError):
    """The daemon did not answer at the socket, or not in time."""


class UnixConnection(http.client.HTTPConnection):
    """An HTTP connection to a Unix socket."""

    def __init__(self, path: Path, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._path))


class Api:
    """Sends requests to one daemon, each on a new connection."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def get(self, path: str, deadline_s: float = 30, **query: object) -> Any:
        return self.request("GET", path, query=query, deadline_s=deadline_s)

    def post(self, path: str, body: object = None, deadline_s: float = 60, **query: object) -> Any:
        return self.request("POST", path, body, query=query, deadline_s=deadline_s)

    def delete(self, path: str, deadline_s: float = 60, **query: object) -> Any:
        return self.request("DELETE", path, query=query, deadline_s=deadline_s)

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        query: Mapping[str, object] | None = None,
        deadline_s: float = 30,
        content_type: str = "application/json",
    ) -> Any:
        """Send a request. Return the answer: decoded JSON, other text, or None if it is empty.

        `body` is sent as JSON. But if `body` is bytes, or an iterator of bytes, it is sent
        unchanged. Raises ApiError and Unreachable.
        """
        target = path + ("?" + urlencode(_plain(query)) if query else "")
        raw = isinstance(body, bytes) or (hasattr(body, "__next__") and body is not None)
        data: Any = body if raw or body is None else json.dumps(body).encode()
        headers = {"Content-Type": content_type} if body is not None else {}
        connection = UnixConnection(self.path, deadline_s * patience())
        try:
            connection.request(method, target, body=data, headers=headers)
            answer = connection.getresponse()
            text = answer.read()
        except (OSError, http.client.HTTPException) as error:
            raise Unreachable(f"no answer from {self.path}: {error}") from error
        finally:
            connection.close()
        return _decode(answer.status, text)

    def load(self, archive: Path) -> Any:
        """Load an image archive into the daemon."""
        return self.request(
            "POST",
            "/images/load",
            _chunks(archive),
            content_type="application/x-tar",
            deadline_s=120,
        )


def wait_until(
    condition: Callable[[], bool], what: str, deadline_s: float, period_s: float | None = None
) -> float:
    """Wait until `condition` is true, and return how many seconds that took.

    If `condition` raises LabError, for example because the API does not answer, continue to wait.
    After `deadline_s` seconds, raise LabError. `what` describes the condition for the error
    message. On slow computers, set the environment variable SHOAL_LAB_PATIENCE: it multiplies the
    deadline.

    Without `period_s`, the pause between two calls grows from 20 to 100 ms, so that a long wait
    takes little CPU time from the daemons. After a slow call, such as one that starts a command,
    it grows to the duration of that call, at most 0.5 s.
    """
    began = time.monotonic()
    deadline_s *= patience()
    last: LabError | None = None
    while True:
        called = time.monotonic()
        try:
            if condition():
                return time.monotonic() - began
            last = None
        except LabError as error:
            last = error
        waited_s = time.monotonic() - began
        if waited_s > deadline_s:
            raise LabError(f"not within {deadline_s:g} s: {what}" + (f" ({last})" if last else ""))
        longest_s = min(max(0.1, time.monotonic() - called), 0.5)
        time.sleep(min(max(0.02, waited_s / 10), longest_s) if period_s is None else period_s)


def patience() -> float:
    """Return the factor by which deadlines are extended on a slow computer."""
    return float(os.environ.get("SHOAL_LAB_PATIENCE", "1"))


def _chunks(path: Path) -> Iterable[bytes]:
    with path.open("rb") as source:
        while chunk := source.read(1 << 18):
            yield chunk


def _plain(query: Mapping[str, object]) -> dict[str, str]:
    return {
        key: json.dumps(value) if isinstance(value, dict | bool) else str(value)
        for key, value in query.items()
    }


def _decode(status: int, text: bytes) -> Any:
    try:
        answer = json.loads(text) if text else None
    except ValueError:
        answer = text.decode(errors="replace")
    if status >= 400:
        message = answer.get("message", "") if isinstance(answer, dict) else str(answer or "")
        raise ApiError(status, message or f"HTTP status {status}")
    return answer
