"""Sends HTTP requests to a daemon through a Unix socket, TCP or SSH.

All calls block. Commands that need several responses at the same time use threads.
"""

import contextlib
import functools
import json
import os
import socket
import time
import urllib.parse
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from cli.client import hosts
from cli.client.connection import (
    NO_ROUTE,
    PIECE,
    Body,
    Connection,
    Response,
    TcpConnection,
    UnixConnection,
)
from cli.client.errors import (
    ApiError,
    CliError,
    ConnectionLost,
    MalformedResponse,
    NoResponse,
    too_old,
)
from cli.client.leader_wait import retry_while_leaderless
from cli.client.watchdog import Watchdog
from common import reason_codes, trial_cluster
from common.reason_codes import Reason
from common.release_versions import release_in_engine_version
from common.version import VERSION
from common.whole_numbers import is_whole_number

if TYPE_CHECKING:
    import ssl

    from cli.client.ssh import SharedSshSession

_BYTES = "surrogateescape"  # keeps arguments that are not valid in the locale's encoding
_READING = ("GET", "HEAD")  # HTTP methods that change nothing
# Seconds to wait for a response, or for its next part. Streams such as logs have no time limit.
TIMEOUT_S = 60.0
_UNKNOWN = "it is not known whether the request took effect, so check before you repeat it"
_FIRST_STEPS = """\
  To try Shoal on this computer: shoal dev up
  To use your cluster: export SHOAL_HOST=ssh://USER@MANAGER
  To create one on your servers: shoal node add --new-cluster USER@HOST
  To make this computer a node, start shoald as root."""

_Send = Callable[[], Response]


