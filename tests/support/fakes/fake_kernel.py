"""Simulates the network state of a kernel, which Shoal changes with its real netlink messages.

`FakeKernel.install` replaces netlink sockets, namespaces and bound ports. Several machines can
share one. It supports what `worker/network` uses: links, forwarding entries, neighbours, routes,
rules, nftables maps, and the number of nftables rules. It does not simulate packets. It refuses the
same requests as a real kernel, and `trouble` makes it refuse more.
"""

import errno
import os
import random
import socket
import struct
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from ipaddress import IPv4Address, ip_address
from pathlib import Path
from typing import Any, TypeVar

import pytest

from common import linux_calls
from worker.network import ipv6_forwarding, netns
from worker.network.bridge import node_bridge
from worker.network.controller import controller, dataplane
from worker.network.ingress import host_firewall, port_allocator
from worker.network.loadbalancer import ebpf_balancer
from worker.network.netlink import rtnl
from worker.network.netlink.codec import (
    NLM_F_EXCL,
    Message,
    be32,
    encode_attributes,
    parse_attributes,
    parse_list,
    u32,
)
from worker.network.netlink.connection import GENERIC, NetlinkError, NetlinkSocket
from worker.network.netns import NetnsThread

R = TypeVar("R")
Data = bytes | str

_SELF, _MASTER = 0x02, 0x04
_NFTABLES = 10 << 8
_CONNTRACK = 1  # number of the netlink subsystem for conntrack
_STATS = (_CONNTRACK << 8) | 5
_NAMESPACE = "namespace"


@dataclass
class Link:
    index: int
    name: str
    kind: str
    mac: str = ""
    mtu: int = 1500
    master: int = 0
    alias: str = ""
    up: bool = False
    peer: "tuple[Namespace, int] | None" = None


@dataclass
class Namespace:
    """A simulated network namespace."""

    links: dict[int, Link] = field(default_factory=dict)
    neighbours: dict[tuple[int, int, int, bytes], Message] = field(default_factory=dict)
    addresses: dict[tuple[int, str], Message] = field(default_factory=dict)
    routes: dict[tuple[int, str, int], Message] = field(default_factory=dict)
    rules: dict[bytes, Message] = field(default_factory=dict)
    tables: dict[str, "Table"] = field(default_factory=dict)
    # peers of its WireGuard device: public key -> attributes
    peers: dict[bytes, bytes] = field(default_factory=dict)
    secret: bytes = b""
    generation: int = 1

    def named(self, name: str) -> Link:
        for link in self.links.values():
            if link.name == name:
                return link
        raise NetlinkError(errno.ENODEV)

    def remove(self, link: Link) -> None:
        """Remove a link with its other end, and all entries that use it."""
        self.links.pop(link.index, None)
        for entries in (self.neighbours, self.addresses, self.routes):
            for key in [key for key in entries if key[0] == link.index]:
                del entries[key]  # type: ignore[attr-defined]
        if link.peer is not None:
            other, index = link.peer
            if index in other.links:
                other.remove(other.links[index])


@dataclass
class Table:
    """An nftables table: its maps, and the number of rules in each chain."""

    maps: dict[str, dict[bytes, Data]] = field(default_factory=dict)
    chains: dict[str, int] = field(default_factory=dict)
    # chain -> the request that has added it
    added: dict[str, Message] = field(default_factory=dict)

    def copy(self) -> "Table":
        maps = {name: dict(items) for name, items in self.maps.items()}
        return Table(maps, dict(self.chains), dict(self.added))


