"""Sends requests to a registry: handles TLS, redirects, authentication and busy servers."""

import asyncio
import contextlib
import math
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from email.utils import parsedate_to_datetime
from functools import partial
from urllib.parse import SplitResult, urljoin, urlsplit

import aiohttp
import msgspec
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from common import trial_cluster
from common.asyncio_tasks import read_in_thread
from common.config import HttpProxyConfig
from common.crypto.tls import internet_client_context
from common.docker import go_json_reader
from common.errors import Forbidden, Invalid, ShoalError, Unauthorized, Unavailable, describe_error
from common.model.image import RegistryAuth
from common.reason_codes import Reason
from common.wire.http_proxies import proxy_for
from worker.images.registry import auth as authentication
from worker.images.registry.auth import Challenge, TokenResponse
from worker.images.registry.rate_limits import RateLimits
from worker.images.registry.registry_hosts import RegistryHost, is_restricted_address

Body = Callable[[], AsyncIterator[bytes]]
"""Returns a request's body. It is called again each time that the request is repeated."""

_TIMEOUT = aiohttp.ClientTimeout(total=None, sock_connect=10, sock_read=30)
# A longer timeout for requests that send data, because the registry can need time to copy the data.
_LONG_TIMEOUT = aiohttp.ClientTimeout(total=None, sock_connect=10, sock_read=300)
# The registry can answer in place of a mirror, so a mirror that drops packets is soon given up.
_OF_MIRRORS = aiohttp.ClientTimeout(total=None, sock_connect=4, sock_read=30)
_MAX_REDIRECTS = 5
_SAME_METHOD, _REDIRECTS = (307, 308), (301, 302, 303, 307, 308)
_MAX_TOKEN = 1024 * 1024
_BUSY = (429, 500, 502, 503, 504)
_TRIES = 5
_TRIES_IN_OUTAGE = 7  # the pauses add up to 16 seconds, in which a server can restart
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.25, 10.0
_LONGEST_WAIT_S = 60.0  # a registry that asks for a longer pause is not tried again
# Errors of OpenSSL if the server answers in plain HTTP: before OpenSSL 3.2, and since 3.2.
_NO_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
_READ_BUFFER = 1024 * 1024
_PORTS = {"http": 80, "https": 443}
_CLIENT = "shoal"  # name of this client for token servers
_OFF_LIMITS = "a loopback, link-local or metadata address; registries must not redirect there"


class HttpSessions:
    """The connections to all registries, and to other servers to which they redirect."""

    def __init__(self, proxies: HttpProxyConfig) -> None:
        context = internet_client_context()
        self.trusted = _session(context, None)
        self.guarded = _session(context, _RestrictedResolver())
        self.rate_limits = RateLimits(time.monotonic)
        self._proxies = proxies

    def proxy_for_url(self, target: SplitResult) -> str | None:
        """Return the proxy for a URL, or None."""
        return proxy_for(target, self._proxies)

    def session_for_url(self, target: SplitResult, *, is_trusted: bool) -> aiohttp.ClientSession:
        """Return the HTTP session for a URL.

        The session for redirect targets refuses the addresses of `is_restricted_address`. It is not
        used with a proxy, because the proxy can have such an address.
        """
        return self.trusted if is_trusted or self.proxy_for_url(target) else self.guarded

    async def close(self) -> None:
        await self.trusted.close()
        await self.guarded.close()


