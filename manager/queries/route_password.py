"""Reads the secret that the label `shoal.route.password` names. No error shows its content."""

import base64
import hashlib
import re

from common.errors import Invalid
from common.model.secret import Secret

_LOGIN = re.compile(rb"[^:\x00-\x1f]{1,200}:([^\x00-\x1f]{1,500})")
_HASH = re.compile(rb"\$(2[abxy]|apr1|[156y])\$.{20}|\{SHA\}")  # as htpasswd writes them


def basic_auth_token(secret: Secret) -> str:
    """Return what a client sends after `Authorization: Basic` (RFC 7617). Raises Invalid."""
    if secret.spec.driver_name or secret.spec.templating:
        raise Invalid("it has a driver or is a template; store USER:PASSWORD itself")
    found = _LOGIN.fullmatch(secret.spec.data.rstrip(b"\r\n"))
    if found is None:
        raise Invalid("it must have one line, USER:PASSWORD, of at most 200 and 500 bytes")
    if _HASH.match(found[1]):
        raise Invalid("it has the hash of a password; store USER:PASSWORD itself")
    return base64.b64encode(found[0]).decode()


def salted_hash(secret: Secret) -> str:
    """Return what proxies get instead of the password. The secret's id is the salt.

    `worker/proxy/haproxy_config.py` calculates the same for each request. Raises Invalid.
    """
    return hashlib.sha256((basic_auth_token(secret) + secret.id).encode()).hexdigest().upper()
