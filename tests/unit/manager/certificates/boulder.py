"""An ACME server with the habits of Boulder, the server of Let's Encrypt, that pebble lacks.

A challenge is shown as pending during its validation. A second answer is refused with 409, and
without `refuses_repeats` it starts another validation, as it did until July 2026. An order that
has not ended is handed out again. Signatures are not checked.
"""

import datetime as dt
import json
import re

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from josepy.b64 import b64decode

_ERROR = "urn:ietf:params:acme:error:"


class Boulder:
    """Each validation lasts until the test calls `end_validation`."""

    def __init__(self, *, refuses_repeats=True):
        self.base = ""  # its URL
        self.validations = []  # for each one that was started, the number of the order
        self.conflicts = 0
        self.states = []  # of each order
        self.is_stale = False  # the next look at an order is answered by a database that lags
        self._refuses_repeats = refuses_repeats
        self._errors, self._chains = {}, {}

    def end_validation(self, reason=""):
        number = self.validations[-1]
        self.states[number] = "invalid" if reason else "ready"
        self._errors[number] = {"type": f"{_ERROR}caa", "detail": reason} if reason else None

    def answer(self, path, sent):
        """Return status, body and headers."""
        name, number = re.fullmatch("/([a-zA-Z]+)/?([0-9]*)", path).groups()
        payload = json.loads(b64decode(json.loads(sent or "{}").get("payload", "")) or "{}")
        status, body, headers = getattr(self, f"_{name.lower()}")(int(number or 0), payload)
        return status, body, {"Replay-Nonce": "bm9uY2U", **headers}

    def _dir(self, *_):
        names = "newNonce", "newAccount", "newOrder"
        return 200, {name: f"{self.base}/{name}" for name in names}, {}

    def _newnonce(self, *_):
        return 200, {}, {}

    def _newaccount(self, *_):
        return 200, {}, {"Location": f"{self.base}/account"}

    def _neworder(self, *_):
        if not self.states or self.states[-1] not in ("pending", "ready"):
            self.states.append("pending")
        return 201, *self._order(len(self.states) - 1)[1:]

    def _order(self, number, _=None):
        body = {
            "status": "ready" if self.is_stale else self.states[number],
            "authorizations": [f"{self.base}/authz/{number}"],
            "finalize": f"{self.base}/finalize/{number}",
            "certificate": f"{self.base}/chain/{number}",
        }
        self.is_stale = False
        return 200, body, {"Location": f"{self.base}/order/{number}"}

    def _shown_challenge(self, number):
        return {
            "type": "http-01",
            "url": f"{self.base}/challenge/{number}",
            "token": "A" * 43,
            "status": "valid" if self.states[number] == "ready" else self.states[number],
        } | ({"error": error} if (error := self._errors.get(number)) else {})

    def _authz(self, number, _):
        challenge = self._shown_challenge(number)
        name = {"type": "dns", "value": "app.test"}
        return (
            200,
            {"identifier": name, "status": challenge["status"], "challenges": [challenge]},
            {},
        )

    def _challenge(self, number, _):
        if self._refuses_repeats and number in self.validations:
            self.conflicts += 1
            text = "Authorization is already being validated"
            return 409, {"type": f"{_ERROR}conflict", "detail": text}, {}
        self.validations.append(number)
        return (
            200,
            self._shown_challenge(number),
            {"Link": f'<{self.base}/authz/{number}>;rel="up"'},
        )

    def _finalize(self, number, payload):
        if self.states[number] != "ready":
            return 403, {"type": f"{_ERROR}orderNotReady", "detail": "already processing"}, {}
        request, now = x509.load_der_x509_csr(b64decode(payload["csr"])), dt.datetime.now(dt.UTC)
        name = x509.Name.from_rfc4514_string("CN=app.test")
        lifetime = now, now + dt.timedelta(days=90)
        chain = x509.CertificateBuilder(name, name, request.public_key(), number + 1, *lifetime)
        for extension in request.extensions:
            chain = chain.add_extension(extension.value, critical=False)
        signed = chain.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
        self._chains[number] = signed.public_bytes(serialization.Encoding.PEM).decode()
        self.states[number] = "valid"
        return self._order(number)

    def _chain(self, number, _):
        return 200, self._chains[number], {}
