"""Lists connections that conntrack tracks in a network namespace, and makes it forget some.

The numbers are those of linux/netfilter/nfnetlink_conntrack.h.
"""

import errno
import re
import struct
from collections.abc import Collection, Iterable, Mapping, Sequence
from socket import AF_INET, AF_INET6, SOCK_CLOEXEC, SOCK_DGRAM, inet_ntop, socket
from typing import NamedTuple

from worker.network.netlink.codec import (
    NLM_F_REQUEST,
    Message,
    Value,
    be16,
    encode_address,
    encode_attributes,
    parse_attributes,
    translate_parse_errors,
    u8,
    u32,
)
from worker.network.netlink.connection import NetlinkError, NetlinkSocket

_CTNETLINK = 1 << 8
_GET = _CTNETLINK | 1
_DELETE = _CTNETLINK | 2
_GET_STATS = _CTNETLINK | 5
_ANY, _IPV4, _IPV6 = 0, 2, 10

_TUPLE_ORIG, _TUPLE_REPLY, _ID, _ZONE, _FILTER = 1, 2, 12, 18, 25
_MARK = 8
_TUPLE_IP, _TUPLE_PROTO, _TUPLE_ZONE = 1, 2, 3
_IPV4_SOURCE, _IPV6_SOURCE = 1, 3
_IPV4_DESTINATION, _IPV6_DESTINATION = 2, 4
_PROTOINFO, _PROTOINFO_TCP, _TCP_STATE = 4, 1, 1
_SYN_SENT, _ESTABLISHED = u8(1), u8(3)
_PROTO_NUMBER, _PROTO_SOURCE_PORT = 1, 2
_PROTO_DESTINATION_PORT = 3
_STATUS, _SOURCE_TRANSLATED, _TRANSLATED = 3, 1 << 4, 3 << 4
_FILTER_ORIG_FLAGS, _FILTER_REPLY_FLAGS = 1, 2
_BY_SOURCE, _BY_PROTOCOL, _BY_DESTINATION_PORT = 1 << 0, 1 << 3, 1 << 5
UDP = 17
# the kernel lists this many connections in the time that one search by backend takes
_FLOWS_READ = 1000


class Connection(NamedTuple):
    """A TCP connection as its client sees it, in network byte order."""

    client: bytes
    client_port: bytes
    server: bytes
    server_port: bytes
    is_redirected: bool
    is_established: bool  # False: the client still waits for the answer to its SYN


def build_delete_message(backend: str, protocol: int = 0) -> Message:
    """Return the request to forget all connections to `backend`, or only those of one protocol.

    It corresponds to `conntrack -D --reply-src BACKEND [--proto PROTOCOL]`. It is no error if there
    are no such connections. `backend` is an IPv4 address: in most kernels, the filter for an IPv6
    address is inverted, and selects the connections to all other addresses.
    """
    reply: dict[int, Value] = {_TUPLE_IP: {_IPV4_SOURCE: encode_address(backend)}}
    flags = _BY_SOURCE
    if protocol:
        reply[_TUPLE_PROTO] = {_PROTO_NUMBER: u8(protocol)}
        flags |= _BY_PROTOCOL
    values: dict[int, Value] = {
        _TUPLE_REPLY: reply,
        _FILTER: {_FILTER_ORIG_FLAGS: u32(0), _FILTER_REPLY_FLAGS: u32(flags)},
    }
    body = struct.pack("!BBH", _IPV4, 0, 0) + encode_attributes(values)
    return Message(_DELETE, NLM_F_REQUEST, body)


def send_deletes(channel: NetlinkSocket, requests: Sequence[Message]) -> None:
    """Send requests that `build_delete_message` returned.

    Some kernels, such as that of Debian 12, can list connections by a filter, but cannot delete
    them by it. For such a kernel, the connections are listed, and then deleted one by one.
    """
    try:
        channel.send(requests)
    except NetlinkError as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):
            raise
        for request in requests:
            flows = _listed(channel, request)
            channel.send([_delete_one(flow) for flow in flows], {errno.ENOENT})


def delete_backend_flows(
    channel: NetlinkSocket, gone: Collection[str], idle: Collection[str]
) -> list[Connection]:
    """Forget all connections to the backends `gone`, and the UDP connections to those in `idle`.

    For each request, the kernel searches the table of all namespaces, which takes 12 ms even if it
    is empty. So one list serves all backends, unless it would take longer to read.

    Return the forgotten TCP connections that neither end had closed.
    """
    every = {*gone, *idle}
    tracked = count_flows(channel) if every else 0
    if not tracked:
        return []
    family, unclosed = _ANY, []
    if tracked > _FLOWS_READ * (len(every) - 1):
        ipv4 = sorted(at for at in every if ":" not in at)
        requests = [build_delete_message(at, UDP) for at in ipv4 if at not in gone]
        for request in (build_delete_message(at) for at in ipv4 if at in gone):
            if listed := _listed(channel, request):
                unclosed += _unclosed(listed)
                requests.append(request)
        send_deletes(channel, requests)
        if len(ipv4) == len(every):
            return unclosed
        family = _IPV6  # always listed; see `build_delete_message`
    ended, resting = set(map(encode_address, gone)), set(map(encode_address, idle))
    # Most connections concern none of the addresses. This finds them faster than
    # `parse_attributes`.
    mentions = re.compile(b"|".join(map(re.escape, ended | resting))).search
    flows = (flow for flow in _all(channel, family) if mentions(flow.body))
    stale = [flow for flow in flows if _is_stale(flow, ended, resting)]
    channel.send([_delete_one(flow) for flow in stale], {errno.ENOENT})
    return unclosed + _unclosed(stale)


