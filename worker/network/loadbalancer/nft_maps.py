"""Balances load with nftables maps, in which each backend can be changed on its own.

A group is a virtual IP, or a published port, with its ordered list of backends. The map `be` has
one element for each backend. Its key consists of the group's key and the backend's index. The map
`vips` has the number of backends of each group. Groups without backends are in the set `dead`.

The map `by` has a chain for each number of backends. The chain chooses a random index below this
number. Groups with equally many backends use the same chain, so more groups need more elements, but
not more rules.

A change of one group is one transaction with a few elements. Only the elements of `by` contain
verdicts. If the others had some, the kernel would check their whole map after each change, for
chains that lead back to themselves.
"""

import errno
import struct
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import zip_longest
from typing import NamedTuple

from worker.network import drift
from worker.network.drift import KernelFact
from worker.network.netlink import expr, nft
from worker.network.netlink.codec import Message, encode_address
from worker.network.netlink.connection import NetlinkError, NetlinkSocket

Backends = tuple[bytes, ...]

_TCP = b"\x06"
_MAPS = ("be", "vips", "dead", "by")


class MapEdit(NamedTuple):
    """A change of one element in an nftables map: first delete the old value, then add the new one.

    `delete` is False if there is no old value, and `add` is None if there is no new one.
    """

    map: str  # name of the map or set: be, vips or dead
    key: bytes
    delete: bool
    add: bytes | int | None  # bytes: a backend; int: the number of backends to choose from


def plan_backend_edits(
    key: bytes, old: Backends | None, new: Collection[bytes] | None
) -> tuple[Backends, list[MapEdit]]:
    """Return the new order of a group's backends, and the edits of the kernel's maps.

    `old` is None if the group does not exist yet. If `new` is None, the group is removed; if `new`
    is empty, the group refuses connections.

    The index of a removed backend goes to a new backend or, if there is none, to the last backend.
    All others that stay in the group keep their index.
    """
    after = _arrange(old or (), new or ())
    return after, diff_backends(key, old, None if new is None else after)


def diff_backends(key: bytes, old: Backends | None, new: Backends | None) -> list[MapEdit]:
    """Return the edits that turn one ordered list of backends into another."""
    edits = [
        MapEdit("be", key + struct.pack("=I", place), before is not None, after)
        for place, (before, after) in enumerate(zip_longest(old or (), new or ()))
        if before != after
    ]
    was = None if old is None else len(old)
    now = None if new is None else len(new)
    if was != now:
        edits += _count_edits(key, was, now)
    return edits


def _arrange(before: Backends, wanted: Collection[bytes]) -> Backends:
    kept, fresh = list(before), deque(sorted(set(wanted).difference(before)))
    holes = [place for place, item in enumerate(before) if item not in wanted]
    for place in holes:
        while not fresh and len(kept) > place and kept[-1] not in wanted:
            kept.pop()
        if place < len(kept):
            kept[place] = fresh.popleft() if fresh else kept.pop()
    return (*kept, *fresh)


def _count_edits(key: bytes, was: int | None, now: int | None) -> list[MapEdit]:
    if was is not None and now is not None and bool(was) == bool(now):
        return [MapEdit("vips" if now else "dead", key, True, now)]
    edits = []
    if was is not None:
        edits.append(MapEdit("vips" if was else "dead", key, True, None))
    if now is not None:
        edits.append(MapEdit("vips" if now else "dead", key, False, now))
    return edits


@dataclass
class BackendGroups:
    """Load balancing groups: the key of each group, and its backends in the kernel's order."""

    members: dict[bytes, Backends] = field(default_factory=dict)

    def set_backends(self, key: bytes, backends: Collection[bytes] | None) -> list[MapEdit]:
        """Set the backends of group `key`, and return the edits for the kernel.

        If `backends` is None, the group is removed.
        """
        order, edits = plan_backend_edits(key, self.members.get(key), backends)
        if backends is None:
            self.members.pop(key, None)
        else:
            self.members[key] = order
        return edits

    def initial_edits(self) -> list[MapEdit]:
        """Return the edits that fill an empty table with these groups."""
        edits = []
        for key, backends in self.members.items():
            edits += diff_backends(key, None, backends)
        return edits