class RegistryConnection:
    """The connection to one registry for one user.

    `scopes` are the permissions that a token must have. `settings` returns the operator's settings
    for another server to which the registry redirects; it may block.
    """

    def __init__(
        self,
        web: HttpSessions,
        host: RegistryHost,
        scopes: Sequence[str],
        auth: RegistryAuth | None,
        settings: Callable[[str], RegistryHost] | None = None,
    ) -> None:
        self._settings = settings
        self._others_tls: dict[str, ssl.SSLContext | bool] = {}
        self._has_answered = False
        self._web = web
        self._host = host
        self._scopes = tuple(scopes)
        self._auth = auth or RegistryAuth()
        self._bases = host.bases
        # The header Authorization, by `_party`: each server gets only what it has asked for.
        self._authorizations: dict[str, str] = {}
        if self._auth.registrytoken:
            self._authorizations[""] = f"Bearer {self._auth.registrytoken}"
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

        Raises Unavailable, Invalid, Unauthorized if the token server refuses the credentials, and
        Forbidden for a redirect or a token server that is not allowed.
        """
        wanted = _Request(method, target, headers or {}, body)
        used = dict(self._authorizations)
        response = await self._with_retries(partial(self._send, wanted), wanted)
        asked: set[str] = set()
        # The registry may want credentials, and then another registry to which it redirects.
        while response.status == 401 and (party := self.redirect_host(response)) not in asked:
            asked.add(party)
            if len(asked) > _MAX_REDIRECTS or not await self._log_in(response, used.get(party, "")):
                break
            response.close()
            response = await self._with_retries(partial(self._send, wanted), wanted)
        try:
            yield response
        finally:
            response.close()

    def location_url(self, response: aiohttp.ClientResponse) -> str:
        """Return the URL in a response's Location header. Raises Forbidden for a refused URL."""
        return self._checked(str(response.url), response.headers.get("Location", ""))

    def redirect_host(self, response: aiohttp.ClientResponse) -> str:
        """Return the server that has answered after a redirect; "" for the registry itself."""
        return self._party(urlsplit(str(response.url)))

    def _party(self, target: SplitResult) -> str:
        return "" if self._is_home(target) else _server(target)

    async def _log_in(self, refused: aiohttp.ClientResponse, used: str) -> bool:
        """Prepare credentials for one of the challenges in `refused`, a request with `used`.

        Return False if there are no credentials, or if they were already tried. The user's login is
        only for the registry itself.
        """
        asked = refused.headers.getall("WWW-Authenticate", [])
        challenges = [one for value in asked for one in authentication.parse_challenges(value)]
        party = self.redirect_host(refused)
        auth = RegistryAuth() if party else self._auth
        async with self._login:
            if self._authorizations.get(party, "") != used:
                return True  # another request has just logged in
            bearer = next((one for one in challenges if one.scheme == "bearer"), None)
            if bearer is not None:
                self._authorizations[party] = f"Bearer {await self._token(bearer, party)}"
            elif any(one.scheme == "basic" for one in challenges):
                self._authorizations[party] = authentication.basic_auth_header(auth) or used
            return self._authorizations.get(party, "") != used

    async def _token(self, challenge: Challenge, party: str) -> str:
        authentication.check_realm(challenge.realm, self.host, self._host.insecure)
        if party:
            auth, scopes = RegistryAuth(), tuple(challenge.scope.split()) or self._scopes
        else:
            auth = self._auth
            scopes = tuple(dict.fromkeys((*self._scopes, *challenge.scope.split())))
        wanted = _token_request(challenge, scopes, auth)
        realm = urlsplit(challenge.realm)
        self._check_target(realm)
        login = "" if auth.identitytoken else authentication.basic_auth_header(auth)

        async def send() -> aiohttp.ClientResponse:
            try:
                return await self._follow(
                    wanted, wanted.target, lambda url: login if _place(url) == _place(realm) else ""
                )
            except _NoResponse as failed:
                raise Unavailable(
                    f"the token server of registry {self.host}, {_server(failed.url)}, does not "
                    f"answer: {_reason(failed.error)}"
                ) from failed.error

        async with await self._with_retries(send, wanted) as response:
            if party and response.status in (400, 401, 403):
                raise redirect_denied_error(self.host, party, response.status, "")
            answer = await self._read_token(response)
        if not party:
            # Keep only accepted scopes: every later request for a token repeats them, and would
            # be refused, too.
            self._scopes = scopes
            self.identity_token = answer.refresh_token
        return answer.value

    async def _read_token(self, response: aiohttp.ClientResponse) -> TokenResponse:
        if response.status >= 400:
            _, message = await read_registry_error(response)
            if response.status in (400, 401, 403):
                given = self._auth.identitytoken or authentication.basic_auth_header(self._auth)
                reason = "incorrect username or password" if given else "authentication required"
                raise Unauthorized(
                    f"registry {self.host}: unauthorized: {message or reason}",
                    reason=Reason.REGISTRY_DENIED,
                )
            if response.status == 429:
                raise rate_limit_error(self.host, message or "its token server gives no token")
            raise self._no_token(response, message)
        data = await read_limited_body(response, _MAX_TOKEN, "a token")
        try:
            answer = go_json_reader.decode(data, TokenResponse)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise self._no_token(response) from error
        if not answer.value:
            raise self._no_token(response)
        return answer

    def _no_token(self, response: aiohttp.ClientResponse, message: str = "") -> Unavailable:
        return Unavailable(
            f"the token server of registry {self.host}, {_server(urlsplit(str(response.url)))}, "
            f"answers with status {response.status} and no token{f': {message}' if message else ''}"
        )

    async def _with_retries(
        self, send: Callable[[], Awaitable[aiohttp.ClientResponse]], wanted: "_Request"
    ) -> aiohttp.ClientResponse:
        """Call `send`, and repeat that if the server is busy or the connection fails.

        After the last attempt, return its response, or raise its error. If that response has
        status 429, further reads raise Unavailable for a while, and are not sent.
        """
        # Registries count for each login, and Docker Hub does not count requests for a digest.
        counted = (self.host, self._auth, wanted.method)
        if pause_s := self._web.rate_limits.remaining_s(counted):
            raise rate_limit_error(self.host, f"this node asks again in {math.ceil(pause_s)} s")
        done = 0
        while True:
            done, asked = done + 1, 0.0
            try:
                response = await send()
            except Unavailable as error:
                if wanted.body is not None or done >= self._tries(error.__cause__, wanted):
                    raise
            else:
                asked = parse_retry_after(response.headers.get("Retry-After", ""), time.time())
                is_last = done >= self._tries(None, wanted)
                if response.status not in _BUSY or is_last or asked > _LONGEST_WAIT_S:
                    self._has_answered = True
                    if response.status == 429 and wanted.method in ("GET", "HEAD"):
                        self._web.rate_limits.on_refused(counted, asked)
                    return response
                response.close()
            await asyncio.sleep(max(asked, min(_FIRST_PAUSE_S * 2 ** (done - 1), _LONGEST_PAUSE_S)))

    def _tries(self, error: BaseException | None, wanted: "_Request") -> int:
        """Return how often in all to send a request that fails with `error`; None: by status."""
        if error is None and self._host.mirror and wanted.method == "HEAD":
            return 1  # tasks wait only briefly for a digest, and the registry can answer instead
        if isinstance(error, aiohttp.ConnectionTimeoutError):
            return 1 if self._host.mirror else 2  # the kernel has already repeated its packets
        if isinstance(error, TimeoutError):
            return _TRIES
        # An unknown name or a closed port is a mistake at first, but an outage within a download.
        is_outage = self._has_answered and not isinstance(error, aiohttp.ClientSSLError)
        is_download = wanted.method == "GET" and "/blobs/" in wanted.target
        if is_outage and is_download and not self._host.mirror:
            return _TRIES_IN_OUTAGE
        return 1 if isinstance(error, aiohttp.ClientConnectorError) else _TRIES

    async def _send(self, wanted: "_Request") -> aiohttp.ClientResponse:
        """Send the request with TLS, or without if that is allowed.

        Later requests use the scheme (https or http) that worked.
        """
        error: Exception | None = None
        for base in self._bases:
            prefix = urlsplit(base).path if wanted.target.startswith("/v2/") else ""
            url = self._checked(base, prefix + wanted.target)
            try:
                response = await self._follow(
                    wanted, url, lambda url: self._authorizations.get(self._party(url), "")
                )
            except _NoResponse as failed:
                if other := self._party(failed.url):
                    self._bases = (base,)
                    raise Unavailable(
                        f"cannot reach {other}, to which registry {self.host} redirects: "
                        f"{_reason(failed.error)}"
                    ) from failed.error
                if error is None or _lacks_tls(error):
                    error = failed.error
            else:
                self._bases = (base,)
                return response
        assert error is not None
        raise Unavailable(
            f"cannot reach registry {self.host}: {_reason(error)}",
            reason=Reason.REGISTRY_UNREACHABLE,
        ) from error

    async def _follow(
        self, wanted: "_Request", url: str, authorization: Callable[[SplitResult], str]
    ) -> aiohttp.ClientResponse:
        """Send a request, and follow redirects. `authorization` returns this header for a URL."""
        reads, first = wanted.method in ("GET", "HEAD"), urlsplit(url)
        for _ in range(_MAX_REDIRECTS + 1):
            target, sent = urlsplit(url), dict(wanted.headers)
            if wanted.form and _place(target) != _place(first):
                raise Forbidden(f"registry {self.host} redirects a login to {_server(target)}")
            exact = URL(url, encoded=True)  # signed URLs must be sent exactly as they are
            if value := authorization(target):
                sent["Authorization"] = value
                exact = exact.with_user(None)  # aiohttp refuses a request with two logins
            is_trusted = self._is_home(target) or self._host.local
            try:
                response = await self._web.session_for_url(target, is_trusted=is_trusted).request(
                    wanted.method,
                    exact,
                    headers=sent,
                    data=wanted.body() if wanted.body is not None else wanted.form,
                    allow_redirects=False,
                    timeout=_OF_MIRRORS
                    if self._host.mirror
                    else _TIMEOUT
                    if reads or wanted.form
                    else _LONG_TIMEOUT,
                    ssl=await self._tls(target, has_credentials=bool(value or wanted.form)),
                    proxy=self._web.proxy_for_url(target),
                )
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                raise _NoResponse(target, error) from error
            if response.status not in (_REDIRECTS if reads else _SAME_METHOD):
                return response
            response.close()
            url = self._checked(url, response.headers.get("Location", ""))
        raise Forbidden(f"registry {self.host} redirects more than {_MAX_REDIRECTS} times")

    async def _tls(self, target: SplitResult, *, has_credentials: bool) -> ssl.SSLContext | bool:
        """Return the TLS settings for a URL: its server's own, or else the registry's."""
        other = self._party(target)
        if not other or self._settings is None or target.scheme != "https":
            return self._host.tls
        if other not in self._others_tls:
            own = (await read_in_thread(self._settings, other)).tls
            # That the server is insecure counts less than an authority of the registry.
            is_own = isinstance(own, ssl.SSLContext) or self._host.tls is True
            self._others_tls[other] = own if is_own else self._host.tls
        found = self._others_tls[other]
        verifies = found if isinstance(found, bool) else found.verify_mode != ssl.CERT_NONE
        # A forged answer of DNS can put the token server into an insecure network.
        return self._host.tls if has_credentials and not verifies else found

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
        """Raise Forbidden if a URL's address is restricted, as loopback addresses are.

        URLs of the registry itself are always allowed. If the registry has a loopback address, all
        URLs are allowed. If the URL contains a host name, `_RestrictedResolver` checks its
        addresses later, unless the request goes through a proxy.
        """
        name = target.hostname or ""
        if self._host.local or self._is_home(target):
            return
        refused = name == "localhost" or name.endswith(".localhost")
        with contextlib.suppress(ValueError):
            refused = refused or is_restricted_address(name)
        if refused:
            raise Forbidden(f"registry {self.host} redirects to {target.geturl()!r}, {_OFF_LIMITS}")

    def _is_home(self, target: SplitResult) -> bool:
        """Whether a URL belongs to the registry itself."""
        return any(_place(target) == _place(urlsplit(base)) for base in self._host.bases)


