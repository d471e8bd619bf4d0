"""Gives an nftables table a new content while packets pass through it.

To delete the table and add it again is one transaction, but not one step for a packet. The packet
visits the new base chain before the commit, when it is still empty, and the old one afterwards,
when it is empty, too. So it meets no rule: it is not redirected, and no guard drops it.

Therefore chains, sets and elements stay if they are still wanted. The rules are replaced, which the
kernel does in one step for each base chain.
"""

import errno
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from worker.network.netlink import nft
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import NetlinkError, NetlinkSocket

Elements = Mapping[bytes, bytes | str]


class TableContents(NamedTuple):
    """What a table has in the kernel, apart from rules."""

    chains: set[nft.Chain]
    sets: Mapping[str, Elements]


def reload_table(channel: NetlinkSocket, table: str, content: Sequence[Message]) -> None:
    """Make `table` have just what the messages `content` add. Raises NetlinkError."""
    try:
        nft.send_transaction(channel, plan_reload(table, _read(channel, table), content))
    except NetlinkError as error:
        if error.errno == errno.EOPNOTSUPP:  # the kernel lacks something that `content` needs
            raise
        # For example, another program or release has given a set of the same name another type.
        nft.send_transaction(channel, [*nft.recreate_table(table), *content])


def plan_reload(table: str, present: TableContents, content: Sequence[Message]) -> list[Message]:
    """Return the transaction that leads from `present` to `content`."""
    chains, rest = set(), []
    sets: dict[str, dict[bytes, bytes | str]] = {}
    for message in content:
        if nft.is_add_elements(message):
            sets[nft.parse_set_name(message)] |= nft.parse_elements([message])
            continue
        if nft.is_add_set(message):
            sets[nft.parse_set_name(message)] = {}
        elif nft.is_add_chain(message):
            chains.add(chain := nft.parse_chain(message))
            if chain in present.chains:
                continue
        rest.append(message)
    # A chain can be deleted only when no rule and no element leads to it any more.
    found = [nft.ensure_active_table(table), nft.flush_table(table)]
    for name, old in present.sets.items():
        if name not in sets:
            found.append(nft.delete_set(table, name))
        elif not sets[name]:  # packets may fill this set, so `old` may be out of date
            found.append(nft.flush_set(table, name))
        else:
            found += nft.delete_elements(table, name, _not_in(old, sets[name]))
    found += (nft.delete_chain(table, chain.name) for chain in sorted(present.chains - chains))
    found += rest
    for name, new in sets.items():
        keys = _not_in(new, present.sets.get(name, {}))
        found += nft.add_elements(table, name, (nft.Element(key, new[key] or None) for key in keys))
    return found


def _not_in(some: Elements, others: Elements) -> list[bytes]:
    return [key for key, data in some.items() if others.get(key) != data]


def _read(channel: NetlinkSocket, table: str) -> TableContents:
    try:
        names = [nft.parse_set_name(answer) for answer in channel.dump(nft.get_sets(table))]
    except NetlinkError as error:
        if error.errno != errno.ENOENT:
            raise
        return TableContents(set(), {})
    chains = map(nft.parse_chain, channel.dump(nft.get_chains(table)))
    return TableContents(
        {chain for chain in chains if chain.table == table},
        {name: nft.parse_elements(channel.dump(nft.get_elements(table, name))) for name in names},
    )
