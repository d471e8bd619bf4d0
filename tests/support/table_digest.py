"""Calculates at once the digest that managers and nodes keep up to date change by change."""

from collections.abc import Iterable

from common.protocol.endpoint_table import NetworkItem, UnorderedDigest


def table_digest(items: Iterable[NetworkItem]) -> str:
    """Return the digest of a whole endpoint table."""
    total = UnorderedDigest()
    for item in items:
        total.add(item)
    return total.hex
