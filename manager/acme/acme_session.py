"""One conversation with a certificate authority. It blocks, so it runs in a child process."""

import contextlib
import datetime as dt
import email.utils
import re
import ssl
import time
from collections.abc import Callable
from typing import Any, Concatenate, ParamSpec, TypeVar

import requests
from acme import challenges, client, crypto_util, errors, messages
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from josepy.b64 import b64encode
from josepy.json_util import field
from josepy.jwa import ES256
from josepy.jwk import JWKEC
from requests.adapters import HTTPAdapter

from common import linux_calls
from common.crypto import server_certificate
from common.crypto.tls import machine_authorities
from common.errors import Invalid
from common.model.certificates import TOKEN_PATTERN, AcmeAccount, AcmeOrder
from common.redaction import redact_credentials
from common.version import VERSION
from manager.acme.authority_protocol import Advised, Failure, Issued, Pending, Placed, Registered

P = ParamSpec("P")
R = TypeVar("R")

REQUEST_S = 10
POLLING_S = 4.0  # after this time, the leader continues the order in another process
POLL_PAUSE_S = 0.5
# A challenge that is pending for longer is answered again: the authority may have lost the answer,
# and release 0.3.0 stored orders before it answered.
VALIDATION_MAX = dt.timedelta(minutes=2)
USUAL_PAUSE_S = 3600  # after a 429 without Retry-After
NONCE_TRIES = 3  # in each of them, the library tries twice
TEXT_MAX = 1000  # the link below has about 400 characters
CHAIN_MAX = 64 << 10
# Let's Encrypt pauses a name after many failures. No waiting ends that 429, but only this link,
# whose token allows nothing else.
_UNPAUSE = re.compile(r"https://[\w.-]+/sfe/v\d+/unpause\?jwt=[\w.-]+$", re.ASCII)


class _SessionError(Exception):
    """The conversation cannot go on. The text is for users."""


class _NewOrder(messages.NewOrder):
    replaces: str | None = field("replaces", omitempty=True)


class _Adapter(HTTPAdapter):
    """Turns off Python 3.13's VERIFY_X509_STRICT, as `internet_client_context` does."""

    def __init__(self) -> None:
        super().__init__()
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # requests loads the CA certificates
        self._tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        self._tls.hostname_checks_common_name = False

    def build_connection_pool_key_attributes(self, *args: Any, **named: Any) -> Any:
        host, settings = super().build_connection_pool_key_attributes(*args, **named)
        return host, {**settings, "ssl_context": self._tls}


class _Network(client.ClientNetwork):
    def post(self, *args: Any, **named: Any) -> requests.Response:
        """Let's Encrypt refuses a nonce if the request reaches another of its data centres."""
        for _ in range(NONCE_TRIES - 1):
            try:
                return super().post(*args, **named)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        return super().post(*args, **named)