class TableLayout(NamedTuple):
    """The layout of a load balancing table.

    `key`: the fields of a group's key. `load`: the nftables code that loads the key into registers.
    `backend`: the fields of a backend.
    """

    key: tuple[tuple[int, int], ...]
    load: bytes
    backend: tuple[tuple[int, int], ...]

    @property
    def first_free_register(self) -> int:
        """Return the first nftables register that is free after a group's key was loaded."""
        return registers_needed(self.key)

    @property
    def is_ipv6(self) -> bool:
        return self.backend[0][0] == nft.IPV6_ADDR

    @property
    def dnat_expression(self) -> bytes:
        """Return the nftables code that sends a packet to the backend in the first registers."""
        port = registers_needed(self.backend[:1]) if len(self.backend) > 1 else None
        return expr.dnat(0, port, ipv6=self.is_ipv6)


def registers_needed(fields: Iterable[tuple[int, int]]) -> int:
    return sum((length + 3) // 4 for _, length in fields)


BY_ADDRESS = TableLayout(((nft.IPV4_ADDR, 4),), expr.ip_destination(0), ((nft.IPV4_ADDR, 4),))
BY_ADDRESS6 = TableLayout(((nft.IPV6_ADDR, 16),), expr.ip6_destination(0), ((nft.IPV6_ADDR, 16),))
BY_PORT = TableLayout(
    ((nft.PROTOCOL, 1), (nft.SERVICE, 2)),
    expr.load_l4proto(0) + expr.destination_port(1),
    ((nft.IPV4_ADDR, 4), (nft.SERVICE, 2)),
)
BY_PORT6 = BY_PORT._replace(backend=((nft.IPV6_ADDR, 16), (nft.SERVICE, 2)))


def backend_chain_name(count: int) -> str:
    return f"n{count}"


def add_maps(table: str, shape: TableLayout) -> list[Message]:
    """Return netlink messages to create load balancing maps, and the chain that refuses packets."""
    return [
        nft.add_chain(table, "rej"),
        nft.add_rule(
            table, "rej", expr.load_l4proto(0), expr.compare(0, _TCP), expr.reject_with_reset()
        ),
        nft.add_rule(table, "rej", expr.reject_unreachable(ipv6=shape.is_ipv6)),
        nft.add_map(table, "vips", shape.key, [(nft.MARK, 4)]),
        nft.add_set(table, "dead", shape.key),
        nft.add_map(table, "be", (*shape.key, (nft.MARK, 4)), shape.backend),
        nft.add_map(table, "by", [(nft.MARK, 4)], [(nft.VERDICT, 16)]),
    ]


def backend_selection_rule(shape: TableLayout) -> list[bytes]:
    """Return the code of a rule that sends packets to the chain that chooses their backend.

        meta priority set KEY map @vips meta priority vmap @by

    The rule stores the number of backends in the packet's priority, and the chain resets the
    priority. Without this step, the rule would look up one map's result directly in another map.
    But nft(8) up to 1.0.6 crashes when it lists such rules, and firewalld crashes with it.
    """
    number = shape.first_free_register
    return [
        shape.load,
        expr.lookup_map("vips", 0, number),
        expr.set_priority(number),
        expr.load_meta(expr.PRIORITY, number),
        expr.lookup_verdict("by", number),
    ]


def nat_chains(
    table: str, name: str, hook: int, priority: int, rules: Sequence[Sequence[bytes]]
) -> list[Message]:
    """Return a base chain of type nat with `rules`, and a copy that comes a little later.

    A packet looks up three maps, and a commit can fall between two of them. Then the packet finds
    no backend at the index that it has drawn. Its connection would stay without one for ever, and
    be refused. But the kernel tries the next chain, where the packet sees only the new state.
    """
    found = []
    for one, place in ((name, priority), (f"{name}-again", priority + 1)):
        found.append(nft.add_base_chain(table, one, "nat", hook, place))
        found += (nft.add_rule(table, one, *rule) for rule in rules)
    return found


def reject_rule(shape: TableLayout, condition: Sequence[bytes] = ()) -> list[bytes]:
    """Return the code of a rule that refuses packets to groups without backends.

        KEY @dead CONDITION goto rej

    The set is checked first. It is usually empty, so other packets cost little.
    """
    return [shape.load, expr.lookup_set("dead", 0), *condition, expr.goto("rej")]


@lru_cache(maxsize=16, typed=True)  # all sandboxes of a network need the same chain
def _draw(table: str, shape: TableLayout, count: int) -> tuple[Message, ...]:
    """Return the chain that chooses one of `count` backends, and its entry in the map `by`.

    chain nCOUNT { dnat to KEY . numgen random mod COUNT map @be }
    """
    number = expr.random_number(shape.first_free_register, count)
    plain = expr.load_immediate(0, bytes(4)) + expr.set_priority(0)
    draw = [shape.load, number, expr.lookup_map("be", 0, 0), shape.dnat_expression]
    rule = nft.add_rule(table, backend_chain_name(count), plain, *draw)
    way = nft.Element(_count(count), backend_chain_name(count))
    return (
        nft.add_chain(table, backend_chain_name(count)),
        rule,
        *nft.add_elements(table, "by", [way]),
    )


def _count(number: int) -> bytes:
    return struct.pack("=I", number)


def backend_counts(edits: Iterable[MapEdit]) -> set[int]:
    """Return the numbers of backends that groups have after `edits`. Each number needs a chain."""
    return {edit.add for edit in edits if edit.map == "vips" and isinstance(edit.add, int)}


def add_backend_chains(table: str, shape: TableLayout, wanted: Iterable[int]) -> list[Message]:
    messages: list[Message] = []
    for count in sorted(wanted):
        messages += _draw(table, shape, count)
    return messages


def edits_to_messages(table: str, edits: Sequence[MapEdit]) -> list[Message]:
    """Return the netlink messages that apply `edits` in one transaction.

    The chains for the groups' numbers of backends must exist, or be created in the same
    transaction.
    """
    found: list[Message] = []
    for name in ("vips", "dead", "be"):
        gone = [edit.key for edit in edits if edit.map == name and edit.delete]
        found += nft.delete_elements(table, name, gone)
    for name in ("be", "vips", "dead"):
        fresh = [
            nft.Element(edit.key, _data(edit))
            for edit in edits
            if edit.map == name and edit.add is not None
        ]
        found += nft.add_elements(table, name, fresh)
    return found


def count_rules(requests: Iterable[Message]) -> int:
    """Return the number of nftables rules that `requests` add."""
    return sum(map(nft.is_add_rule, requests))


def read_table_state(channel: NetlinkSocket, table: str, *, maps: bool = True) -> set[KernelFact]:
    """Return the load balancing groups and the number of rules in an nftables table of the kernel.

    The result is a set for `drift.diff_state`; it is empty if the table does not exist. With
    `maps=False`, only the rules are counted.
    """
    try:
        found = [
            nft.parse_elements(channel.dump(nft.get_elements(table, name)))
            for name in (_MAPS if maps else ())
        ]
        count = len(channel.dump(nft.get_rules(table)))
    except NetlinkError as error:
        if error.errno != errno.ENOENT:
            raise
        return set()
    return (drift.actual_balancer_state(*found) if found else set()) | {("rules", count)}


def _data(edit: MapEdit) -> bytes | None:
    if isinstance(edit.add, bytes):
        return edit.add
    return _count(edit.add) if edit.add else None


def encode_port_key(protocol: str, port: int) -> bytes:
    """Return the key of a published port in nftables maps. Each field begins in a new register."""
    number = {"tcp": 6, "udp": 17}[protocol]
    return bytes([number, 0, 0, 0]) + struct.pack("!H2x", port)


def decode_port_key(key: bytes) -> tuple[str, int]:
    """Return the protocol and port in a key that `encode_port_key` returned."""
    return {6: "tcp", 17: "udp"}[key[0]], int(struct.unpack_from("!H", key, 4)[0])


def encode_backend(host: str, port: int) -> bytes:
    return address_key(host) + struct.pack("!H2x", port)


def encode_backends(backends: Collection[tuple[str, int]]) -> set[bytes]:
    """Like `encode_backend` for each (address, port), but faster for many."""
    ends = {port: struct.pack("!H2x", port) for port in {port for _, port in backends}}
    return {encode_address(host) + ends[port] for host, port in backends}


def decode_backend(backend: bytes) -> tuple[bytes, int]:
    """Return the address and port in the bytes that `encode_backend` returned."""
    return backend[:-4], int(struct.unpack_from("!H", backend, len(backend) - 4)[0])


def address_key(host: str) -> bytes:
    """Return an IP address as a key or backend. Raises OSError if `host` is not an address."""
    return encode_address(host)


def is_ipv6(edit: MapEdit) -> bool:
    """Whether `edit` is for the group of an IPv6 VIP. Its key then begins with 16 address bytes."""
    return len(edit.key) >= 16
