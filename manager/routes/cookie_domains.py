"""Finds the domain by which the sticky routes of a service share their cookie. Does no I/O."""

from collections.abc import Iterable, Sequence

from common.model.routes import WILDCARD


def cookie_domains(hosts: Iterable[str]) -> dict[str, str]:
    """Return the longest domain that each host has in common with its relatives, if it has any.

    That can be a public suffix such as co.uk. `worker/proxy/sticky_rules.py` copes with it.
    """
    families: dict[tuple[str, ...], list[str]] = {}
    for host in set(hosts):
        families.setdefault(tuple(host.split(".")[-2:]), []).append(host)
    domains = {}
    for family in families.values():
        if len(family) > 1 or family[0].startswith(WILDCARD):
            domains |= dict.fromkeys(family, _common_domain(family))
    return domains


def _common_domain(hosts: Sequence[str]) -> str:
    domain = hosts[0].removeprefix(WILDCARD)
    while not all(f".{host}".endswith(f".{domain}") for host in hosts):
        domain = domain.partition(".")[2]
    return domain
