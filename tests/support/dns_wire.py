"""Writes DNS queries and reads answers with dnspython, so that Shoal does not check itself."""

from typing import NamedTuple

import dns.flags
import dns.message


class Answer(NamedTuple):
    """The content of a DNS answer. `records` has the data of each record."""

    identity: int
    code: int
    truncated: bool
    records: tuple[bytes, ...]
    ttl: int


def make_query(identity: int, name: str, kind: int) -> bytes:
    return dns.message.make_query(name, kind, id=identity).to_wire()


def parse_answer(data: bytes) -> Answer:
    found = dns.message.from_wire(data, one_rr_per_rrset=True)
    records = tuple(rrset[0].to_wire() for rrset in found.answer)
    ttl = found.answer[0].ttl if records else 0
    return Answer(found.id, found.rcode(), bool(found.flags & dns.flags.TC), records, ttl)