class FakeKernel:
    """All namespaces of all machines. `current` is the namespace of the calling code."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.trouble = 0.0  # probability that a request is refused because of missing memory
        self.refused = 0
        self._by_descriptor: dict[int, Namespace] = {}
        self._kept: dict[Path, Namespace] = {}
        self.current = Namespace()

    def install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        kernel = self

        def open_channel(cls: object, family: int) -> "FakeChannel | FakeWireGuard":
            kind = FakeWireGuard if family == GENERIC else FakeChannel
            return kind(kernel, kernel.current)

        monkeypatch.setattr(NetlinkSocket, "open", classmethod(open_channel))
        monkeypatch.setattr(controller, "NetnsThread", lambda machine: FakeHelper(self, machine))
        for function in (self.persist, self.unmount, self.open_persisted):
            monkeypatch.setattr(netns, function.__name__, function)
        monkeypatch.setattr(netns, "try_write_sysctl", lambda name, value: None)
        monkeypatch.setattr(netns, "write_sysctl", lambda name, value: None)
        monkeypatch.setattr(netns, "read_sysctl", lambda name: "")
        monkeypatch.setattr(dataplane, "Notifications", _no_notifications)
        monkeypatch.setattr(netns, "open_dns_sockets", lambda address: (_bound(1), _bound(0)))
        monkeypatch.setattr(netns, "count_tcp_sockets", lambda: 0)
        monkeypatch.setattr(netns, "netns_cookie", lambda sock: sock.getsockname()[1])
        monkeypatch.setattr(ebpf_balancer, "HashMap", lambda *sizes: FakeHashMap(self, *sizes))
        monkeypatch.setattr(ebpf_balancer, "CgroupHooks", FakeHooks)
        monkeypatch.setattr(port_allocator, "_hold", lambda claim, force: None)
        monkeypatch.setattr(host_firewall, "_LEGACY_TABLES", Path("/nonexistent"))
        monkeypatch.setattr(node_bridge.NodeBridge, "_tune", lambda self: None)
        monkeypatch.setattr(ipv6_forwarding, "enable_ipv6", lambda link: None)

    def machine(self, address: str) -> int:
        """Return a descriptor of the network namespace of a new machine."""
        home = Namespace()
        home.links[2] = Link(2, "eth0", "", "02:00:00:00:00:02", up=True)
        body = struct.pack("=BBBBI", 2, 24, 0, 0, 2) + encode_attributes(
            {2: IPv4Address(address).packed}
        )
        home.addresses[2, f"{address}/24"] = Message(rtnl.NEWADDR, 0, body)
        return self.describe(home)

    def describe(self, namespace: Namespace) -> int:
        """Return a real descriptor for a namespace, because Shoal's code closes it."""
        descriptor = linux_calls.memfd_create(_NAMESPACE)
        self._by_descriptor[descriptor] = namespace
        return descriptor

    def end(self) -> None:
        """Close all descriptors of namespaces, like the end of a daemon's process."""
        for entry in Path("/proc/self/fd").iterdir():
            # this is the descriptor that listed the directory, which is closed by now
            with suppress(FileNotFoundError):
                if os.readlink(entry).startswith(f"/memfd:{_NAMESPACE}"):
                    os.close(int(entry.name))

    def namespace(self, descriptor: int) -> Namespace:
        return self._by_descriptor[descriptor]

    def kept(self, path: Path) -> Namespace:
        return self._kept[path]

    def persist(self, descriptor: int, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self._kept[path] = self._by_descriptor[descriptor]

    def unmount(self, path: Path) -> None:
        """Remove a namespace with its links, because no process is left in it."""
        path.unlink(missing_ok=True)
        gone = self._kept.pop(path, None)
        if gone is not None:
            for link in list(gone.links.values()):
                gone.remove(link)

    def open_persisted(self, path: Path) -> int | None:
        kept = self._kept.get(path)
        return None if kept is None else self.describe(kept)

    def power_off(self, directory: Path) -> None:
        """Remove all namespaces mounted below `directory`, and its tmpfs."""
        for path in [path for path in self._kept if directory in path.parents]:
            self.unmount(path)

    def may_refuse(self) -> None:
        if self.trouble and self.rng.random() < self.trouble:
            self.refused += 1
            raise NetlinkError(errno.ENOBUFS, "trouble")


def _no_notifications() -> None:
    raise PermissionError(errno.EPERM, "this kernel tells no changes")


def _bound(is_udp: int) -> socket.socket:
    kind = socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM
    sock = socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK)
    sock.bind(("127.0.0.1", 0))
    if not is_udp:
        sock.listen(1)
    return sock


