"""An ACME server with the habits of Boulder, the server of Let's Encrypt, that pebble lacks.

- A challenge is shown as pending during its validation. A second answer is refused with 409.
- An order that has not ended is handed out again, and a valid authorization is used again.
- A finalized order is "processing" at first, with Retry-After.
- Each nonce works once, and `bad_nonces` good ones are refused, too.
- A name gets five failed validations in an hour, and five certificates in a week. An order that
  replaces a certificate in its window for renewals is exempt. A certificate is replaced only once.
- The validation follows redirects (`fetch_challenge`).

It has one account.
"""

import dataclasses
import datetime as dt
import json
import re
import secrets
import threading
from urllib.parse import urljoin, urlsplit

from acme.jws import JWS
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from josepy.b64 import b64decode, b64encode

_ERROR = "urn:ietf:params:acme:error:"
UNPAUSE = "https://portal.authority.test/sfe/v1/unpause?jwt=" + "j" * 330


class Refusal(Exception):
    def __init__(self, status, kind, detail, **headers):
        self.answer = status, {"type": _ERROR + kind, "detail": detail}, headers


@dataclasses.dataclass
class Authorization:
    host: str
    token: str = dataclasses.field(default_factory=lambda: secrets.token_urlsafe(32))
    status: str = "pending"
    error: str = ""
    ended_at: dt.datetime | None = None


@dataclasses.dataclass
class Order:
    host: str
    authorization: int
    replaces: str = ""
    certificate: x509.Certificate | None = None
    looks: int = 0  # since it was finalized