class Client:
    """Sends requests to one daemon, at unix://PATH, tcp://HOST:PORT or ssh://[USER@]HOST."""

    def __init__(
        self,
        host: str,
        note: Callable[[str], object] = lambda _: None,
        tls: "ssl.SSLContext | None" = None,
        source: str = "",
    ) -> None:
        """Prepare requests to `host`. `tls` has the TLS settings for TCP.

        `note` prints a line for the user, such as what the command waits for.

        `source` is the option or variable with which the user chose `host`. The daemon at this
        address may be Docker's. So before a request that changes something, the client checks that
        the daemon is Shoal.
        """
        self.host = host
        self.created_s = time.monotonic()  # about when the command began
        self.hosts = [host]  # all that the user has named
        self._source = source
        # The error for requests that change something; "": they are allowed; None: not checked yet
        self._refusal = None if source and host != hosts.DEFAULT_HOST else ""
        self.tls = tls
        self.note = note
        self.watchdog: Watchdog | None = Watchdog(host, self.connection, note)
        self._has_noted_stale = False
        # The user may have forgotten to set a host, so the first change says where it goes.
        self._must_note_trial = not source and host == trial_cluster.host()
        self.was_stale = False  # whether a manager has answered without a leader
        self._has_answered = False
        self._retry: Callable[[_Send], Response] | None = None  # None: no request is repeated
        scheme, _, self._rest = host.partition("://")
        if scheme != "unix" and "," in self._rest.partition("/")[0]:
            raise CliError("each host of a list needs its scheme: write ssh://m1,ssh://m2")
        if scheme not in ("unix", "tcp", "ssh") or not self._rest:
            raise CliError(
                f"host {host!r} is not valid: write unix://PATH, tcp://HOST:PORT or "
                "ssh://[USER@]HOST"
            )
        self._unix = scheme == "unix"
        self._shared_login: SharedSshSession | None = None
        if scheme == "ssh":
            from cli.client import early_login

            self._shared_login = early_login.session_for(host)

    @property
    def is_remote(self) -> bool:
        return not self.host.startswith("unix://")

    def start_ssh_login(self) -> None:
        """Let ssh log in while the command prepares its first request."""
        if self._shared_login is not None:
            self._shared_login.start()

    @contextlib.contextmanager
    def waiting_for_leader(self, *, same_manager: bool = False) -> Iterator[None]:
        """Make `call` retry during leader elections. Requests in this context must be idempotent.

        A command's first request does not wait, so a cluster without a quorum is a quick error.
        `same_manager` is for requests about a manager's own images, which another one would lack.
        """
        outer = self._retry
        self._retry = lambda send: retry_while_leaderless(self, send, same_manager=same_manager)
        try:
            yield
        finally:
            self._retry = outer

    def require_shoal_daemon(self) -> None:
        """Raise CliError if the user chose the address of another program, such as Docker.

        Also raises CliError if there is no answer. After an answer, later calls send no request.
        """
        if self._refusal is None:
            self._refusal = self._why_not_shoal()
        if self._refusal:
            raise CliError(self._refusal)

    def release_refusal(self) -> str:
        """Ask for the daemon's release. Return why it is too old for this command, or "".

        Raises the errors of `require_shoal_daemon`.
        """
        self.require_shoal_daemon()
        release = release_in_engine_version(self.get("/version")["Version"])
        return too_old(f"the daemon at {self.host}", release)

    def get(self, path: str, **query: object) -> Any:
        """Return the JSON or text at `path`.

        Raises ApiError if the daemon refuses, and another CliError if it does not answer. If the
        connection ends before the whole response has arrived, raises OSError or MalformedResponse.
        """
        # For `size`, the daemon first walks through all files.
        return self.call("GET", path, query=query, patient=bool(query.get("size")))

    def post(self, path: str, body: object = None, headers: Any = None, **query: object) -> Any:
        return self.call("POST", path, body=body, query=query, headers=headers)

    def delete(self, path: str, **query: object) -> Any:
        return self.call("DELETE", path, query=query)

    def call(
        self,
        method: str,
        path: str,
        *,
        body: object = None,
        query: dict[str, object] | None = None,
        headers: Mapping[str, str] | None = None,
        patient: bool = False,
    ) -> Any:
        """Send a request, and return the response as JSON or text, or None if it is empty.

        With `patient`, wait for the response without a time limit. Raises the errors of `get`.
        """
        payload = None if body is None else _as_json(body)
        send = functools.partial(
            self.open, method, path, query=query, body=payload, headers=headers, patient=patient
        )
        response = self._retry(send) if self._retry and self._has_answered else send()
        self._has_answered = True
        data = response.read()
        if not data:
            return None
        if "json" in response.headers.get("content-type", ""):
            return json.loads(data)
        return data.decode(errors="replace")

    def read_json(self, response: Response) -> Any:
        """Return the JSON of a response.

        There is no time limit, because some responses come only when a container ends.
        """
        response.disable_timeout()
        return json.loads(response.read())

    def stream_json(
        self,
        method: str,
        path: str,
        *,
        body: Body | None = None,
        query: dict[str, object] | None = None,
        content_type: str = "application/json",
        headers: Mapping[str, str] | None = None,
    ) -> Iterator[dict[str, Any]]:
        """Yield the JSON objects of a stream, one on each line, as they arrive.

        Raises the errors of `get`.
        """
        response = self.open(
            method,
            path,
            query=query,
            body=body,
            content_type=content_type,
            headers=headers,
            patient=method not in _READING,  # unpacking or a quiet build precedes the first report
        )
        response.disable_timeout()
        for line in response:
            if line.strip():
                yield json.loads(line)

    def open(
        self,
        method: str,
        path: str,
        *,
        query: dict[str, object] | None = None,
        body: Body | None = None,
        content_type: str = "application/json",
        headers: Mapping[str, str] | None = None,
        patient: bool = False,
    ) -> Response:
        """Send a request, and return the response with its body unread.

        Raises ApiError if the daemon refuses, and another CliError if it does not answer.
        """
        url = _url(path, query)
        if method not in _READING:
            self._check_change(path)
        connection = self.connection(None if patient else TIMEOUT_S)
        connection.is_change = method not in _READING
        kind = {"Content-Type": content_type} if body is not None else {}
        try:
            response = connection.request(method, url, {**kind, **(headers or {})}, body)
        except (OSError, MalformedResponse) as error:
            raise NoResponse(self._no_answer(connection, error, method)) from error
        if response.status >= 400:
            raise self._api_error(response, path)
        if self._refusal is None and response.headers.get("server") == "Shoal":
            self._refusal = ""  # spares the round trip of `require_shoal_daemon`
        stale = response.headers.get("shoal-stale")
        self.was_stale |= stale is not None
        if stale is not None and not self._has_noted_stale:
            self.note(_as_of(stale))
            self._has_noted_stale = True
        return response

    def hijack(self, path: str, body: object, **query: object) -> tuple[socket.socket, bytes]:
        """Send a POST request. Return the connection, and the bytes that followed the response.

        Attach and exec need the connection for input and output. Raises the errors of `get`.
        """
        payload = _as_json(body)
        head = (
            f"POST {_url(path, query)} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n"
            f"Upgrade: tcp\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(payload)}\r\n\r\n"
        )
        self._check_change(path)
        connection = self.connection()
        connection.is_hijacked = connection.is_change = True
        raw = self._connected(connection)
        connection.has_sent, data = True, b""
        try:
            with contextlib.suppress(BrokenPipeError):  # reading shows why
                raw.sendall(head.encode() + payload)
            while b"\r\n\r\n" not in data:
                if not (piece := raw.recv(PIECE)):
                    raise MalformedResponse("connection closed")
                data += piece
        except (OSError, MalformedResponse) as error:
            raw.close()
            raise NoResponse(self._no_answer(connection, error, "POST")) from error
        start, _, rest = data.partition(b"\r\n\r\n")
        status = int(start.split(b" ", 2)[1])
        if status >= 400:
            with raw:
                raise _refusal(status, raw, start, rest)
        raw.settimeout(None)
        return raw, rest

    def dial(self) -> socket.socket:
        """Return a connection to the daemon for another client's requests. Raises CliError."""
        connection = self.connection()
        connection.watchdog = None  # the other client decides how long it waits
        raw = self._connected(connection)
        raw.settimeout(None)
        return raw

    def _connected(self, connection: Connection) -> socket.socket:
        try:
            return connection.connect()
        except OSError as error:
            raise CliError(self._unreachable(error)) from error

    def connection(self, timeout_s: float | None = TIMEOUT_S) -> Connection:
        """Return a connection for one request. Raises CliError."""
        connection = self._new_connection(timeout_s)
        connection.watchdog = self.watchdog
        return connection

    def _new_connection(self, timeout_s: float | None) -> Connection:
        if self._unix:
            return UnixConnection(self._rest, timeout_s)
        if self._shared_login is not None:
            return self._shared_login.connection(timeout_s)
        host, _, port = self._rest.rpartition(":")
        if not is_whole_number(port) or not 0 < int(port) < 65536:
            raise CliError(f"host {self.host!r} has no port from 1 to 65535: write tcp://HOST:PORT")
        if self.tls is not None:
            from cli.client.tls import TlsConnection

            return TlsConnection(host.strip("[]"), int(port), self.tls, timeout_s)
        return TcpConnection(host.strip("[]"), int(port), timeout_s)

    def fail_over(self) -> None:
        """If the user has named several managers, change to one that answers and has a leader."""

    def _check_change(self, path: str) -> None:
        """Raise CliError if no request that changes something may be sent to `path`."""
        if self._must_note_trial:
            self._must_note_trial = False
            self.note("This is the trial cluster on this computer.")
        self.require_shoal_daemon()

    def _api_error(self, response: Response, path: str) -> ApiError:
        """Return the error in `response`. If the daemon is too old for the route, say that."""
        code = response.headers.get(reason_codes.HEADER.lower(), "")
        error = ApiError(response.status, _message(response), code)
        is_shoal = response.headers.get("server") == "Shoal"
        if not is_shoal or error.reason is not Reason.UNKNOWN_ROUTE:
            return error
        if not code and path != "/version":
            with contextlib.suppress(ApiError):
                if refusal := self.release_refusal():
                    return ApiError(error.status, refusal, Reason.UNKNOWN_ROUTE)
        if error.status != 404:  # a manager has already named the leader that is too old
            return error
        advice = f"if the daemon or its leader has a release before {VERSION}, upgrade it"
        return ApiError(error.status, f"{error}; {advice}", Reason.UNKNOWN_ROUTE)

    def _no_answer(self, connection: Connection, error: Exception, method: str) -> str:
        """Return the message for a request that has ended with `error` instead of a response."""
        unknown = f"; {_UNKNOWN}" if connection.has_sent and method not in _READING else ""
        if isinstance(error, ConnectionLost) and unknown:
            return f"the connection to {self.host} was lost ({error}){unknown}"
        if isinstance(error, TimeoutError):
            return f"the daemon at {self.host} did not answer in time{unknown}; {self._see_log()}"
        refusal = connection.close_reason()
        if untrusted := getattr(error, "verify_message", ""):
            refusal = f"its certificate is not trusted: {untrusted}"
        if refusal:
            return f"cannot talk to the daemon at {self.host}: {refusal}"
        if unknown:
            return f"the daemon at {self.host} closed the connection{unknown}; {self._see_log()}"
        return self._unreachable(error)

    def _see_log(self) -> str:
        if self._rest.startswith(f"{trial_cluster.directory()}/"):
            machine = os.path.dirname(os.path.dirname(os.path.realpath(self._rest)))
            return f"see its log: {machine}/daemon.log"
        return "see its log on that machine: journalctl -u shoald"

    def _why_not_shoal(self) -> str:
        """Return the error for a daemon that is not Shoal, or "" for Shoal."""
        try:
            name = _product(self.get("/version"))
        except ApiError as error:
            if error.status in (403, 503):  # a revoked certificate, or no leader to confirm one
                raise
            name = ""
        except ValueError:  # the answer is not JSON
            name = ""
        if name == "Shoal":
            return ""
        found = f"is {name}, not Shoal" if name else "does not say that it is Shoal"
        return (
            f"the daemon at {self.host} (address from {self._source}) {found}: nothing was "
            "changed. Give the address of a Shoal daemon with -H, such as: "
            f"shoal -H {hosts.DEFAULT_HOST}"
        )

    def _unreachable(self, error: Exception) -> str:
        if isinstance(error, PermissionError) and self._unix:
            return f"permission denied on {self.host}: run as root, or {_join_group(self._rest)}"
        why = hosts.describe_connect_error(error)
        if self.tls is not None and isinstance(error, ConnectionRefusedError):
            return (
                f"nothing listens at {self.host}: the daemon is down, or your certificate was "
                "revoked and the cluster has no other. An admin can check with: shoal access ls"
            )
        has_no_route = getattr(error, "errno", 0) in NO_ROUTE
        if has_no_route or isinstance(error, socket.gaierror):
            return (
                f"cannot reach the daemon at {self.host} ({why}): check the address, that the "
                "machine is on, and the network and firewalls on the way"
            )
        if self.host == trial_cluster.host():
            return (
                "the trial cluster does not run; start it with `shoal dev up`. For another "
                "cluster, set SHOAL_HOST=ssh://USER@MANAGER"
            )
        if self.host == hosts.DEFAULT_HOST and not self._source and not hosts.has_daemon():
            return f"cannot reach the daemon at {self.host} ({why}).\n{_FIRST_STEPS}"
        return hosts.explain_stopped_daemon(self.host, error)