def _place(url: SplitResult) -> tuple[str | None, int | None]:
    return url.hostname, url.port or _PORTS.get(url.scheme)


class _Request(msgspec.Struct, frozen=True):
    method: str
    target: str
    headers: Mapping[str, str]
    body: Body | None
    form: dict[str, str] | None = None  # fields with credentials, in place of a body


class _NoResponse(Exception):
    def __init__(self, url: SplitResult, error: Exception) -> None:
        self.url = url
        self.error = error


def _server(url: SplitResult) -> str:
    """Return HOST[:PORT] of a URL. Its other parts may have credentials."""
    return url.netloc.rpartition("@")[2].lower().removesuffix(f":{_PORTS.get(url.scheme)}")


def _token_request(challenge: Challenge, scopes: Sequence[str], auth: RegistryAuth) -> _Request:
    """Return the request for a token, without the header for a password."""
    realm, fields = str(URL(challenge.realm)), [("service", challenge.service)]
    if auth.identitytoken:
        form = {"refresh_token": auth.identitytoken, "client_id": _CLIENT}
        form |= {"grant_type": "refresh_token", "scope": " ".join(scopes)}
        return _Request("POST", realm, {}, None, dict(fields) | form)
    fields += [("scope", scope) for scope in scopes]
    # A login needs no scopes. Ask for a token that can replace the password later.
    if not scopes and authentication.basic_auth_header(auth):
        fields += [("offline_token", "true"), ("client_id", _CLIENT)]
    return _Request("GET", str(URL(realm).extend_query(fields)), {}, None)


