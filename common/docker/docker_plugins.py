"""Finds and calls Docker plugins that run as separate programs.

A plugin is an HTTP server. The plugin NAME has one of these files in a directory for plugins, or
there in the subdirectory NAME (https://docs.docker.com/engine/extend/plugin_api/):

    NAME.sock   the plugin's socket
    NAME.spec   the plugin's address
    NAME.json   the plugin's address, and the paths of TLS files

If a plugin has such files in several directories, the first directory counts. There, .sock is used
before .spec, and .spec before .json.

This module checks only the types in a plugin's answer. Callers have to check the values.
"""

import asyncio
import contextlib
import os
import ssl
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TypeVar
from urllib.parse import urlsplit

import msgspec
from aiohttp import (
    BaseConnector,
    ClientConnectorError,
    ClientError,
    ClientSession,
    TCPConnector,
    UnixConnector,
)

from common.asyncio_tasks import gather_or_cancel, read_in_thread
from common.backoff import Backoff
from common.config import HttpProxyConfig
from common.crypto.tls import internet_client_context, shared_internet_context
from common.docker import go_json_reader
from common.errors import Invalid, Unavailable, describe_error
from common.wire.http_proxies import proxy_for

VOLUME_DRIVER = "VolumeDriver"
SECRET_PROVIDER = "secretprovider"

_MEDIA_TYPE = "application/vnd.docker.plugins.v1.2+json"
_KINDS = (".sock", ".spec", ".json")
_SCHEMES = ("unix", "tcp", "http", "https")
_FILE_MAX = 64 << 10  # maximum size of a .spec or .json file in bytes
_ANSWER_MAX = 4 << 20  # maximum size of an answer in bytes
_NO_PROXIES = HttpProxyConfig()
_WORDS_MAX = 500  # maximum length of a plugin's error message in characters
# Time limit for the first answer; it is long, because some plugins start when they are called
_FIRST_ANSWER_S = 10.0
_LIST_S = 2.0  # time limit when only listing plugins
_SILENT_S = 30.0  # seconds for which a plugin counts as silent after a request without an answer
START_S = 30.0  # time to wait for a missing plugin, for example after boot; as long as Docker waits
_FIRST_WAIT_S, _WAIT_MAX_S = 0.1, 2.0

T = TypeVar("T")


class PluginError(Unavailable):
    """The plugin answered the request with an error."""


class _NotReached(Unavailable):
    """The plugin is missing or the connection to it failed, so it has received no request."""


class _TLS(msgspec.Struct, frozen=True, rename="pascal"):
    insecure_skip_verify: bool = False
    ca_file: str = msgspec.field(default="", name="CAFile")
    cert_file: str = ""
    key_file: str = ""


class _Description(msgspec.Struct, frozen=True, rename="pascal"):
    addr: str
    tls: _TLS = msgspec.field(default=_TLS(), name="TLSConfig")


class PluginAddress(msgspec.Struct, frozen=True):
    """The address of a plugin.

    `mark` changes when `file` is edited, or created again, for example by a restart of the plugin.
    """

    file: str
    mark: tuple[int, int]
    address: str = ""
    tls: _TLS = _TLS()
    problem: str = ""  # why the address cannot be used


class _Manifest(msgspec.Struct, frozen=True, rename="pascal"):
    implements: tuple[str, ...] | None = None


class _Failure(msgspec.Struct, frozen=True, rename="pascal"):
    err: str | None = None