def _join_group(path: str) -> str:
    """Return a text that says how a user gets access to the socket at `path`."""
    from grp import getgrgid  # imported here, as only this error needs it

    try:
        found = os.stat(path)
        group = getgrgid(found.st_gid).gr_name if found.st_gid else ""
    except (OSError, KeyError):
        return "join the socket's group"
    if not group:
        return "let a group use the socket: socket_group in shoald.toml names it"
    return f"join the group {group}, and log in again: sudo usermod -aG {group} $USER"


def _product(version: object) -> str:
    """Return the name of the program that answered GET /version with `version`, or ""."""
    match version:
        case {"Components": [{"Name": "Podman Engine"}, *_]}:
            return "Podman"  # because Podman's Platform.Name is the name of the operating system
        case {"Platform": {"Name": str(name)}} if name:
            return name
        case {"Components": [{"Name": "Engine"}, *_]}:
            return "Docker"  # builds of some distributions have no Platform.Name
    return ""


def _as_json(body: object) -> bytes:
    """Return `body` as JSON. Raises CliError if a text in it is not UTF-8, such as a file name."""
    data = json.dumps(body, ensure_ascii=False).encode(errors=_BYTES)
    try:
        data.decode()
    except UnicodeDecodeError as error:
        text = data[data.rfind(b'"', 0, error.start) + 1 : data.find(b'"', error.end)]
        raise CliError(f"{str(text)[2:-1]} is not UTF-8: the API takes no other text") from error
    return data


