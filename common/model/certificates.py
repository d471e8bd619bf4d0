"""Certificates for the host names of routes, and the account that orders them by ACME (RFC 8555).

Both contain private keys, which the API never returns. Only `manager/acme` writes them.
"""

import datetime as dt

from common import legacy_messages, reason_codes
from common.model.base import ZERO_TIME, Model, Object
from common.reason_codes import Cause

# For GET CHALLENGE_PATH + TOKEN on port 80, each proxy answers TOKEN.THUMBPRINT, unless the host's
# certificate is the user's own.
CHALLENGE_PATH = "/.well-known/acme-challenge/"
TOKEN_PATTERN = "[A-Za-z0-9_-]{22,128}"
# The cluster's probe is a challenge like any other, so proxies need no rule for it, and it takes
# the very way that the authority will take.
PROBE_TOKEN = "shoal-probe-of-this-cluster"
PROBE_PATH = CHALLENGE_PATH + PROBE_TOKEN

ACCOUNT_ID = "acme"


class AcmeAccount(Object, frozen=True, kw_only=True):
    """The cluster's account at a certificate authority. Its id is ACCOUNT_ID.

    It exists only after a user has accepted the authority's terms. Its key stays the same if the
    user names another authority, so `thumbprint` never changes once it is set.
    """

    directory: str  # URL of the authority's ACME directory
    directory_ca: str = ""  # root certificates (PEM) of that URL; "": those of the machine
    email: str = ""
    probes: bool = True  # whether the cluster fetches its probe before each order
    is_off: bool = False  # nothing is ordered or renewed
    generation: int = 0  # counts the user's changes; each ends the pauses after failures
    key: str = ""  # PEM
    thumbprint: str = ""  # of `key`, in base64url; public
    paused_until: dt.datetime = ZERO_TIME  # the authority has asked for no requests until then

    @property
    def probe_answer(self) -> str:
        return f"{PROBE_TOKEN}.{self.thumbprint}"

    def __repr__(self) -> str:
        return f"AcmeAccount(directory={self.directory!r})"


class AcmeOrder(Model, frozen=True, kw_only=True):
    """An order that the authority has accepted. A new leader continues it."""

    url: str
    key: str  # PEM; of the certificate to come
    placed_at: dt.datetime

    def __repr__(self) -> str:
        return f"Order(url={self.url!r})"


class IssuanceAttempts(Model, frozen=True, kw_only=True):
    """The attempts to get a certificate since the last success."""

    directory: str = ""  # the authority that they went to
    generation: int = 0  # of the account at that time
    count: int = 0
    retry_at: dt.datetime = ZERO_TIME
    limited_until: dt.datetime = ZERO_TIME  # the authority's own pause, which no user can end
    order: AcmeOrder | None = None


class Certificate(Object, frozen=True, kw_only=True):
    """The certificate of one host name. Its id is that name, in lower case.

    `chain` and `key` are "" until the first order has succeeded, and always change together.
    """

    chain: str = ""  # PEM, the host's own certificate first
    key: str = ""  # PEM
    not_before: dt.datetime = ZERO_TIME
    not_after: dt.datetime = ZERO_TIME
    status: str = ""  # why the last attempt has failed, for users; "" after a success
    directory: str = ""  # the authority that issued `chain`
    renew_at: dt.datetime = ZERO_TIME
    ask_at: dt.datetime = ZERO_TIME  # when to ask the authority if it wants an earlier renewal
    attempts: IssuanceAttempts = IssuanceAttempts()
    reason_code: str = ""  # of `status`, unless that is empty; earlier releases do not keep it

    @property
    def failure_cause(self) -> Cause:
        known = reason_codes.parse(self.reason_code)
        return Cause(known or legacy_messages.certificate_reason(self.status), self.status)

    def __repr__(self) -> str:
        return f"Certificate(id={self.id!r}, status={self.status!r})"
