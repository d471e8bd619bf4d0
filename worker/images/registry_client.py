"""Sends requests to a registry: handles TLS, redirects, authentication and busy servers."""

import asyncio
import contextlib
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import SplitResult, urljoin, urlsplit

import aiohttp
import msgspec
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from common import go_json_reader
from common.config import Proxies
from common.errors import Forbidden, Invalid, ShoalError, Unauthorized, Unavailable, describe
from common.model.image import RegistryAuth
from common.proxies import proxy_for
from common.tls import public_client_context
from worker.images import auth as authentication
from worker.images.auth import Challenge, TokenAnswer
from worker.images.registry_hosts import Host, is_off_limits

Body = Callable[[], AsyncIterator[bytes]]
"""Returns a request's body. It is called again each time that the request is repeated."""

_TIMEOUT = aiohttp.ClientTimeout(total=None, sock_connect=10, sock_read=30)
# A longer timeout for requests that send data, because the registry can need time to copy the data.
_PATIENT = aiohttp.ClientTimeout(total=None, sock_connect=10, sock_read=300)
_MAX_REDIRECTS = 5
_SAME_METHOD, _REDIRECTS = (307, 308), (301, 302, 303, 307, 308)
_MAX_TOKEN = 1024 * 1024
_BUSY = (429, 502, 503, 504)
_TRIES = 5
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.25, 10.0
_LONGEST_WAIT_S = 60.0  # a registry that asks for a longer pause is not tried again
# Errors of OpenSSL if the server answers in plain HTTP: before OpenSSL 3.2, and since 3.2.
_NO_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
_READ_BUFFER = 1024 * 1024
_PORTS = {"http": 80, "https": 443}
_CLIENT = "shoal"  # name of this client for token servers
_OFF_LIMITS = "a loopback, link-local or metadata address; registries must not redirect there"


class Web:
    """The connections to all registries, and to other servers to which they redirect."""

    def __init__(self, proxies: Proxies) -> None:
        context = public_client_context()
        self.trusted = _session(context, None)
        self.guarded = _session(context, _Guarded())
        self._proxies = proxies

    def proxy(self, target: SplitResult) -> str | None:
        """Return the proxy for a URL, or None."""
        return proxy_for(target, self._proxies)

    def session(self, target: SplitResult, *, is_trusted: bool) -> aiohttp.ClientSession:
        """Return the HTTP session for a URL.

        The session for redirect targets refuses the addresses of `is_off_limits`. It is not used
        with a proxy, because the proxy can have such an address.
        """
        return self.trusted if is_trusted or self.proxy(target) else self.guarded

    async def close(self) -> None:
        await self.trusted.close()
        await self.guarded.close()