class AcmeSession:
    """Call the other methods through `run_step`."""

    _client: client.ClientV2

    def __init__(self, *, account: AcmeAccount, proxy: str) -> None:
        self._account = account
        self._pem = account.key or _new_key()
        self._key = JWKEC(key=_private(self._pem))
        self._last: requests.Response | None = None  # the library's errors lack status and headers
        self._net = _Network(self._key, alg=ES256, user_agent=f"shoal/{VERSION}", timeout=REQUEST_S)
        self._net.session.mount("https://", _Adapter())
        self._net.session.trust_env = False  # the daemon has chosen the proxy; no .netrc either
        self._net.session.proxies = {"https": proxy} if proxy else {}
        self._net.session.hooks["response"].append(self._note)

    def run_step(
        self, step: Callable[Concatenate["AcmeSession", P], R], *args: P.args, **named: P.kwargs
    ) -> R | Failure:
        """Connect and take `step`. Whatever the authority does wrong is returned as a Failure."""
        with self._net.session, open(linux_calls.memfd_create("roots"), "w") as roots:
            # requests takes only a path, and by default ignores the machine's root certificates.
            roots.write(self._account.directory_ca)
            roots.flush()
            system = ssl.get_default_verify_paths()
            own = self._account.directory_ca and f"/proc/self/fd/{roots.fileno()}"
            verify: Any = own or machine_authorities() or system.cafile or system.capath or True
            self._net.verify_ssl = verify
            try:
                directory = client.ClientV2.get_directory(self._account.directory, self._net)
                self._client = client.ClientV2(directory, self._net)
                return step(self, *args, **named)
            except _SessionError as error:
                return Failure(_line(error), is_final=True)
            except (requests.ConnectionError, requests.Timeout) as error:
                return Failure(_line(f"{self._account.directory} {_unreachable(error)}"))
            # For malformed answers, the library raises all kinds of errors.
            except Exception as error:  # noqa: BLE001
                return self._failure(error)

    def register(self) -> Registered:
        if self._client.external_account_required():
            raise _SessionError(
                "this authority needs an external account binding, which Shoal lacks"
            )
        found = self._log_in()
        contact = (f"mailto:{self._account.email}",) if self._account.email else ()
        if self._account.key:
            self._client.update_registration(found, messages.Registration(contact=contact))
        return Registered(self._pem, b64encode(self._key.thumbprint()).decode())

    def place_order(self, host: str, replaced: str = "") -> Placed:
        """Create an order, and answer its challenge.

        Let's Encrypt shows a challenge as pending during its validation, so nobody can see later
        whether it was answered. Because it is done here, it is done for each stored order.
        """
        self._log_in()
        order = self._new_order(host, replaced)
        for url in messages.Order.from_json(order.json()).authorizations:
            if challenge := self._open_challenge(url):
                self._answer(challenge, url)
        return Placed(order.headers["Location"], _new_key())

    def advance_order(self, host: str, order: AcmeOrder) -> Issued | Pending:
        self._log_in()
        end = time.monotonic() + POLLING_S
        is_overdue = dt.datetime.now(dt.UTC) - order.placed_at > VALIDATION_MAX
        while True:
            response = self._fetch(order.url)
            body = messages.Order.from_json(response.json())
            if body.status == messages.STATUS_VALID:
                return _checked(self._fetch(body.certificate).text, host, order.key)
            if body.status == messages.STATUS_READY:
                self._finalize(body, _request(order.key, host))
            elif body.status != messages.STATUS_PROCESSING:
                for url in body.authorizations:
                    if (challenge := self._open_challenge(url)) and is_overdue:
                        self._answer(challenge, url)
                is_overdue = False
                if body.status != messages.STATUS_PENDING:
                    why = _said(body.error) if body.error else f"it is {body.status.name}"
                    raise _SessionError(f"the authority has given up the order: {why}")
            wanted_s = _retry_after(response)
            if time.monotonic() + wanted_s > end:
                return Pending(wanted_s)
            time.sleep(max(POLL_PAUSE_S, wanted_s))

    def get_renewal_info(self, chain: str) -> Advised:
        return Advised(self._client.renewal_time(chain.encode())[0])

    def _log_in(self) -> messages.RegistrationResource:
        """Find the account by its key. An authority that has lost it gets it again."""
        new = messages.NewRegistration.from_data(
            email=self._account.email or None, terms_of_service_agreed=True
        )
        try:
            return self._client.new_account(new)
        except errors.ConflictError as known:
            found = messages.RegistrationResource(uri=known.location, body=messages.Registration())
            self._net.account = found
            return found

    def _new_order(self, host: str, replaced: str) -> requests.Response:
        """Name the certificate that is replaced, which exempts a renewal from limits (RFC 9773)."""
        names = [messages.Identifier(typ=messages.IDENTIFIER_FQDN, value=host)]
        url = self._client.directory["newOrder"]
        if "renewalInfo" in self._client.directory.to_partial_json() and (id := _id_of(replaced)):
            try:
                return self._post(url, _NewOrder(identifiers=names, replaces=id))
            except (messages.Error, errors.ConflictError):
                # It may be replaced already, by an order that a leader could not store, or since
                # the backup from which the cluster was restored. That must not stop renewals.
                if self._last is not None and self._last.status_code in (429, 503):
                    raise
        return self._post(url, _NewOrder(identifiers=names))

    def _answer(self, challenge: messages.ChallengeBody, authorization: str) -> None:
        """Tell the authority to validate `challenge`, which has the URL `authorization`."""
        try:
            self._client.answer_challenge(challenge, challenge.chall.response(self._key))
        except errors.ConflictError:
            pass  # it validates already: a new order can have the authorization of an earlier one
        except messages.Error:
            refusal = self._last
            if self._open_challenge(authorization) is not None:  # else it has ended meanwhile
                self._last = refusal
                raise

    def _open_challenge(self, url: str) -> messages.ChallengeBody | None:
        """Return the challenge of an authorization if it is pending. Raises if it has failed."""
        body = messages.Authorization.from_json(self._fetch(url).json())
        if body.status == messages.STATUS_VALID:  # from an earlier order
            return None
        offered = [each for each in body.challenges if isinstance(each.chall, challenges.HTTP01)]
        if not offered:
            raise _SessionError("the authority offers no HTTP challenge for this name")
        challenge: messages.ChallengeBody = offered[0]
        if challenge.status == messages.STATUS_INVALID:
            raise _SessionError(
                f"the authority could not verify the name: {_said(challenge.error)}"
            )
        if not re.fullmatch(TOKEN_PATTERN, challenge.chall.encode("token")):
            raise _SessionError(
                "the authority's challenge has a token that the proxies do not answer"
            )
        return challenge if challenge.status == body.status == messages.STATUS_PENDING else None

    def _finalize(self, body: messages.Order, request: bytes) -> None:
        try:
            self._client.begin_finalization(messages.OrderResource(body=body, csr_pem=request))
        except requests.ReadTimeout:
            pass  # it may be signing still; the order will tell
        except messages.Error as error:
            # An earlier request has arrived meanwhile, and its certificate must not be lost.
            if error.code != "orderNotReady":
                raise

    def _fetch(self, url: str) -> requests.Response:
        """POST-as-GET (RFC 8555, 6.3), for which the library has no public method."""
        return self._post(url, None)

    def _post(self, url: str, body: _NewOrder | None) -> requests.Response:
        return self._net.post(url, body, new_nonce_url=self._client.directory["newNonce"])

    def _note(self, response: requests.Response, **_: object) -> None:
        self._last = response

    def _failure(self, error: Exception) -> Failure:
        status = self._last.status_code if self._last is not None else 0
        if self._last is not None and isinstance(error, errors.ConflictError):
            with contextlib.suppress(Exception):  # the library drops the explanation of a 409
                error = messages.Error.from_json(self._last.json())
        said = _said(error) if isinstance(error, messages.Error) else f"HTTP status {status}"
        code = error.code if isinstance(error, messages.Error) else None
        pause_s = _retry_after(self._last) if self._last is not None and status >= 400 else 0
        if (status == 429 or code == "rateLimited") and not _UNPAUSE.search(said):
            text = f"the authority's rate limit is reached: {said}"
            return Failure(_line(text), pause_s=pause_s or USUAL_PAUSE_S)
        if status >= 400:
            is_final = status < 500 and code != "badNonce"
            return Failure(_line(f"the authority answers: {said}"), is_final, pause_s)
        return Failure(_line(f"{self._account.directory} does not answer as ACME asks: {error!r}"))


