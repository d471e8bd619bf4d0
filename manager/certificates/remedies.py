"""Says what a user can do about the reason of a failed probe or order. Does no I/O."""

import re

from common.model.remedy import OR, Words, command

_NO_PROBE = command("certificate", "enable", "--no-probe")
_EXEMPT = "exempt /.well-known/acme-challenge/ from the CDN's"
ORIGIN = "let the CDN's records name only running nodes, and open their ports 80 and 443 to it"


def remedy(host: str, reason: str) -> Words:
    # The first that matches counts. Let's Encrypt ends its text with the status that it got.
    remedies: dict[str, Words] = {
        r"(\(status |: )52[56]\)?$": (
            'switch off the CDN\'s redirect to HTTPS ("Always Use HTTPS" at Cloudflare), because '
            "the cluster redirects by itself"
            + OR
            + "use a certificate of the CDN with shoal.route.cert"
        ),
        r"(\(status |: )52[123]\)?$": ORIGIN,
        r"^the name .* refuses the challenge": (
            f"{_EXEMPT} logins, firewall rules and bot checks, or correct the DNS records of "
            f"{host}; if only the cluster is refused: " + _NO_PROBE
        ),
        r"^the name .* redirects the challenge": (
            f"{_EXEMPT} redirects, or correct the DNS records of {host}"
        ),
        r"^the name ": (
            f"let all A and AAAA records of {host} name nodes of this cluster, and open their port "
            "80; or, if only the cluster cannot reach its address: " + _NO_PROBE
        ),
        r"^the authority's rate limit": "wait for the next attempt",
        r"": "fix the cause, then: " + command("certificate", "renew", host),
    }
    return next(words for pattern, words in remedies.items() if re.search(pattern, reason))
