"""Reads the authentication challenges of registries, and prepares the answers.

Registries ask for basic authentication or a token. See "Token Authentication Specification" of the
distribution project.
"""

import base64
import contextlib
import re
from urllib.parse import urlsplit

import msgspec

from common.errors import Forbidden
from common.model.image import RegistryAuth

_TOKEN = r"[!#$%&'*+.^_`|~0-9A-Za-z-]+"
# Matches a parameter in a `WWW-Authenticate` header, or else the scheme of the next challenge.
_PART = re.compile(
    rf"""[\s,]*(?:({_TOKEN})\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,"]*))|({_TOKEN})(?=[\s,]|$))"""
)


class Challenge(msgspec.Struct, frozen=True):
    """One of the ways to authenticate that a `WWW-Authenticate` header offers."""

    scheme: str  # in lower case; only "basic" and "bearer" are supported
    realm: str = ""
    service: str = ""
    scope: str = ""


class TokenResponse(msgspec.Struct, frozen=True):
    """The answer of a token server. The token is in `token` or in `access_token`."""

    token: str = ""
    access_token: str = ""
    refresh_token: str = ""

    @property
    def value(self) -> str:
        return self.token or self.access_token


def parse_challenges(header: str) -> list[Challenge]:
    """Return the challenges in a `WWW-Authenticate` header (RFC 9110, 11.6.1)."""
    found: list[tuple[str, dict[str, str]]] = []
    place = 0
    while match := _PART.match(header, place):
        place = match.end()
        name, quoted, plain, scheme = match.groups()
        if scheme:
            found.append((scheme.lower(), {}))
        elif found:
            value = re.sub(r"\\(.)", r"\1", quoted) if quoted is not None else plain
            found[-1][1].setdefault(name.lower(), value)
    return [
        Challenge(
            scheme, values.get("realm", ""), values.get("service", ""), values.get("scope", "")
        )
        for scheme, values in found
    ]


def basic_auth_header(auth: RegistryAuth) -> str:
    """Return the value of an Authorization header, or "" if `auth` contains no credentials."""
    if auth.username:
        plain = f"{auth.username}:{auth.password}".encode()
        return "Basic " + base64.b64encode(plain).decode()
    return f"Basic {auth.auth}" if auth.auth else ""


def check_realm(realm: str, registry: str, insecure: bool) -> None:
    """Raise Forbidden if `realm`, the URL of a token server, is invalid or does not use TLS.

    With `insecure`, a URL without TLS is also allowed.
    """
    with contextlib.suppress(ValueError):  # `realm` may have an invalid port or address
        parts = urlsplit(realm)
        if (
            parts.hostname
            and parts.port != 0
            and (parts.scheme == "https" or (parts.scheme == "http" and insecure))
        ):
            return
    raise Forbidden(f"registry {registry} wants credentials at {realm!r}, which does not use https")