class Connection:
    """The connection to one registry for one user.

    `scopes` are the rights that a token must have.
    """

    def __init__(
        self, web: Web, host: Host, scopes: Sequence[str], auth: RegistryAuth | None
    ) -> None:
        self._web = web
        self._host = host
        self._scopes = tuple(scopes)
        self._auth = auth or RegistryAuth()
        self._bases = host.bases
        self._authorization = ""
        if self._auth.registrytoken:
            self._authorization = f"Bearer {self._auth.registrytoken}"
        self._login = asyncio.Lock()
        self.identity_token = ""  # token for later logins, if the token server gave one

    @property
    def host(self) -> str:
        return self._host.name

    def get(
        self, path: str, headers: Mapping[str, str] | None = None
    ) -> contextlib.AbstractAsyncContextManager[aiohttp.ClientResponse]:
        return self.request("GET", path, headers)

    @contextlib.asynccontextmanager
    async def request(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str] | None = None,
        body: Body | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request, and yield the response, whatever its status is.

        The caller reads the response's body. `target` is a path of the registry, or a URL that the
        registry returned. A request with a body is not repeated if the connection breaks.

        Raises Unavailable, Invalid, Unauthorized if the token server refuses the login, and
        Forbidden for a redirect or a token server that is not allowed.
        """
        wanted = _Wanted(method, target, headers or {}, body)
        used = self._authorization
        response = await self._send_with_retries(wanted)
        if response.status == 401:
            response = await self._authorized(wanted, response, used)
        try:
            yield response
        finally:
            response.close()

    def located(self, response: aiohttp.ClientResponse) -> str:
        """Return the URL in a response's Location header. Raises Forbidden for a refused URL."""
        return self._checked(str(response.url), response.headers.get("Location", ""))

    async def _authorized(
        self, wanted: "_Wanted", refused: aiohttp.ClientResponse, used: str
    ) -> aiohttp.ClientResponse:
        asked = refused.headers.getall("WWW-Authenticate", [])
        challenges = [one for value in asked for one in authentication.challenges(value)]
        async with self._login:
            if self._authorization == used and not await self._answer(challenges):
                return refused
        refused.close()
        return await self._send_with_retries(wanted)

    async def _answer(self, challenges: list[Challenge]) -> bool:
        """Prepare credentials for one of the challenges.

        Return False if there are no credentials, or if they were already tried.
        """
        before = self._authorization
        for challenge in sorted(challenges, key=lambda one: one.scheme != "bearer"):
            if challenge.scheme == "bearer":
                self._authorization = f"Bearer {await self._token(challenge)}"
                break
            if challenge.scheme == "basic" and (value := authentication.basic(self._auth)):
                self._authorization = value
                break
        return self._authorization not in ("", before)

    async def _token(self, challenge: Challenge) -> str:
        authentication.check_realm(challenge.realm, self.host, self._host.insecure)
        realm = urlsplit(challenge.realm)
        self._check_target(realm)
        self._scopes = tuple(dict.fromkeys((*self._scopes, *challenge.scope.split())))
        service = {"service": challenge.service}
        # The registry's certificate settings also apply to its token server, as in Docker.
        request: dict[str, Any] = {
            "allow_redirects": False, "timeout": _TIMEOUT, "ssl": self._host.tls,
            "proxy": self._web.proxy(realm),
        }  # fmt: skip
        trusted = self._host.local or self._is_home(realm)
        session = self._web.session(realm, is_trusted=trusted)
        try:
            if self._auth.identitytoken:
                known = {"refresh_token": self._auth.identitytoken, "client_id": _CLIENT}
                fields = service | known | {"grant_type": "refresh_token"}
                fields["scope"] = " ".join(self._scopes)
                answer = session.post(challenge.realm, data=fields, **request)
            else:
                wanted = [*service.items(), *(("scope", scope) for scope in self._scopes)]
                if value := authentication.basic(self._auth):
                    request["headers"] = {"Authorization": value}
                    # A login needs no scopes. Ask for a token that can replace the password later.
                    if not self._scopes:
                        wanted += [("offline_token", "true"), ("client_id", _CLIENT)]
                answer = session.get(challenge.realm, params=wanted, **request)
            async with answer as response:
                return await self._read_token(response)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise Unavailable(
                f"the token server of registry {self.host} does not answer: {_reason(error)}"
            ) from error

    async def _read_token(self, response: aiohttp.ClientResponse) -> str:
        if response.status >= 400:
            _, message = await complaint(response)
            if response.status in (400, 401, 403):
                given = self._auth.identitytoken or authentication.basic(self._auth)
                reason = "incorrect username or password" if given else "authentication required"
                raise Unauthorized(f"registry {self.host}: unauthorized: {message or reason}")
            raise self._no_token(response, message)
        data = await bounded(response, _MAX_TOKEN, "a token")
        try:
            answer = go_json_reader.decode(data, TokenAnswer)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise self._no_token(response) from error
        if not answer.value:
            raise self._no_token(response)
        self.identity_token = answer.refresh_token
        return answer.value

    def _no_token(self, response: aiohttp.ClientResponse, message: str = "") -> Unavailable:
        return Unavailable(
            f"the token server of registry {self.host} answers with status {response.status} and "
            f"no token{f': {message}' if message else ''}"
        )

    async def _send_with_retries(self, wanted: "_Wanted") -> aiohttp.ClientResponse:
        """Send the request, and repeat it if the registry is busy or the connection fails.

        After `_TRIES` attempts, return the last response, or raise its error.
        """
        pause = _FIRST_PAUSE_S
        for left in range(_TRIES - 1, -1, -1):
            asked = 0.0
            try:
                response = await self._send(wanted)
            except Unavailable as error:
                hopeless = isinstance(error.__cause__, aiohttp.ClientConnectorError)
                if left == 0 or hopeless or wanted.body is not None:
                    # Do not repeat requests with a body, or to an unknown host or closed port.
                    raise
            else:
                asked = retry_after(response.headers.get("Retry-After", ""), time.time())
                if response.status not in _BUSY or left == 0 or asked > _LONGEST_WAIT_S:
                    return response
                response.close()
            await asyncio.sleep(max(asked, min(pause, _LONGEST_PAUSE_S)))
            pause *= 2
        raise AssertionError("unreachable")

    async def _send(self, wanted: "_Wanted") -> aiohttp.ClientResponse:
        """Send the request with TLS, or without if that is allowed.

        Later requests use the scheme (https or http) that worked.
        """
        error: Exception | None = None
        for base in self._bases:
            try:
                response = await self._follow(wanted, base)
            except (aiohttp.ClientError, TimeoutError, OSError) as failed:
                error = error or failed
            else:
                self._bases = (base,)
                return response
        assert error is not None
        raise Unavailable(f"cannot reach registry {self.host}: {_reason(error)}") from error

    async def _follow(self, wanted: "_Wanted", base: str) -> aiohttp.ClientResponse:
        url = self._checked(base, wanted.target)
        for _ in range(_MAX_REDIRECTS + 1):
            at_home = self._is_home(urlsplit(url))
            sent = dict(wanted.headers)
            # Send credentials to the registry only, not to redirect targets.
            if at_home and self._authorization:
                sent["Authorization"] = self._authorization
            session = self._web.session(urlsplit(url), is_trusted=at_home or self._host.local)
            response = await session.request(
                wanted.method,
                URL(url, encoded=True),  # signed URLs must be sent exactly as they are
                headers=sent,
                data=wanted.body() if wanted.body is not None else None,
                allow_redirects=False,
                timeout=_TIMEOUT if wanted.method in ("GET", "HEAD") else _PATIENT,
                ssl=self._host.tls if at_home else True,
                proxy=self._web.proxy(urlsplit(url)),
            )
            followed = _REDIRECTS if wanted.method in ("GET", "HEAD") else _SAME_METHOD
            if response.status not in followed:
                return response
            response.close()
            url = self._checked(url, response.headers.get("Location", ""))
        raise Forbidden(f"registry {self.host} redirects more than {_MAX_REDIRECTS} times")

    def _checked(self, url: str, location: str) -> str:
        """Return the absolute URL of `location`, a path or URL of the server at `url`.

        Raises Forbidden if the URL is not valid or leads from https to http, or if `_check_target`
        refuses it. An http URL of the same server is not refused, but changed to https: a registry
        behind a TLS proxy can return such URLs.
        """
        try:
            here, there = urlsplit(url), urlsplit(urljoin(url, location))
            is_web = there.scheme in ("http", "https") and there.hostname and there.port != 0
        except ValueError:  # the port or the address is invalid
            is_web = False
        if not is_web:
            raise Forbidden(
                f"registry {self.host} redirects to {location[:200]!r}, which is not a valid web "
                "address"
            )
        if here.scheme == "https" and there.scheme == "http":
            if (here.hostname, here.port or 443) != (there.hostname, there.port or 443):
                raise Forbidden(f"registry {self.host} redirects from https to {there.geturl()!r}")
            there = there._replace(scheme="https")
        self._check_target(there)
        return there.geturl()

    def _check_target(self, target: SplitResult) -> None:
        """Raise Forbidden if a URL has a loopback address, or another address of `is_off_limits`.

        URLs of the registry itself are always allowed. If the registry has a loopback address, all
        URLs are allowed. If the URL contains a host name, `_Guarded` checks its addresses later,
        unless the request goes through a proxy.
        """
        name = target.hostname or ""
        if self._host.local or self._is_home(target):
            return
        refused = name == "localhost" or name.endswith(".localhost")
        with contextlib.suppress(ValueError):
            refused = refused or is_off_limits(name)
        if refused:
            raise Forbidden(f"registry {self.host} redirects to {target.geturl()!r}, {_OFF_LIMITS}")

    def _is_home(self, target: SplitResult) -> bool:
        """Whether a URL belongs to the registry itself."""
        return any(_place(target) == _place(urlsplit(base)) for base in self._host.bases)


