"""Finds the domain by which the sticky routes of a service share their cookie. Does no I/O."""

import re
from collections.abc import Iterable, Sequence

from common.model.routes import WILDCARD

# The usual public suffixes with two parts, such as co.uk
_COUNTRY_SUFFIX = re.compile(r"\.(ac|co|com|edu|gov|ne|net|or|org)\.[a-z]{2}$")


def cookie_domains(hosts: Iterable[str]) -> dict[str, str]:
    """Map hosts that share a parent domain to the longest such domain, for a cookie's Domain.

    That can be a public suffix such as duckdns.org. `worker/proxy/sticky_rules.py` copes with it.
    """
    families: dict[str, list[str]] = {}
    for host in set(hosts):
        families.setdefault(_site(host), []).append(host)
    domains: dict[str, str] = {}
    for family in families.values():
        if len(family) > 1 or family[0].startswith(WILDCARD):
            domains |= dict.fromkeys(family, _common_domain(family))
    return domains


def _site(host: str) -> str:
    parts = 3 if _COUNTRY_SUFFIX.search(host) else 2
    return ".".join(host.split(".")[-parts:])


def _common_domain(hosts: Sequence[str]) -> str:
    domain = hosts[0].removeprefix(WILDCARD)
    while not all(f".{host}".endswith(f".{domain}") for host in hosts):
        domain = domain.partition(".")[2]
    return domain