class FakeHelper(NetnsThread):
    """A NetnsThread that runs each function at once, without a thread."""

    def __init__(self, kernel: FakeKernel, machine: int | None) -> None:
        assert machine is not None
        self._kernel = kernel
        self._thread = None  # type: ignore[assignment]
        self._machine = machine
        self._home = kernel.describe(kernel.namespace(machine))

    async def run(self, function: Callable[..., R], *args: Any, **kwargs: Any) -> R:
        with self.enter(self._machine):
            return function(*args, **kwargs)

    def close(self) -> None:
        os.close(self._home)

    @contextmanager
    def enter(self, namespace: int) -> Iterator[None]:
        before, self._kernel.current = self._kernel.current, self._kernel.namespace(namespace)
        try:
            yield
        finally:
            self._kernel.current = before

    def create(self, prepare: Callable[[], R]) -> tuple[int, R]:
        made = Namespace()
        made.links[1] = Link(1, "lo", "")
        descriptor = self._kernel.describe(made)
        with self.enter(descriptor):
            try:
                return descriptor, prepare()
            except BaseException:
                os.close(descriptor)
                raise


class FakeHashMap:
    """A fake eBPF map with the methods of `worker.ebpf.bpf_syscall.HashMap`."""

    def __init__(self, kernel: FakeKernel, key: int, value: int, room: int) -> None:
        self._kernel = kernel
        self._sizes, self._room = (key, value), room
        self._items: dict[bytes, bytes] = {}

    def close(self) -> None:
        pass

    def update(self, items: dict[bytes, bytes]) -> None:
        self._kernel.may_refuse()
        for key, value in items.items():
            assert (len(key), len(value)) == self._sizes
            self._items[key] = value
        if len(self._items) > self._room:
            raise OSError(errno.E2BIG, "no room")

    def delete(self, keys: Collection[bytes]) -> None:
        for key in keys:
            if self._items.pop(key, None) is None:
                raise FileNotFoundError(errno.ENOENT, "no such element")

    def items(self) -> dict[bytes, bytes]:
        return dict(self._items)


class FakeHooks:
    """Fake eBPF programs with the methods of `ebpf_balancer.CgroupHooks`."""

    def use_maps(self, maps: object) -> None:
        pass

    def close(self) -> None:
        pass


