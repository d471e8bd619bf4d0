"""Says what a user can do about the reason of a failed probe or order. Does no I/O."""

import re

from common.model.remedy import OR, Words, command
from common.reason_codes import Cause, Reason

_NO_PROBE = command("certificate", "enable", "--no-probe")
_EXEMPT = "exempt /.well-known/acme-challenge/ from the CDN's"
ORIGIN = "let the CDN's records name only running nodes, and open their ports 80 and 443 to it"


def suggest_remedy(host: str, cause: Cause) -> Words:
    reason = cause.reason
    # matches text: Let's Encrypt's, which ends with the status that it got
    if found := re.search(r": 52([12356])$", cause.text):
        reason = Reason.CDN_NEEDS_TLS if found[1] in "56" else Reason.CDN_CANNOT_CONNECT
    remedies: dict[Reason, Words] = {
        Reason.CDN_NEEDS_TLS: (
            'switch off the CDN\'s redirect to HTTPS ("Always Use HTTPS" at Cloudflare), because '
            "the cluster redirects by itself"
            + OR
            + "use a certificate of the CDN with shoal.route.cert"
        ),
        Reason.CDN_CANNOT_CONNECT: ORIGIN,
        Reason.CHALLENGE_REFUSED: (
            f"{_EXEMPT} logins, firewall rules and bot checks, or correct the DNS records of "
            f"{host}; if only the cluster is refused: " + _NO_PROBE
        ),
        Reason.CHALLENGE_REDIRECTED: (f"{_EXEMPT} redirects, or correct the DNS records of {host}"),
        Reason.WRONG_ADDRESS: (
            f"let all A and AAAA records of {host} name nodes of this cluster, and open their port "
            "80; or, if only the cluster cannot reach its address: " + _NO_PROBE
        ),
        Reason.RATE_LIMITED: "wait for the next attempt",
    }
    return remedies.get(reason, "fix the cause, then: " + command("certificate", "renew", host))
