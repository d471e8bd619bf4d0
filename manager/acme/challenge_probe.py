"""Checks that a host name leads to this cluster, in the way that the authority will."""

import asyncio
from collections.abc import Mapping

from yarl import URL

from common.model.certificates import PROBE_PATH
from common.reason_codes import NO_CAUSE, Cause, Reason
from common.redaction import redact_credentials
from manager.acme.dns_lookup import DnsLookupError, resolve_host
from manager.acme.redirect_follower import (
    CDN_NO_TLS,
    CDN_UNREACHED,
    FinalResponse,
    follow_redirects,
)

DEADLINE_S = 5.0
ADDRESSES_MAX = 16
_REFUSALS = (401, 403, 429)


async def probe_host(host: str, answer: str) -> Cause:
    """Return why an order for `host` would fail, unless the name gives this cluster's answer."""
    try:
        addresses = (await resolve_host(host))[:ADDRESSES_MAX]
    except DnsLookupError as error:
        return Cause(Reason.WRONG_ADDRESS, f"the name has no address in DNS ({error})")
    url = URL.build(scheme="http", host=host, path=PROBE_PATH)
    # Each proxy answers the challenge for any name, so a redirect may lead to another one.
    asked = (
        follow_redirects("GET", url, address, DEADLINE_S, lambda _: True) for address in addresses
    )
    return evaluate_replies(dict(zip(addresses, await asyncio.gather(*asked), strict=True)), answer)


def evaluate_replies(replies: Mapping[str, FinalResponse], answer: str) -> Cause:
    """Judge the replies of a name's addresses.

    The authority may choose any address, so a stranger among them is a fault. A silent one is not:
    a node that is down, or a leader without IPv6, must not stop renewals.
    """
    wrong = {
        address: reply
        for address, reply in replies.items()
        if (reply.status, reply.body.rstrip()) != (200, answer.encode())
    }
    loud = {at: reply for at, reply in wrong.items() if reply.status not in (0, *CDN_UNREACHED)}
    if not loud and len(wrong) < len(replies):
        return NO_CAUSE
    causes = {address: _cause(reply) for address, reply in (loud or wrong).items()}
    first = next(iter(causes.values()))
    addresses = ", ".join(at for at in causes if causes[at] == first)
    return Cause(first.reason, f"the name leads to {addresses}, {first.text}")


def _cause(reply: FinalResponse) -> Cause:
    if reply.status in CDN_NO_TLS:
        return Cause(
            Reason.CDN_NEEDS_TLS,
            "a CDN that passes the challenge on by HTTPS, and wants a valid certificate for that "
            f"(status {reply.status})",
        )
    if reply.status in CDN_UNREACHED:
        return Cause(
            Reason.CDN_CANNOT_CONNECT,
            f"a CDN that cannot reach the cluster (status {reply.status})",
        )
    if reply.status in _REFUSALS:
        return Cause(
            Reason.CHALLENGE_REFUSED, f"which refuses the challenge (status {reply.status})"
        )
    if reply.is_endless:
        return Cause(Reason.CHALLENGE_REDIRECTED, "which redirects the challenge endlessly")
    if reply.location is not None:
        end = "" if reply.status else ", where nothing answers"
        return Cause(
            Reason.CHALLENGE_REDIRECTED,
            f"which redirects the challenge to {_format_url(reply.location)}{end}",
        )
    text = "which is not this cluster" if reply.status else "where nothing answers on port 80"
    return Cause(Reason.WRONG_ADDRESS, text)


def _format_url(url: URL) -> str:
    # A query may differ each time, and each new text would be a write to the store.
    return redact_credentials(url.with_query(None))[:200]