class FakeChannel:
    """A fake netlink connection with the methods of `NetlinkSocket`."""

    def __init__(self, kernel: FakeKernel, namespace: Namespace) -> None:
        self._kernel = kernel
        self._in = namespace
        self.transactions = 0

    def close(self) -> None:
        pass

    def send(self, messages: Sequence[Message], ignore: Collection[int] = ()) -> None:
        first = None
        for message in messages:
            try:
                self._kernel.may_refuse()
                self._carry_out(message)
            except NetlinkError as error:
                if error.errno not in ignore and first is None:
                    first = error
        if first is not None:
            raise first

    def transact(self, begin: Message, messages: Sequence[Message], end: Message) -> None:
        if not messages:
            return
        self._kernel.may_refuse()
        tables = {name: table.copy() for name, table in self._in.tables.items()}
        for message in messages:
            _edit(tables, message)
        self._in.tables = tables
        self._in.generation += 1
        self.transactions += 1

    def dump(self, message: Message) -> list[Message]:
        found = self._in
        match message.kind:
            case rtnl.GETLINK:
                return [_link(link) for link in found.links.values()]
            case rtnl.GETADDR:
                return [
                    item for item in found.addresses.values() if item.body[0] == message.body[0]
                ]
            case rtnl.GETROUTE:
                return [item for item in found.routes.values() if item.body[0] == message.body[0]]
            case rtnl.GETRULE:
                return [item for item in found.rules.values() if item.body[0] == message.body[0]]
            case rtnl.GETNEIGH:
                family = message.body[0]
                return [entry for entry in found.neighbours.values() if entry.body[0] == family]
        if message.kind >> 8 == _CONNTRACK:
            return []  # connections are not simulated
        return self._dump_table(message)

    def _dump_table(self, message: Message) -> list[Message]:
        if message.kind == _NFTABLES | 4:
            # Without a family, the daemon looks for chains of other programs. There are none.
            chains = (one for table in self._in.tables.values() for one in table.added.values())
            return [one for one in chains if one.body[0] == message.body[0]]
        values = parse_attributes(message.body, 4)
        table = self._in.tables.get(_table(message, values))
        if message.kind == _NFTABLES | 7:
            count = sum(table.chains.values()) if table is not None else 0
            return [Message(message.kind, 0, b"")] * count
        if table is None:
            raise NetlinkError(errno.ENOENT)
        if message.kind == _NFTABLES | 10:
            return [
                Message(0, 0, bytes(4) + encode_attributes({2: one.encode()})) for one in table.maps
            ]
        assert message.kind == _NFTABLES | 13, message
        items = table.maps[_text(values[2])]
        parts = [(1, {1: {1: key}, 2: _encoded(data)}) for key, data in items.items()]
        return [Message(0, 0, bytes(4) + encode_attributes({3: parts}))]

    def query(self, message: Message) -> Message:
        if message.kind == rtnl.GETLINK:
            return _link(self._in.named(_text(parse_attributes(message.body, 16)[3])))
        if message.kind == _STATS:
            return Message(0, 0, bytes(4) + encode_attributes({1: be32(1)}))
        if message.kind == _NFTABLES | 13:
            raise NetlinkError(errno.ENOENT)  # only packets fill the sets that are asked by key
        assert message.kind == _NFTABLES | 16, message
        return Message(0, 0, bytes(4) + encode_attributes({1: be32(self._in.generation)}))

    # Requests

    def _carry_out(self, message: Message) -> None:
        match message.kind:
            case rtnl.NEWLINK:
                self._new_link(message)
            case rtnl.SETLINK:
                pass  # flags of a bridge's port are ignored
            case rtnl.DELLINK:
                self._in.remove(self._in.named(_text(parse_attributes(message.body, 16)[3])))
            case rtnl.NEWADDR | rtnl.DELADDR:
                length, index = struct.unpack_from("=xBxxI", message.body)
                address = f"{ip_address(parse_attributes(message.body, 8)[2])}/{length}"
                _put(
                    self._in.addresses, (index, address), message, rtnl.DELADDR, errno.EADDRNOTAVAIL
                )
            case rtnl.NEWROUTE | rtnl.DELROUTE:
                values = parse_attributes(message.body, 12)
                anywhere = bytes(4 if message.body[0] == socket.AF_INET else 16)
                destination = f"{ip_address(values.get(1, anywhere))}/{message.body[1]}"
                key = (_number(values[4]), destination, _number(values[15]))
                _put(self._in.routes, key, message, rtnl.DELROUTE, errno.ESRCH)
            case rtnl.NEWRULE | rtnl.DELRULE:
                if message.kind == rtnl.NEWRULE and message.body in self._in.rules:
                    raise NetlinkError(errno.EEXIST)
                _put(self._in.rules, message.body, message, rtnl.DELRULE, errno.ENOENT)
            case rtnl.NEWNEIGH | rtnl.DELNEIGH:
                self._neighbour(message)
            case kind:
                assert kind >> 8 == _CONNTRACK, message  # connections are not simulated

    def _new_link(self, message: Message) -> None:
        _, _, index, flags, _ = struct.unpack_from("=BxHiII", message.body)
        values = parse_attributes(message.body, 16)
        name = _text(values.get(3, b""))
        if not message.flags & NLM_F_EXCL:
            self._change(index, name, flags, values)
            return
        target = self._in
        if 28 in values:
            target = self._kernel.namespace(_number(values[28]))
        if any(link.name == name for link in target.links.values()):
            raise NetlinkError(errno.EEXIST)
        info = parse_attributes(values[18])
        made = Link(
            index or _free(target), name, _text(info[1]), rtnl.format_mac(values.get(1, b""))
        )
        made.mtu, made.master = _number(values.get(4)) or 1500, _number(values.get(10))
        made.up = bool(flags & 1)
        target.links[made.index] = made
        if made.kind == "veth":
            far = parse_attributes(parse_attributes(info[2])[1], 16)
            there = self._kernel.namespace(_number(far[28]))
            other = Link(_free(there), _text(far[3]), "veth", peer=(target, made.index))
            there.links[other.index] = other
            made.peer = there, other.index

    def _change(self, index: int, name: str, flags: int, values: dict[int, bytes]) -> None:
        link = self._in.links.get(index) if index else self._in.named(name)
        if link is None:
            raise NetlinkError(errno.ENODEV)
        link.name = name or link.name
        if 10 in values:
            link.master = _number(values[10])
        if 20 in values:
            link.alias = values[20].decode()
        link.up = link.up or bool(flags & 1)

    def _neighbour(self, message: Message) -> None:
        family, index, state, flags, _ = struct.unpack_from("=BxxxiHBB", message.body)
        values = parse_attributes(message.body, 12)
        if index not in self._in.links:
            raise NetlinkError(errno.ENODEV)
        if family in (socket.AF_INET, socket.AF_INET6):
            key = (index, family, 0, values[1])
            _put(self._in.neighbours, key, message, rtnl.DELNEIGH, errno.ENOENT)
            return
        # Like the real kernel, change the bridge's entry first, and then that of the device.
        if flags & _MASTER:
            self._bridge_entry(index, state, values, message)
        if flags & _SELF:
            body = struct.pack("=BxxxiHBB", family, index, state, _SELF, 0) + message.body[12:]
            own = message._replace(body=body)
            _put(
                self._in.neighbours, (index, _SELF, 0, values[2]), own, rtnl.DELNEIGH, errno.ENOENT
            )

    def _bridge_entry(
        self, index: int, state: int, values: dict[int, bytes], message: Message
    ) -> None:
        """Add or remove a bridge's entry. A bridge has one port for each MAC address."""
        master, mac = self._in.links[index].master, values[2]
        others = [key for key in self._in.neighbours if key[1:] == (_MASTER, master, mac)]
        if message.kind == rtnl.DELNEIGH and (index, _MASTER, master, mac) not in others:
            raise NetlinkError(errno.ENOENT)
        for key in others:
            del self._in.neighbours[key]
        if message.kind == rtnl.NEWNEIGH:
            body = struct.pack("=BxxxiHBB", 7, index, 0x40, 0, 0) + encode_attributes(
                {2: mac, 9: u32(master)}
            )
            self._in.neighbours[index, _MASTER, master, mac] = message._replace(body=body)