def _new_key() -> str:
    key = ec.generate_private_key(ec.SECP256R1())
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    return key.private_bytes(*form, serialization.NoEncryption()).decode()


def _private(pem: str) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(pem.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key


def _request(key: str, host: str) -> bytes:
    return crypto_util.make_csr(key.encode(), [host])


def _id_of(chain: str) -> str:
    """Return the identifier of a certificate (RFC 9773, 4.1), or "" if it has none."""
    with contextlib.suppress(ValueError, x509.ExtensionNotFound):
        own = x509.load_pem_x509_certificate(chain.encode())
        issuer = own.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
        serial = own.serial_number.to_bytes(own.serial_number.bit_length() // 8 + 1, signed=True)
        if issuer.key_identifier:
            return f"{b64encode(issuer.key_identifier).decode()}.{b64encode(serial).decode()}"
    return ""


def _checked(chain: str, host: str, key: str) -> Issued:
    """Return `chain`, written anew, so that proxies get nothing but certificates that fit."""
    try:
        found = x509.load_pem_x509_certificates(chain[:CHAIN_MAX].encode())
        names = found[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, x509.ExtensionNotFound) as error:
        raise _SessionError("the authority has sent an unreadable certificate") from error
    own = found[0]
    if x509.DNSName(host) not in names or own.public_key() != _private(key).public_key():
        raise _SessionError("the authority has sent a certificate for another name or key")
    text = b"".join(each.public_bytes(serialization.Encoding.PEM) for each in found).decode()
    try:
        server_certificate.read((text + key).encode())
    except Invalid as error:
        raise _SessionError(
            f"the proxies cannot use the authority's certificate: {error}"
        ) from error
    return Issued(text, own.not_valid_before_utc, own.not_valid_after_utc)


def _retry_after(response: requests.Response) -> float:
    """Return the header Retry-After, which has seconds or a date, in seconds."""
    text = response.headers.get("Retry-After", "").strip()
    if re.fullmatch("[0-9]{1,12}", text):
        return int(text)
    with contextlib.suppress(ValueError, TypeError, OverflowError):
        left = email.utils.parsedate_to_datetime(text) - dt.datetime.now(dt.UTC)
        return max(left.total_seconds(), 0)
    return 0


def _unreachable(error: requests.RequestException) -> str:
    cause: BaseException = error
    while inner := cause.__cause__ or cause.__context__:
        cause = inner
    if isinstance(cause, ssl.SSLCertVerificationError):
        return f"is not trusted ({cause.verify_message}); name its root with --authority-ca"
    return f"cannot be reached: {getattr(cause, 'strerror', None) or cause}"


def _said(error: messages.Error | None) -> str:
    if error is None:
        return "no reason given"
    text = str(error.detail or error.description or error.typ)
    parts = (each.detail for each in error.subproblems or () if each.detail)
    return "; ".join([text, *(part for part in parts if part not in text)])


def _line(text: object) -> str:
    """Return a text that the authority has written a part of as one short line."""
    link = _UNPAUSE.search(whole := str(text))
    line = (
        redact_credentials(whole[: link.start()]) + link[0] if link else redact_credentials(whole)
    )
    return "".join(c if c.isprintable() else " " for c in line[:TEXT_MAX])