def rate_limit_error(registry: str, message: str) -> Unavailable:
    """Return the error for status 429."""
    return Unavailable(
        f"registry {registry}: too many requests: {message}", reason=Reason.REGISTRY_RATE_LIMITED
    )


def redirect_denied_error(registry: str, server: str, status: int, message: str) -> Forbidden:
    """Return the error for a refusal by a `server` to which `registry` has redirected."""
    return Forbidden(
        f"registry {registry} redirects to {server}, which refuses with status {status}"
        f"{f' ({message})' if message else ''}: allow {server} in firewalls and proxies; if it is "
        "a registry that needs credentials, pull from there"
    )


class _RestrictedResolver(AbstractResolver):
    """Resolves host names. Raises OSError for addresses to which registries must not redirect."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        found = await aiohttp.ThreadedResolver().resolve(host, port, family)
        if any(is_restricted_address(one["host"]) for one in found):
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


async def read_limited_body(response: aiohttp.ClientResponse, limit: int, what: str) -> bytes:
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
            f"the connection to the registry broke while it sent {what}: {describe_error(error)}"
        ) from error
    return bytes(data)


async def read_registry_error(response: aiohttp.ClientResponse) -> tuple[str, str]:
    """Return the code and text of a registry's error, or ("", "") if there is none."""
    try:
        body = msgspec.json.decode(await read_limited_body(response, 64 * 1024, "a complaint"))
        first = (body.get("errors") or [{"message": body["details"]}])[0]  # as Docker Hub does
        return str(first.get("code", "")), str(first.get("message", ""))[:200]
    except (
        msgspec.DecodeError,
        UnicodeDecodeError,
        RecursionError,
        ShoalError,
        LookupError,
        TypeError,
        AttributeError,
    ):
        return "", ""


def parse_retry_after(header: str, now: float) -> float:
    """Return how many seconds a client has to wait because of a `Retry-After` header.

    The header contains a number of seconds, or a date. For any other text, the result is 0.
    """
    if header.isdecimal():
        return float(header)
    try:
        return max(parsedate_to_datetime(header).timestamp() - now, 0.0)
    except (ValueError, OverflowError):
        return 0.0


def _lacks_tls(error: BaseException) -> bool:
    return getattr(getattr(error, "os_error", None), "reason", "") in _NO_TLS


def _reason(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return "it does not answer in time"
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        refused = error.certificate_error
        return f"its certificate is not trusted: {getattr(refused, 'verify_message', refused)}"
    if _lacks_tls(error):
        file = trial_cluster.settings_file()
        return f"it does not use TLS; to allow that, add it to insecure_registries in {file}"
    return describe_error(error)
