"""Derives the credentials of a route: its Basic authentication, and the token for status checks.

Error messages never contain them.
"""

import base64
import hashlib
import hmac
import re

from common.errors import Invalid
from common.model.cluster import Cluster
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


def check_token(cluster: Cluster, service_id: str) -> str:
    """Return what lets status checks past the allowed addresses and rate limit of one service.

    Each leader calculates the same. Proxies get only its `token_digest`.
    """
    key = cluster.root_ca.join_token_manager.encode()
    return hmac.new(key, f"status check of {service_id}".encode(), "sha256").hexdigest()


def token_digest(token: str) -> str:
    """Return the hash of a token, as HAProxy's converters `sha2,hex` write it."""
    return hashlib.sha256(token.encode()).hexdigest().upper()


def salted_hash(secret: Secret) -> str:
    """Return what proxies get instead of the password. The secret's id is the salt.

    `worker/proxy/haproxy_config.py` calculates the same for each request. Raises Invalid.
    """
    return hashlib.sha256((basic_auth_token(secret) + secret.id).encode()).hexdigest().upper()