def _place(url: SplitResult) -> tuple[str | None, int | None]:
    return url.hostname, url.port or _PORTS.get(url.scheme)


class _Wanted(msgspec.Struct, frozen=True):
    method: str
    target: str
    headers: Mapping[str, str]
    body: Body | None


class _Guarded(AbstractResolver):
    """Resolves host names. Raises OSError for addresses to which registries must not redirect."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        found = await aiohttp.ThreadedResolver().resolve(host, port, family)
        if any(is_off_limits(one["host"]) for one in found):
            raise OSError(None, f"the address of {host} is {_OFF_LIMITS}")
        return found

    async def close(self) -> None:
        """Do nothing, because there is nothing to close."""


def _session(context: ssl.SSLContext, resolver: AbstractResolver | None) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(ssl=context, resolver=resolver),
        auto_decompress=False,  # digests are calculated from the bytes as they are sent
        cookie_jar=aiohttp.DummyCookieJar(),
        headers={"User-Agent": "shoal", "Accept-Encoding": "identity"},
        read_bufsize=_READ_BUFFER,
    )


async def bounded(response: aiohttp.ClientResponse, limit: int, what: str) -> bytes:
    """Return the whole body of a response.

    Raises Invalid if it is larger than `limit` bytes, and Unavailable if the connection breaks.
    """
    data = bytearray()
    try:
        async for chunk in response.content.iter_any():
            data += chunk
            if len(data) > limit:
                raise Invalid(f"{what} is larger than {limit} bytes")
    except (aiohttp.ClientError, TimeoutError) as error:
        raise Unavailable(
            f"the connection to the registry broke while it sent {what}: {describe(error)}"
        ) from error
    return bytes(data)


async def complaint(response: aiohttp.ClientResponse) -> tuple[str, str]:
    """Return the code and text of a registry's error, or ("", "") if there is none."""
    try:
        body = msgspec.json.decode(await bounded(response, 64 * 1024, "a complaint"))
        first = body["errors"][0]
        return str(first.get("code", "")), str(first.get("message", ""))[:200]
    except (
        msgspec.DecodeError, UnicodeDecodeError, RecursionError, ShoalError, LookupError, TypeError,
        AttributeError,
    ):  # fmt: skip
        return "", ""


def retry_after(header: str, now: float) -> float:
    """Return how many seconds a client has to wait because of a `Retry-After` header.

    The header contains a number of seconds, or a date. For any other text, the result is 0.
    """
    if header.isdecimal():
        return float(header)
    try:
        return max(parsedate_to_datetime(header).timestamp() - now, 0.0)
    except (ValueError, OverflowError):
        return 0.0


def _reason(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return "it does not answer in time"
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        refused = error.certificate_error
        return f"its certificate is not trusted: {getattr(refused, 'verify_message', refused)}"
    if getattr(getattr(error, "os_error", None), "reason", "") in _NO_TLS:
        return "it does not use TLS; to allow that, add it to insecure_registries in shoald.toml"
    return describe(error)
