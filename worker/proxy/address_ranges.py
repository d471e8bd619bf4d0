"""Lets HAProxy match a visitor against the address ranges of one route. Does no I/O.

HAProxy matches addresses only against a whole map, and cannot add maps while it runs. So all lists
share one map of text prefixes, whose keys are LIST:IP VERSION:FIRST HEXADECIMAL DIGITS.
"""

import functools
import hashlib
import math
from collections.abc import Mapping
from ipaddress import ip_network

MAP = "ranges"
# Gives the visitor's IP VERSION:DIGITS. A CDN may write an IPv4 address as ::ffff:192.0.2.1.
VISITOR_DIGITS = (
    'req.hdr_ip(x-real-ip),hex,regsub("^0{20}FFFF",),'
    'regsub("^(?=.{8}$)",4:),regsub("^(?=.{32}$)",6:)'
)


def list_id(ranges: tuple[str, ...]) -> str:
    return hashlib.sha256(",".join(ranges).encode()).hexdigest()[:32]


@functools.lru_cache(maxsize=256)
def map_entries(ranges: tuple[str, ...]) -> Mapping[str, str]:
    """Return the entries of MAP for a list. A range that ends within a digit takes up to eight."""
    id = list_id(ranges)
    entries = {}
    for network in map(ip_network, ranges):
        digits = math.ceil(network.prefixlen / 4)
        for part in network.subnets(new_prefix=4 * digits):
            prefix = part.network_address.packed.hex().upper()[:digits]
            entries[f"{id}:{network.version}:{prefix}"] = "1"
    return entries
