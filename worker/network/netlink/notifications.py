"""Receives the kernel's notifications about removed or changed network settings of the machine.

These are notifications about removals, links that are down, changed settings and changed firewalls.
A filter in the kernel drops all others, because some machines get thousands of new neighbours and
routes each second.
"""

import ctypes
import socket
import struct
import sys
from collections.abc import Collection, Sequence
from typing import NamedTuple

from worker.network.netlink import nft, rtnl
from worker.network.netlink.codec import Message, decode, parse_attributes, translate_parse_errors
from worker.network.netlink.connection import NETFILTER, ROUTE

_SOL_NETLINK, _ADD_MEMBERSHIP = 270, 1
_SO_ATTACH_FILTER = 26
# Groups in linux/rtnetlink.h: links and neighbours; then the addresses, routes, rules and settings
# of IPv4; then those of IPv6.
_ROUTE_GROUPS = (1, 3, 5, 7, 8, 24, 9, 11, 19, 25)
_NFTABLES_GROUP = 7
_NEWNETCONF = 80
_REMOVALS = (rtnl.DELLINK, rtnl.DELADDR, rtnl.DELROUTE, rtnl.DELNEIGH, rtnl.DELRULE, _NEWNETCONF)
# offsets in a notification: its type, and the number of the socket that requested the change
_KIND, _SENDER = 4, 12
_FLAGS = 24  # offset of the flags in a message about a link
_NAME, _IFLA_IFNAME = 36, 3  # offset of its first attribute's value, and the type that this has
_PREFIX_LENGTH = 17  # offset of the length of the destination in a message about a route
_MESSAGES_MAX = 1000  # notifications read at once; if there are more, a change is assumed

# instructions of linux/filter.h
_LOAD_WORD, _LOAD_HALF, _LOAD_BYTE = 0x20, 0x28, 0x30
_JUMP_EQUAL, _JUMP_BIT, _RETURN = 0x15, 0x45, 0x06


class _FilterInstruction(NamedTuple):
    """An instruction of a socket filter.

    `yes` and `no`: the number of instructions to skip if a comparison is true or false.
    """

    code: int
    yes: int
    no: int
    value: int


class Notifications:
    """Two sockets for the kernel's notifications, in the namespace of the thread that opens them.

    Only one thread at a time may use them.
    """

    def __init__(self) -> None:
        """Open the sockets for the kernel's notifications. Raises OSError if the kernel refuses."""
        self.sockets: list[socket.socket] = []
        try:
            self._subscribe(ROUTE, _ROUTE_GROUPS, _removals())
            self._subscribe(NETFILTER, [_NFTABLES_GROUP], _only(nft.NEW_GENERATION))
        except BaseException:
            self.close()
            raise

    def _subscribe(
        self, family: int, groups: Sequence[int], steps: Sequence[_FilterInstruction]
    ) -> None:
        self.sockets.append(_open(family, groups, steps))

    def close(self) -> None:
        for sock in self.sockets:
            sock.close()

    def any_relevant(self, links: Collection[int], mesh: int, own: int) -> bool:
        """Read the waiting notifications, and return whether one affects links or rules.

        Changes that Shoal requested through the channel with the port `own` are ignored. The result
        is also True if notifications were lost, or if there are too many to read at once.
        """
        found = False
        for sock in self.sockets:
            for _ in range(_MESSAGES_MAX):
                try:
                    data = sock.recv(1 << 16)
                    if not found and struct.unpack_from("=I", data, _SENDER)[0] != own:
                        found = any(
                            affects_links_or_rules(message, links, mesh) for message in decode(data)
                        )
                except BlockingIOError:
                    break
                except OSError:  # ENOBUFS: some notifications were lost; or one cannot be read
                    found = True
            else:
                found = True
        return found


def _open(family: int, groups: Sequence[int], steps: Sequence[_FilterInstruction]) -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    sock = socket.socket(socket.AF_NETLINK, kind, family)
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *step) for step in steps))
    program = struct.pack("@HP", len(steps), ctypes.addressof(code))
    try:
        sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)
        sock.bind((0, 0))
        for group in groups:
            sock.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
    except BaseException:
        sock.close()
        raise
    return sock