class FakeWireGuard:
    """A fake generic netlink connection, for the one WireGuard device of a namespace."""

    _FAMILY = 0x20

    def __init__(self, kernel: FakeKernel, namespace: Namespace) -> None:
        self._kernel = kernel
        self._in = namespace

    def close(self) -> None:
        pass

    def query(self, message: Message) -> Message:
        assert message.kind == GENERIC, message
        return Message(
            GENERIC, 0, bytes(4) + encode_attributes({1: struct.pack("=H", self._FAMILY)})
        )

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self._kernel.may_refuse()
            values = parse_attributes(message.body, 4)
            self._in.named(_text(values[2]))
            self._in.secret = values.get(3, self._in.secret)
            for item in parse_list(values.get(8, b"")):
                peer = parse_attributes(item)
                if _number(peer[3]) & 1:
                    self._in.peers.pop(peer[1], None)
                else:
                    self._in.peers[peer[1]] = item

    def dump(self, message: Message) -> list[Message]:
        self._in.named(_text(parse_attributes(message.body, 4)[2]))
        peers = [(0, data) for data in self._in.peers.values()]
        public = self._in.secret[::-1]  # not a real public key, but different from the secret one
        return [Message(self._FAMILY, 0, bytes(4) + encode_attributes({4: public, 8: peers}))]