class DockerPlugins:
    """Finds and calls the plugins that files in `directories` describe."""

    def __init__(self, directories: Sequence[Path], proxies: HttpProxyConfig = _NO_PROXIES) -> None:
        """Look for plugins in `directories`. Use `proxies` to reach plugins on other machines."""
        self._directories = directories
        self._proxies = proxies
        self._known: dict[PluginAddress, tuple[str, ...]] = {}  # plugin -> kinds that it implements
        # Plugin -> time of its last request without an answer, on the event loop's clock
        self._silent: dict[PluginAddress, float] = {}

    async def names(self, kind: str, *, awake: bool = False) -> list[str]:
        """Return the names of the plugins that implement `kind`.

        A plugin that has said what it implements is not asked again, unless its file has changed.
        With `awake`, leave out plugins whose last request had no answer and is less than 30 s old.
        """
        places = await read_in_thread(discover_plugins, self._directories)
        present = set(places.values())
        self._known = {place: kinds for place, kinds in self._known.items() if place in present}
        now = asyncio.get_running_loop().time()
        self._silent = {
            place: since
            for place, since in self._silent.items()
            if place in present and now - since < _SILENT_S
        }
        new = [each for each in places.items() if each[1] not in {*self._known, *self._silent}]
        await gather_or_cancel(self._try(*each) for each in new)
        return sorted(
            name
            for name, place in places.items()
            if kind in self._known.get(place, ()) and not (awake and place in self._silent)
        )

    async def _try(self, name: str, place: PluginAddress) -> None:
        with contextlib.suppress(Unavailable):
            await self._activate(name, place, _LIST_S)

    async def call(
        self,
        name: str,
        kind: str,
        method: str,
        arguments: Mapping[str, object],
        answer: type[T],
        deadline_s: float,
        *,
        wait: bool = True,
    ) -> T:
        """Call `method` of the plugin `name`, which must implement `kind`, and return the answer.

        With `wait`, try for up to START_S seconds to find the plugin and to connect to it.
        Raises PluginError if the answer is an error, Invalid if the plugin does not implement
        `kind`, and Unavailable if there is no such plugin or no valid answer.
        """
        data = msgspec.json.encode(arguments)
        backoff, now = Backoff(_FIRST_WAIT_S, _WAIT_MAX_S), asyncio.get_running_loop().time
        give_up_at = now() + (START_S if wait else 0)
        while True:
            try:
                place = await self._find(name)
                await self._check_kind(name, place, kind, min(deadline_s, _FIRST_ANSWER_S))
                return await self._ask(name, place, method, data, answer, deadline_s)
            except _NotReached:
                wait_s = backoff.next_delay_s()
                if now() + wait_s > give_up_at:
                    raise
            await asyncio.sleep(wait_s)

    async def _find(self, name: str) -> PluginAddress:
        places = await read_in_thread(discover_plugins, self._directories)
        place = places.get(name.removesuffix(":latest"))
        if place is None:
            directories = ", ".join(map(str, self._directories))
            raise _NotReached(
                f"plugin {name!r} not found: no {name}.sock, .spec or .json in {directories}; "
                "start it, or give another name"
            )
        return place

    async def _check_kind(
        self, name: str, place: PluginAddress, kind: str, deadline_s: float
    ) -> None:
        kinds = self._known.get(place)
        if kinds is None:
            kinds = await self._activate(name, place, deadline_s)
        if kind not in kinds:
            raise Invalid(
                f"plugin {name!r} does not implement {kind}, but {', '.join(kinds) or 'nothing'}"
            )

    async def _activate(
        self, name: str, place: PluginAddress, deadline_s: float
    ) -> tuple[str, ...]:
        found = await self._ask(name, place, "Plugin.Activate", b"", _Manifest, deadline_s)
        kinds = self._known[place] = found.implements or ()
        return kinds

    async def _ask(
        self,
        name: str,
        place: PluginAddress,
        method: str,
        data: bytes,
        answer: type[T],
        deadline_s: float,
    ) -> T:
        if place.problem:
            raise Unavailable(f"plugin {name!r}: {place.file}: {place.problem}")
        try:
            async with asyncio.timeout(deadline_s):
                status, said = await _post(place, method, data, self._proxies)
        except TimeoutError as error:
            self._silent[place] = asyncio.get_running_loop().time()
            raise Unavailable(
                f"plugin {name!r} did not answer {method} in {deadline_s:g} s"
            ) from error
        except (ClientError, OSError, ValueError) as error:
            self._silent[place] = asyncio.get_running_loop().time()
            problem = _NotReached if isinstance(error, ClientConnectorError) else Unavailable
            raise problem(
                f"plugin {name!r} cannot be reached at {place.address}: {describe_error(error)}; "
                "is it running?"
            ) from error
        self._silent.pop(place, None)
        try:
            if words := _error_text(status, said):
                raise PluginError(f"plugin {name!r}: {words}")
            is_empty = said.strip() in (b"", b"null")
            return go_json_reader.decode(b"{}" if is_empty else said, answer)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            # The message does not contain the answer, because the answer can contain a secret.
            raise Unavailable(
                f"plugin {name!r} gave an invalid answer to {method}: {error}"
            ) from error