@translate_parse_errors
def _unclosed(flows: Iterable[Message]) -> list[Connection]:
    opening, opened = (
        encode_attributes({_TCP_STATE: state}) for state in (_SYN_SENT, _ESTABLISHED)
    )
    found = []
    # Most connections are closed. This finds them faster than `parse_attributes`.
    for flow in (flow for flow in flows if opened in flow.body or opening in flow.body):
        values = parse_attributes(flow.body, 4)
        tcp = parse_attributes(
            parse_attributes(values.get(_PROTOINFO, b"")).get(_PROTOINFO_TCP, b"")
        )
        if tcp.get(_TCP_STATE) in (_SYN_SENT, _ESTABLISHED):
            original = parse_attributes(values[_TUPLE_ORIG])
            ip, ports = (
                parse_attributes(original[_TUPLE_IP]),
                parse_attributes(original[_TUPLE_PROTO]),
            )
            server = ip.get(_IPV4_DESTINATION) or ip[_IPV6_DESTINATION]
            found.append(
                Connection(
                    client=ip.get(_IPV4_SOURCE) or ip[_IPV6_SOURCE],
                    client_port=ports[_PROTO_SOURCE_PORT],
                    server=server,
                    server_port=ports[_PROTO_DESTINATION_PORT],
                    is_redirected=server != _backend_of(flow),
                    is_established=tcp[_TCP_STATE] == _ESTABLISHED,
                )
            )
    return found


@translate_parse_errors
def _is_stale(flow: Message, gone: Collection[bytes], idle: Collection[bytes]) -> bool:
    backend = _backend_of(flow)
    if backend not in idle or backend in gone:
        return backend in gone
    return parse_attributes(
        parse_attributes(parse_attributes(flow.body, 4)[_TUPLE_REPLY])[_TUPLE_PROTO]
    )[_PROTO_NUMBER] == u8(UDP)


def connected_backends(channel: NetlinkSocket) -> set[bytes]:
    """Return the addresses to which the namespace has connections."""
    return set(map(_backend_of, _all(channel)))


def _all(channel: NetlinkSocket, family: int = _ANY) -> list[Message]:
    return channel.dump(Message(_GET, NLM_F_REQUEST, struct.pack("!BBH", family, 0, 0)))


def _backend_of(flow: Message) -> bytes:
    """Return the address of the connection's backend, which sends the replies."""
    return _source_of(flow, _TUPLE_REPLY)


@translate_parse_errors
def _source_of(flow: Message, direction: int) -> bytes:
    source = parse_attributes(
        parse_attributes(parse_attributes(flow.body, 4)[direction])[_TUPLE_IP]
    )
    return source.get(_IPV4_SOURCE) or source[_IPV6_SOURCE]


def delete_stale_udp_flows(
    channel: NetlinkSocket, family: int, ports: Mapping[int, Collection[tuple[bytes, int]]]
) -> None:
    """Forget UDP connections to published ports that lead to no present backend.

    `ports`: published port -> (address, port) of its backends. Call this in the channel's network
    namespace.
    """
    if not ports:
        return
    # The kernel takes as long for a short list as for a long one, so several ports share one list.
    flows = _udp_flows(channel, family, next(iter(ports)) if len(ports) == 1 else 0)
    stale = [_delete_one(flow) for flow in flows if _is_astray(flow, ports)]
    channel.send(stale, {errno.ENOENT})


def delete_udp_flows_from(channel: NetlinkSocket, senders: Collection[str]) -> None:
    """Forget the UDP connections that began at the addresses `senders`."""
    if not senders or not count_flows(channel):
        return
    addresses = set(map(encode_address, senders))
    # Most connections concern none of the addresses. This finds them faster than
    # `parse_attributes`.
    mentions = re.compile(b"|".join(map(re.escape, addresses))).search
    for family in {AF_INET6 if ":" in sender else AF_INET for sender in senders}:
        flows = (flow for flow in _udp_flows(channel, family) if mentions(flow.body))
        stale = [flow for flow in flows if _source_of(flow, _TUPLE_ORIG) in addresses]
        channel.send([_delete_one(flow) for flow in stale], {errno.ENOENT})