def _put(
    entries: dict[Any, Message], key: object, message: Message, delete: int, lack: int
) -> None:
    if message.kind != delete:
        entries[key] = message
    elif entries.pop(key, None) is None:
        raise NetlinkError(lack)


def _table(message: Message, values: dict[int, bytes]) -> str:
    """Return the key of a table: its address family and name."""
    return _text(values[1]) + {2: "", 5: " netdev", 10: " ip6"}[message.body[0]]


def _edit(tables: dict[str, Table], message: Message) -> None:
    """Apply one message of an nftables transaction."""
    values = parse_attributes(message.body, 4)
    name = _table(message, values)
    kind = message.kind & 0xFF
    if kind == 0:
        tables.setdefault(name, Table())
        return
    if name not in tables:
        raise NetlinkError(errno.ENOENT)
    table = tables[name]
    match kind:
        case 2:
            del tables[name]
        case 3:
            table.chains.setdefault(_text(values[3]), 0)
            table.added[_text(values[3])] = message
        case 5:
            chain = _text(values[3])
            if any(chain in items.values() for items in table.maps.values()):
                raise NetlinkError(errno.EBUSY)
            del table.chains[chain], table.added[chain]
        case 8:
            table.chains = dict.fromkeys(table.chains, 0)
        case 11:
            del table.maps[_text(values[2])]
        case 14 if 3 not in values:
            table.maps[_text(values[2])].clear()
        case 6:
            if _text(values[2]) not in table.chains:
                raise NetlinkError(errno.ENOENT)
            table.chains[_text(values[2])] += 1
        case 9:
            table.maps.setdefault(_text(values[2]), {})
        case 12 | 14:
            for element in parse_list(values[3]):
                _edit_element(table, table.maps[_text(values[2])], element, add=kind == 12)
        case _:
            raise AssertionError(message)


def _edit_element(table: Table, items: dict[bytes, Data], element: bytes, add: bool) -> None:
    parts = parse_attributes(element)
    key = parse_attributes(parts[1])[1]
    if not add:
        if items.pop(key, None) is None:
            raise NetlinkError(errno.ENOENT)
        return
    # elements of sets have no data, unlike those of maps
    found = parse_attributes(parts.get(2, encode_attributes({1: b""})))
    data: Data = found[1] if 1 in found else _text(parse_attributes(found[2])[2])
    if isinstance(data, str) and data not in table.chains:
        raise NetlinkError(errno.ENOENT)
    if items.setdefault(key, data) != data:
        raise NetlinkError(errno.EEXIST)


def _encoded(data: Data) -> Any:
    return {1: data} if isinstance(data, bytes) else {2: {2: data.encode() + b"\0"}}


def _link(link: Link) -> Message:
    values: dict[int, Any] = {3: link.name.encode() + b"\0", 4: u32(link.mtu)}
    if link.mac:
        values[1] = rtnl.mac_bytes(link.mac)
    if link.alias:
        values[20] = link.alias.encode()
    if link.kind:
        values[18] = {1: link.kind.encode() + b"\0"}
    head = struct.pack("=BxHiII", 0, 0, link.index, int(link.up), 0)
    return Message(rtnl.NEWLINK, 0, head + encode_attributes(values))


def _free(namespace: Namespace) -> int:
    return max(namespace.links, default=99) + 100


def _text(data: bytes) -> str:
    return data.rstrip(b"\0").decode()


def _number(data: bytes | None) -> int:
    return struct.unpack("=I", data)[0] if data else 0