def discover_plugins(directories: Sequence[Path]) -> dict[str, PluginAddress]:
    """Return the addresses of all plugins by their names. Call it in a thread: it reads files."""
    found: dict[str, PluginAddress] = {}
    for directory in directories:
        for name, path in sorted(_files(directory), key=lambda each: _KINDS.index(each[1].suffix)):
            if name not in found:
                with contextlib.suppress(OSError):  # the file was deleted meanwhile
                    found[name] = _place(path)
    return found


def _files(directory: Path) -> Iterator[tuple[str, Path]]:
    """Yield each plugin's name, and the path of its .sock, .spec or .json file."""
    try:
        # Names must be printable, because they are sent to managers as text.
        entries = sorted(filter(str.isprintable, os.listdir(directory)))
    except OSError:  # most machines do not have this directory
        return
    for entry in entries:
        path = directory / entry
        if path.suffix in _KINDS:
            yield path.stem, path
        elif os.path.isdir(path):
            for kind in _KINDS:
                if os.path.exists(inner := path / f"{entry}{kind}"):
                    yield entry, inner


def _place(path: Path) -> PluginAddress:
    info = path.stat()
    file, mark = str(path), (info.st_ino, info.st_mtime_ns)
    if path.suffix == ".sock":
        problem = "" if stat.S_ISSOCK(info.st_mode) else "is not a socket"
        return PluginAddress(file, mark, f"unix://{path}", problem=problem)
    if not stat.S_ISREG(info.st_mode):  # opening a named pipe can block forever
        return PluginAddress(file, mark, problem="is not a file")
    try:
        with path.open("rb") as opened:
            text = opened.read(_FILE_MAX)
        if path.suffix == ".spec":
            said = _Description(text.decode().strip())
        else:
            said = go_json_reader.decode(text, _Description)
        parts = urlsplit(said.addr)
        wrong = parts.scheme not in _SCHEMES or not (parts.netloc or parts.path)
    except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
        return PluginAddress(file, mark, problem=str(error))
    problem = "its address must be unix://PATH, tcp://HOST:PORT or https://HOST" if wrong else ""
    return PluginAddress(file, mark, said.addr, said.tls, problem)


async def _post(
    place: PluginAddress, method: str, data: bytes, proxies: HttpProxyConfig
) -> tuple[int, bytes]:
    """Send a POST request, and return status and body.

    Raises ClientError or OSError, or ValueError if the answer is too long.
    """
    parts = urlsplit(place.address)
    connector: BaseConnector
    if parts.scheme == "unix":
        connector, base = UnixConnector(parts.netloc + parts.path), "http://plugin"
    elif parts.scheme == "https":
        context = await read_in_thread(_context, place.tls)
        connector, base = TCPConnector(ssl=context), f"https://{parts.netloc}"
    else:
        context = await read_in_thread(shared_internet_context)  # for a proxy with TLS
        connector, base = TCPConnector(ssl=context), f"http://{parts.netloc}"
    headers = {"Accept": _MEDIA_TYPE, "Content-Type": _MEDIA_TYPE}
    proxy = None if parts.scheme == "unix" else proxy_for(urlsplit(base), proxies)
    async with (
        ClientSession(connector=connector) as session,
        session.post(
            f"{base}/{method}", data=data, headers=headers, allow_redirects=False, proxy=proxy
        ) as answer,
    ):
        said = bytearray()
        async for part in answer.content.iter_any():
            said += part
            if len(said) > _ANSWER_MAX:
                raise ValueError(f"an answer of more than {_ANSWER_MAX} bytes")
        return answer.status, bytes(said)


def _context(tls: _TLS) -> ssl.SSLContext:
    """Return the TLS settings for a plugin.

    As in Docker, the plugin's certificate is checked only if its .json file has a `CAFile` and does
    not set `InsecureSkipVerify`.
    """
    context = internet_client_context(tls.ca_file)
    if tls.insecure_skip_verify or not tls.ca_file:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if tls.cert_file:
        context.load_cert_chain(tls.cert_file, tls.key_file or None)
    return context


def _error_text(status: int, said: bytes) -> str:
    """Return the error text in a plugin's answer, or "" if the answer is no error."""
    try:
        words = go_json_reader.decode(said, _Failure).err or ""
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        words = said.decode(errors="replace").strip() if status != 200 else ""
    if not words and status != 200:
        words = f"status {status}"  # not the answer itself: JSON without `Err` can have a secret
    return words[:_WORDS_MAX]