def _url(path: str, query: dict[str, object] | None) -> str:
    """Return the path with its query. Raises CliError if a name in the path is empty."""
    if "//" in path or path.endswith("/"):
        raise CliError("a name is empty; give the name or id of an object")
    values = {name: _parameter(value) for name, value in (query or {}).items() if value is not None}
    text = urllib.parse.quote(path, safe="/:@", errors=_BYTES)
    if not values:
        return text
    return f"{text}?{urllib.parse.urlencode(values, doseq=True, errors=_BYTES)}"


def _parameter(value: object) -> object:
    if isinstance(value, bool):
        return "1" if value else "0"
    if isinstance(value, dict):
        return json.dumps(value)
    return value


def _as_of(stale: str) -> str:
    """Return the warning for a response with outdated data.

    `stale` is the header Shoal-Stale, such as `index=4711, seconds=12.3`.
    """
    parts = dict(part.strip().partition("=")[::2] for part in stale.split(","))
    age = f"{float(parts['seconds']):.0f} s ago" if "seconds" in parts else "before the restart"
    return (
        f"Warning: there is no leader. What you see is as of {age} (entry {parts.get('index')}); "
        "writes fail until more than half of the managers run"
    )


def _message(response: Response) -> str:
    return _said(response.read()) or f"the daemon answered {response.status} {response.reason}"


def _said(data: bytes) -> str:
    """Return the error text in a response."""
    try:
        # The API has Docker's text, because Docker's clients may search for it.
        text = str(json.loads(data)["message"])
        return text.replace('"docker swarm unlock"', '"shoal swarm unlock"')
    except (ValueError, KeyError, TypeError):
        return data.decode(errors="replace").strip()


def _refusal(status: int, raw: socket.socket, head: bytes, rest: bytes) -> ApiError:
    lines = (line.partition(":") for line in head.decode("latin-1").split("\r\n")[1:])
    headers = {name.strip().lower(): value.strip() for name, _, value in lines}
    length = int(headers.get("content-length", 0))
    while len(rest) < length and (piece := raw.recv(PIECE)):
        rest += piece
    return ApiError(status, _said(rest), headers.get(reason_codes.HEADER.lower(), ""))