def watch_interfaces() -> socket.socket:
    """Return a socket for notifications about links, IPv4 addresses and IPv4 default routes.

    Changes of links named shoal* are left out: each start of a container causes some. Raises
    OSError.
    """
    steps = [
        _FilterInstruction(_LOAD_HALF, 0, 0, _KIND),
        _FilterInstruction(_JUMP_EQUAL, 0, 6, socket.htons(rtnl.NEWLINK)),
        _FilterInstruction(_LOAD_HALF, 0, 0, _NAME - 2),
        _FilterInstruction(_JUMP_EQUAL, 0, 8, socket.htons(_IFLA_IFNAME)),
        _FilterInstruction(_LOAD_WORD, 0, 0, _NAME),
        _FilterInstruction(_JUMP_EQUAL, 0, 6, int.from_bytes(b"shoa", "big")),
        _FilterInstruction(_LOAD_BYTE, 0, 0, _NAME + 4),
        _FilterInstruction(_JUMP_EQUAL, 5, 4, ord("l")),
        _FilterInstruction(_JUMP_EQUAL, 1, 0, socket.htons(rtnl.NEWROUTE)),
        _FilterInstruction(_JUMP_EQUAL, 0, 2, socket.htons(rtnl.DELROUTE)),
        _FilterInstruction(_LOAD_BYTE, 0, 0, _PREFIX_LENGTH),
        _FilterInstruction(_JUMP_EQUAL, 0, 1, 0),
        _FilterInstruction(_RETURN, 0, 0, 0xFFFFFFFF),
        _FilterInstruction(_RETURN, 0, 0, 0),
    ]
    return _open(ROUTE, (1, 5, 7), steps)


def drain(sock: socket.socket) -> bool:
    """Discard the notifications that wait in `sock`. Return whether there were any."""
    for count in range(_MESSAGES_MAX):
        try:
            sock.recv(1)
        except BlockingIOError:
            return count > 0
        except OSError:  # ENOBUFS: some notifications were lost
            continue
    return True


@translate_parse_errors
def affects_links_or_rules(message: Message, links: Collection[int], mesh: int) -> bool:
    """Whether a notification is about a removed routing rule, or about Shoal's links.

    `links`: interface numbers of Shoal's links, whose removed addresses and routes count, too.
    `mesh`: interface number of the VXLAN for published ports, whose removed neighbour entries
    count, too.
    """
    match message.kind:
        case rtnl.DELRULE:
            return True
        case rtnl.DELROUTE:
            return rtnl.parse_route(message).index in links
        case rtnl.DELNEIGH:
            return rtnl.parse_neighbour(message).index == mesh
        case rtnl.DELADDR | rtnl.DELLINK | rtnl.NEWLINK:
            return bool(struct.unpack_from("=i", message.body, 4)[0] in links)
        case kind if kind == _NEWNETCONF:
            index = parse_attributes(message.body, 4).get(1, bytes(4))
            return bool(struct.unpack("=i", index)[0] in (*links, -1))  # -1 means all links
    # Changes of the firewall do not count here, because Shoal may have made them itself.
    # `NatTable.is_unmodified` finds those of other programs.
    return False


def _only(kind: int) -> list[_FilterInstruction]:
    return [
        _FilterInstruction(_LOAD_HALF, 0, 0, _KIND),
        _FilterInstruction(_JUMP_EQUAL, 0, 1, socket.htons(kind)),
        _FilterInstruction(_RETURN, 0, 0, 0xFFFFFFFF),
        _FilterInstruction(_RETURN, 0, 0, 0),
    ]


def _removals() -> list[_FilterInstruction]:
    """Return a socket filter for notifications about removals and changed settings.

    It lets through only messages of the types in `_REMOVALS`, and messages about links that are
    down.
    """
    lowest = _FLAGS if sys.byteorder == "little" else _FLAGS + 3
    count = len(_REMOVALS)
    return [
        _FilterInstruction(_LOAD_HALF, 0, 0, _KIND),
        *(
            _FilterInstruction(_JUMP_EQUAL, count - place + 2, 0, socket.htons(kind))
            for place, kind in enumerate(_REMOVALS)
        ),
        _FilterInstruction(_JUMP_EQUAL, 0, 3, socket.htons(rtnl.NEWLINK)),
        _FilterInstruction(_LOAD_BYTE, 0, 0, lowest),
        _FilterInstruction(_JUMP_BIT, 1, 0, 1),
        _FilterInstruction(_RETURN, 0, 0, 0xFFFFFFFF),
        _FilterInstruction(_RETURN, 0, 0, 0),
    ]