class Boulder:
    """Without `get`, each validation lasts until the test calls `end_validation`.

    `get` returns address, status, headers and body for a URL. Without `refuses_repeats`, a second
    answer starts another validation, as it did until July 2026.
    """

    def __init__(self, *, refuses_repeats=True, get=None, validation_s=2.0):
        self.base = ""  # its URL
        self.now = lambda: dt.datetime.now(dt.UTC)
        self.orders, self.authorizations = [], []
        self.validations = []  # for each one that was started, the number of the authorization
        self.conflicts = 0
        self.bad_nonces = 0
        self.retry_after_s = 3  # of an order that is processing
        self.is_paused = False
        self.is_stale = False  # the next look at an order is answered by a database that lags
        self.reuses_authorizations = True
        self.revoked = set()  # identifiers of certificates
        self._refuses_repeats, self._get, self._validation_s = refuses_repeats, get, validation_s
        self._nonces, self._account_key, self._lock = set(), None, threading.Lock()
        self._key = ec.generate_private_key(ec.SECP256R1())
        ca = x509.BasicConstraints(ca=True, path_length=0)
        self.root = _pem(self._sign(_ROOT, self._key.public_key(), ca, days=3650))

    @property
    def states(self):
        return [self._state(order) for order in self.orders]

    def end_validation(self, reason="", number=None):
        found = self.authorizations[self.validations[-1] if number is None else number]
        found.error, found.ended_at = reason, self.now()
        found.status = "invalid" if reason else "valid"

    def answer(self, request):
        """Return status, body and headers."""
        name, argument = re.fullmatch("/([a-zA-Z]+)/?(.*)", request.path).groups()
        with self._lock:
            try:
                is_open = name in ("dir", "newNonce", "renewalInfo")
                payload = None if is_open else self._payload(request)
                status, body, headers = getattr(self, f"_{name.lower()}")(argument, payload)
            except Refusal as refusal:
                status, body, headers = refusal.answer
            self._nonces.add(nonce := secrets.token_urlsafe(12))
        return status, body, {"Replay-Nonce": nonce, **headers}

    def _payload(self, request):
        signed = JWS.json_loads(request.body)
        header = signed.signature.combined
        self._account_key = self._account_key or header.jwk
        if not signed.verify(self._account_key) or header.url != self.base + request.path:
            raise Refusal(400, "malformed", "JWS verification error")
        nonce = b64encode(header.nonce).decode()
        is_good = nonce in self._nonces and not self.bad_nonces
        self._nonces.discard(nonce)
        if not is_good:
            self.bad_nonces = max(self.bad_nonces - 1, 0)
            raise Refusal(400, "badNonce", "JWS has an invalid anti-replay nonce")
        return json.loads(signed.payload or "{}")

    def _dir(self, *_):
        names = "newNonce", "newAccount", "newOrder", "renewalInfo"
        return 200, {name: f"{self.base}/{name}" for name in names}, {}

    def _newnonce(self, *_):
        return 200, {}, {}

    def _newaccount(self, *_):
        return 200, {}, {"Location": f"{self.base}/account"}

    _account = _newaccount

    def _neworder(self, _, payload):
        [name], replaces = payload["identifiers"], payload.get("replaces", "")
        host = name["value"]
        if self.is_paused:
            text = f"Your account is temporarily prevented from requesting certificates for {host}"
            raise Refusal(
                429, "rateLimited", f"{text} and possibly others. Please visit: {UNPAUSE}"
            )
        if not (replaces and self._is_exempt(replaces)):
            self._check_limits(host)
        for number, order in enumerate(self.orders):
            if order.host == host and self._state(order) in ("pending", "ready"):
                return 201, *self._order(number)[1:]
        valid = [
            number
            for number, one in enumerate(self.authorizations)
            if (one.host, one.status) == (host, "valid") and self.reuses_authorizations
            if self.now() - one.ended_at < dt.timedelta(days=30)
        ]
        if not valid:
            self.authorizations.append(Authorization(host))
        self.orders.append(Order(host, max(valid or [len(self.authorizations) - 1]), replaces))
        return 201, *self._order(len(self.orders) - 1)[1:]

    def _is_exempt(self, id):
        start, end = self._window(id)
        if any(one.replaces == id and self._state(one) != "invalid" for one in self.orders):
            raise Refusal(409, "alreadyReplaced", "the certificate already has a replacement order")
        return start <= self.now() <= end

    def _check_limits(self, host):
        failed = [one.ended_at for one in self.authorizations if one.host == host and one.error]
        issued = [
            one.certificate.not_valid_before_utc
            for one in self.orders
            if one.host == host and one.certificate
        ]
        for what, times, hours in (
            ("failed authorizations", failed, 1),
            ("certificates", issued, 168),
        ):
            left = [(at - self.now()).total_seconds() + hours * 3600 for at in times]
            if len(left) >= 5 and left[-5] > 0:
                text = f'too many {what} (5) for "{host}" in the last {hours}h0m0s'
                raise Refusal(429, "rateLimited", text, **{"Retry-After": int(left[-5]) + 1})

    def _window(self, id):
        known = {id_of(one.certificate): one.certificate for one in self.orders if one.certificate}
        if id not in known:
            raise Refusal(404, "malformed", "no current certificate with this serial exists")
        if id in self.revoked:
            return self.now() - dt.timedelta(hours=1), self.now() - dt.timedelta(minutes=30)
        end = known[id].not_valid_after_utc
        life = end - known[id].not_valid_before_utc
        return end - life / 3 - life / 100, end - life / 3 + life / 100

    def _renewalinfo(self, id, _):
        start, end = (f"{at:%Y-%m-%dT%H:%M:%SZ}" for at in self._window(id))
        return 200, {"suggestedWindow": {"start": start, "end": end}}, {"Retry-After": 21600}

    def _state(self, order):
        if order.certificate:
            return "valid" if order.looks > 2 else "processing"
        status = self.authorizations[order.authorization].status
        return "ready" if status == "valid" else status

    def _order(self, number, _=None):
        order = self.orders[int(number)]
        order.looks += bool(order.certificate)
        status, self.is_stale = "ready" if self.is_stale else self._state(order), False
        body = {
            "status": status,
            "authorizations": [f"{self.base}/authz/{order.authorization}"],
            "finalize": f"{self.base}/finalize/{number}",
        } | ({"certificate": f"{self.base}/chain/{number}"} if status == "valid" else {})
        later = {"Retry-After": self.retry_after_s} if status == "processing" else {}
        return 200, body, {"Location": f"{self.base}/order/{number}", **later}

    def _shown_challenge(self, number):
        found = self.authorizations[int(number)]
        error = {"type": f"{_ERROR}unauthorized", "detail": found.error}
        return {
            "type": "http-01",
            "url": f"{self.base}/challenge/{number}",
            "token": found.token,
            "status": found.status,
        } | ({"error": error} if found.error else {})

    def _authz(self, number, _):
        found, offered = self.authorizations[int(number)], [self._shown_challenge(number)]
        if found.status == "pending":
            other = {"type": "dns-persist-01", "url": f"{self.base}/other", "status": "pending"}
            offered.insert(0, other)
        name = {"type": "dns", "value": found.host}
        return 200, {"identifier": name, "status": found.status, "challenges": offered}, {}

    def _challenge(self, text, _):
        number = int(text)
        found = self.authorizations[number]
        if found.status == "invalid":
            raise Refusal(400, "malformed", "authorization must be pending")
        if found.status == "pending":
            if self._refuses_repeats and number in self.validations:
                self.conflicts += 1
                raise Refusal(409, "conflict", "Authorization is already being validated")
            self.validations.append(number)
            if self._get:
                threading.Timer(self._validation_s, self._validate, [number]).start()
        link = {"Link": f'<{self.base}/authz/{number}>;rel="up"'}
        return 200, self._shown_challenge(number), link

    def _validate(self, number):
        found = self.authorizations[number]
        wanted = f"{found.token}.{b64encode(self._account_key.thumbprint()).decode()}"
        url = f"http://{found.host}/.well-known/acme-challenge/{found.token}"
        self.end_validation(fetch_challenge(self._get, url, wanted), number)

    def _finalize(self, number, payload):
        order = self.orders[int(number)]
        if self._state(order) != "ready":
            raise Refusal(403, "orderNotReady", "Order's status is not acceptable for finalization")
        request = x509.load_der_x509_csr(b64decode(payload["csr"]))
        names = request.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        if list(names) != [x509.DNSName(order.host)]:
            raise Refusal(403, "unauthorized", "CSR does not specify same identifiers as Order")
        subject = x509.Name.from_rfc4514_string(f"CN={order.host}")
        order.certificate = self._sign(subject, request.public_key(), names, days=90)
        return self._order(number)

    def _chain(self, number, _):
        return 200, _pem(self.orders[int(number)].certificate), {}

    def _sign(self, subject, key, extension, *, days):
        start = self.now() - dt.timedelta(hours=1)
        serial = 1 << 143 | secrets.randbits(143)  # its first bit needs a byte of padding
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return (
            x509.CertificateBuilder(_ROOT, subject, key, serial, start, start + dt.timedelta(days))
            .add_extension(extension, critical=False)
            .add_extension(issuer, critical=False)
            .sign(self._key, hashes.SHA256())
        )


_ROOT = x509.Name.from_rfc4514_string("CN=stand-in for Boulder")


def id_of(certificate):
    """Return the identifier of RFC 9773, for a serial number of this server."""
    issuer = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    parts = issuer.key_identifier, certificate.serial_number.to_bytes(19)
    return b".".join(map(b64encode, parts)).decode()


def fetch_challenge(get, url, wanted):
    """Return why the validation fails, or ""."""
    seen = []
    while url not in seen and len(seen) <= 11:
        seen.append(url)
        try:
            address, status, headers, body = get(url)
        except OSError as error:
            return f"Fetching {url}: {error}"
        if status not in (301, 302, 307, 308):
            if status != 200:
                return f"{address}: Invalid response from {url}: {status}"
            is_right = len(body) < 128 and body.rstrip() == wanted.encode()
            return "" if is_right else "The key authorization file did not match this challenge"
        url = urljoin(url, headers["Location"])
        if urlsplit(url).port not in (None, 80, 443):
            return f"{address}: Fetching {url}: Invalid port in redirect target"
    return f"{address}: Fetching {url}: Redirect loop detected"


def _pem(certificate):
    return certificate.public_bytes(serialization.Encoding.PEM).decode()
