"""Requests certificates from an external authority that has the root's key, with CFSSL's protocol.

The request is POST {"certificate_request", "hosts", "subject"}, the reply {"success", "result":
{"certificate"}, "errors"}. The authority must have a TLS certificate that the cluster's root has
signed. The caller has one, too, unless it requests its first certificate. It has to check that the
new certificate is the requested one.

Source: https://github.com/cloudflare/cfssl/blob/master/doc/api/endpoint_authsign.txt
"""

import urllib.parse
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import msgspec

from common.config import HttpProxyConfig
from common.crypto.tls import Identity, is_certificate, root_ca_digest
from common.errors import Invalid, NotSupported, ShoalError, Unavailable
from common.model.cluster import ExternalCA, RootCA
from common.wire import rpc
from common.wire.http_proxies import proxy_for

TIMEOUT_S = 5.0
ANSWER_LIMIT = 256 * 1024  # maximum size of an answer in bytes

# A function that sends a request to a URL, and raises ShoalError if that fails.
Post = Callable[[str, dict[str, Any]], Awaitable[bytes]]


async def raise_unavailable(url: str, body: dict[str, Any]) -> bytes:
    """Raise Unavailable.

    Used in place of a real function where external authorities cannot be reached.
    """
    raise Unavailable("external authorities cannot be reached from here")


def make_http_post(client: rpc.Client, proxies: HttpProxyConfig) -> Post:
    """Return a function that sends requests to external authorities, through a proxy if needed.

    `client` has the certificates for TLS.
    """

    async def post(url: str, body: dict[str, Any]) -> bytes:
        to = urllib.parse.urlsplit(url)
        address = to.netloc.rpartition("@")[2]
        return await client.call(
            address if to.port else f"{address}:443",
            "POST",
            urllib.parse.urlunsplit(("", "", to.path or "/", to.query, "")),
            body,
            host=to.hostname,
            proxy=proxy_for(to, proxies),
            timeout_s=TIMEOUT_S,
            limit=ANSWER_LIMIT,
        )

    return post


class _Error(msgspec.Struct):
    message: str = ""


class _Result(msgspec.Struct):
    certificate: str = ""


class _Response(msgspec.Struct):
    success: bool = False
    result: _Result | None = None
    errors: tuple[_Error, ...] | None = None


def check_external_cas(authorities: Iterable[ExternalCA]) -> None:
    """Check the settings of external authorities. Raises Invalid and NotSupported."""
    for one in authorities:
        if one.protocol not in ("", "cfssl") or one.options:
            raise NotSupported(
                f"external authority {one.url}: only protocol cfssl, without options, is supported"
            )
        try:
            url = urllib.parse.urlsplit(one.url)
            is_right = url.scheme == "https" and url.hostname and url.port != 0
        except ValueError:  # the port or the address is invalid
            is_right = False
        if not is_right:
            raise Invalid(f"external authority {one.url!r}: write https://HOST[:PORT]/PATH")
        # With a corrupt certificate, the authority would never be asked.
        if one.ca_cert and not is_certificate(one.ca_cert.encode()):
            raise Invalid(f"external authority {one.url}: its root certificate is damaged")


def signing_urls(ca: RootCA, authorities: Iterable[ExternalCA], certificate: str = "") -> list[str]:
    """Return the URLs of the authorities that sign for the root `certificate`.

    The default is the cluster's current root. Authorities without a root certificate in their
    settings sign for the current root.
    """
    wanted = root_ca_digest((certificate or ca.certificate).encode())
    return [
        one.url
        for one in authorities
        if root_ca_digest((one.ca_cert or ca.certificate).encode()) == wanted
    ]


async def sign(addresses: Iterable[str], request: str, identity: Identity, post: Post) -> str:
    """Return the certificate (PEM) from the first of `addresses` that signs it.

    Raises Unavailable if none of them does.
    """
    subject = {
        "CN": identity.node_id,
        "names": [{"O": identity.cluster_id, "OU": identity.role}],
    }
    asked = {
        "certificate_request": request,
        "hosts": [identity.node_id, identity.role],
        "subject": subject,
    }
    trouble = "none is configured"
    for address in addresses:
        try:
            answer = msgspec.json.decode(await post(address, asked), type=_Response)
            if answer.success and answer.result is not None:
                return answer.result.certificate
            trouble = f"{address} refused: {(answer.errors or (_Error(),))[0].message[:200]}"
        except (ShoalError, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            trouble = f"{address}: {error}"
    raise Unavailable(f"no external authority signed the certificate: {trouble}")