def _udp_flows(channel: NetlinkSocket, family: int, port: int = 0) -> list[Message]:
    """Return all UDP connections, or only those to `port`."""
    wanted: dict[int, Value] = {_PROTO_NUMBER: u8(UDP)}
    flags = _BY_PROTOCOL
    if port:
        wanted[_PROTO_DESTINATION_PORT] = be16(port)
        flags |= _BY_DESTINATION_PORT
    values: dict[int, Value] = {
        _TUPLE_ORIG: {_TUPLE_PROTO: wanted},
        _FILTER: {_FILTER_ORIG_FLAGS: u32(flags), _FILTER_REPLY_FLAGS: u32(0)},
    }
    body = struct.pack("!BBH", _family(family), 0, 0) + encode_attributes(values)
    return channel.dump(Message(_GET, NLM_F_REQUEST, body))


@translate_parse_errors
def _is_astray(flow: Message, ports: Mapping[int, Collection[tuple[bytes, int]]]) -> bool:
    """Whether a connection to a published port leads to a container that no longer serves the port.

    `ports` maps the published ports to the addresses and ports of the containers that serve them.

    If connections to other machines were forgotten, a firewall could drop the next answer, and
    conntrack could give them another source port.
    """
    values = parse_attributes(flow.body, 4)
    sent_to = parse_attributes(parse_attributes(values[_TUPLE_ORIG])[_TUPLE_PROTO])[
        _PROTO_DESTINATION_PORT
    ]
    serving = ports.get(int.from_bytes(sent_to, "big"))
    translated = int.from_bytes(values[_STATUS], "big") & _TRANSLATED
    if serving is None or translated == _SOURCE_TRANSLATED:
        return False
    reply = parse_attributes(values[_TUPLE_REPLY])
    source, port = parse_attributes(reply[_TUPLE_IP]), parse_attributes(reply[_TUPLE_PROTO])
    address = source.get(_IPV4_SOURCE) or source[_IPV6_SOURCE]
    if (address, int.from_bytes(port[_PROTO_SOURCE_PORT], "big")) in serving:
        return False
    return bool(translated) or _is_own(address)


def _is_own(address: bytes) -> bool:
    """Whether `address` belongs to this machine, so that a socket can be bound to it."""
    family = AF_INET if len(address) == 4 else AF_INET6
    with socket(family, SOCK_DGRAM | SOCK_CLOEXEC) as probe:
        try:
            probe.bind((inet_ntop(family, address), 0))
        except OSError:
            return False
    return True


def _family(family: int) -> int:
    """Return the number of an address family in conntrack messages."""
    return _IPV4 if family == AF_INET else _IPV6


@translate_parse_errors
def clients_without_zone(channel: NetlinkSocket, family: int) -> list[tuple[bytes, bytes]]:
    """Return the (address, port) of clients whose marked connections have no conntrack zone.

    Connections that came through another node are marked; see `ingress/nat_table.py`.
    """
    request = Message(_GET, NLM_F_REQUEST, struct.pack("!BBH", _family(family), 0, 0))
    clients = []
    for flow in channel.dump(request):
        values = parse_attributes(flow.body, 4)
        original = parse_attributes(values[_TUPLE_ORIG])
        if not any(values.get(_MARK, b"")) or _ZONE in values or _TUPLE_ZONE in original:
            continue
        source, ports = (
            parse_attributes(original[_TUPLE_IP]),
            parse_attributes(original[_TUPLE_PROTO]),
        )
        if _PROTO_SOURCE_PORT in ports:
            address = source.get(_IPV4_SOURCE) or source[_IPV6_SOURCE]
            clients.append((address, ports[_PROTO_SOURCE_PORT]))
    return clients


def _listed(channel: NetlinkSocket, request: Message) -> list[Message]:
    """Return the connections that `request` would delete.

    `request` comes from `build_delete_message`.
    """
    return channel.dump(Message(_GET, NLM_F_REQUEST, request.body))


def _delete_one(flow: Message) -> Message:
    """Return the request to forget a listed connection, by its reply tuple, which has the backend.

    By now, the original tuple may be that of a new connection from the same port to another
    backend. The id does not tell them apart: the kernel often gives the new entry the same one.
    """
    found = parse_attributes(flow.body, 4)
    kept = {kind: found[kind] for kind in (_TUPLE_REPLY, _ZONE, _ID) if kind in found}
    return Message(_DELETE, NLM_F_REQUEST, flow.body[:4] + encode_attributes(kept))


def count_flows(channel: NetlinkSocket) -> int:
    """Return the number of connections that are tracked in the channel's namespace."""
    answer = channel.query(Message(_GET_STATS, NLM_F_REQUEST, struct.pack("!BBH", 0, 0, 0)))
    data = parse_attributes(answer.body, 4).get(1, b"")
    return int.from_bytes(data, "big")
