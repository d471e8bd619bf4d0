"""Sends netlink requests to the kernel, and reads its answers.

A channel stays in the network namespace in which its socket was opened. Two threads must not use a
channel at once. `send` returns when the kernel has carried out the requests. Some requests take
milliseconds, so call `send` only on the thread of `NetnsThread`.
"""

import errno
import os
import socket
import struct
from collections.abc import Collection, Iterable, Iterator, Sequence

from worker.network.netlink.codec import (
    NLM_F_ACK,
    NLM_F_DUMP,
    NLM_F_DUMP_INTR,
    NLM_F_REQUEST,
    NLMSG_DONE,
    NLMSG_ERROR,
    Ack,
    Message,
    decode,
    encode,
    parse_ack,
)

ROUTE = 0
NETFILTER = 12
GENERIC = 16

# Errors after which the same request may succeed a moment later.
PASSING = {
    errno.ENOBUFS, errno.ENOMEM, errno.EBUSY, errno.EAGAIN, errno.EINTR, errno.EMFILE, errno.ENFILE,
}  # fmt: skip
# Errors that mean that the object to remove does not exist.
GONE = {errno.ENOENT, errno.ESRCH, errno.ENODEV}

_SOL_NETLINK = 270
_NETLINK_CAP_ACK = 10
_NETLINK_EXT_ACK = 11
_SO_SNDBUFFORCE = 32
_SO_RCVBUFFORCE = 33
# Maximum number of messages that `send` puts into one datagram, so that the answers fit into the
# receive buffer even if all fail.
_CHUNK = 128
_RECEIVE = 1 << 17
_DEADLINE_S = 10  # if the kernel gives no answer for this long, methods raise TimeoutError
_DUMPS = 10  # how often a list is requested if it changes while the kernel sends it
_SEQUENCE_MAX = 1 << 31  # sequence numbers begin again at 1 after this one


class NetlinkError(OSError):
    """The kernel refused a request. `errno` is the kernel's error code."""

    def __init__(self, number: int, words: str = "") -> None:
        super().__init__(number, os.strerror(number) + (f" ({words})" if words else ""))


class NetlinkSocket:
    """A netlink socket for one protocol, in one network namespace."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setsockopt(_SOL_NETLINK, _NETLINK_CAP_ACK, 1)
        sock.setsockopt(_SOL_NETLINK, _NETLINK_EXT_ACK, 1)
        # With `settimeout`, Python would poll before each call, and release the GIL twice as often.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", _DEADLINE_S, 0))
        _enlarge(sock, _SO_RCVBUFFORCE, socket.SO_RCVBUF, 1 << 20)
        self._socket = sock
        self._sequence = 0
        self._room = 0
        self.transactions = 0  # number of nftables transactions that succeeded

    @classmethod
    def open(cls, family: int) -> "NetlinkSocket":
        """Open a channel in the calling thread's namespace."""
        sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, family)
        sock.bind((0, 0))
        return cls(sock)

    @property
    def port_id(self) -> int:
        """Return the number that identifies this channel in the kernel's notifications."""
        return int(self._socket.getsockname()[0])

    def close(self) -> None:
        self._socket.close()

    def send(self, messages: Sequence[Message], ignore: Collection[int] = ()) -> None:
        """Send `messages`. If one fails, the others are still carried out.

        Raises NetlinkError with the first error whose code is not in `ignore`.
        """
        failures: list[Ack] = []
        for start in range(0, len(messages), _CHUNK):
            chunk = messages[start : start + _CHUNK]
            last = chunk[-1]._replace(flags=chunk[-1].flags | NLM_F_ACK)
            failures += self._exchange([*chunk[:-1], last])
        for bad in failures:
            if bad.errno not in ignore:
                raise NetlinkError(bad.errno, bad.text)

    def transact(self, begin: Message, messages: Sequence[Message], end: Message) -> None:
        """Send `messages` as one nftables transaction: all succeed, or nothing changes.

        Raises NetlinkError.
        """
        if not messages:
            return
        last = messages[-1]._replace(flags=messages[-1].flags | NLM_F_ACK)
        for bad in self._exchange([begin, *messages[:-1], last, end], transaction=True):
            raise NetlinkError(bad.errno, bad.text)
        self.transactions += 1

    def dump(self, message: Message) -> list[Message]:
        """Return all objects that `message` asks for. Raises NetlinkError."""
        for _ in range(_DUMPS):
            answers = self._dump(message)
            if not any(answer.flags & NLM_F_DUMP_INTR for answer in answers):
                return answers[:-1]
        raise NetlinkError(errno.EINTR, "the list changed while the kernel sent it")

    def _dump(self, message: Message) -> list[Message]:
        """Return the kernel's answers to `message`. The last one has the type NLMSG_DONE.

        If an answer has the flag NLM_F_DUMP_INTR, objects may be missing or occur twice.
        """
        self._next_sequence()
        flags = message.flags | NLM_F_REQUEST | NLM_F_DUMP
        self._socket.send(encode(message._replace(flags=flags), self._sequence))
        found: list[Message] = []
        while True:
            for answer in self._receive():
                if answer.sequence != self._sequence:
                    continue
                found.append(answer)
                if answer.kind in (NLMSG_DONE, NLMSG_ERROR):
                    bad = parse_ack(answer)
                    if bad.errno:
                        raise NetlinkError(bad.errno, bad.text)
                    return found

    def query(self, message: Message) -> Message:
        """Return the one object that `message` asks for.

        Raises NetlinkError, also if the object does not exist.
        """
        self._next_sequence()
        self._socket.send(
            encode(message._replace(flags=message.flags | NLM_F_REQUEST), self._sequence)
        )
        while True:
            for answer in self._receive():
                if answer.sequence != self._sequence:
                    continue
                if answer.kind == NLMSG_ERROR:
                    bad = parse_ack(answer)
                    raise NetlinkError(bad.errno, bad.text)
                return answer

    def _exchange(self, messages: Iterable[Message], transaction: bool = False) -> list[Ack]:
        """Send `messages` in one datagram, and return the errors.

        The last message, or in a transaction the last but one, must ask for an acknowledgement
        (NLM_F_ACK).
        """
        first = self._next_sequence()
        parts = [encode(message, first + number) for number, message in enumerate(messages)]
        self._sequence = first + len(parts) - 1
        data = b"".join(parts)
        self._make_room(len(data))
        self._socket.send(data)
        # If a whole transaction fails, the kernel answers its first message.
        ends = {first, self._sequence - 1} if transaction else {self._sequence}
        return self._collect(first, ends)

    def _receive(self) -> Iterator[Message]:
        try:
            return decode(self._socket.recv(_RECEIVE))
        except BlockingIOError:
            raise TimeoutError(errno.ETIMEDOUT, "the kernel does not answer") from None

    def _next_sequence(self) -> int:
        """Go on to the next sequence number, and return it.

        Sequence numbers have 32 bits, and begin again at 1 before they would need more.
        """
        self._sequence = self._sequence + 1 if self._sequence < _SEQUENCE_MAX else 1
        return self._sequence

    def _collect(self, first: int, ends: Collection[int]) -> list[Ack]:
        """Read the kernel's answers until a request in `ends` has its answer. Return the errors.

        Answers to requests before `first` are ignored.
        """
        failures: list[Ack] = []
        done = False
        while not done:
            for answer in self._receive():
                if answer.kind != NLMSG_ERROR or answer.sequence < first:
                    continue
                result = parse_ack(answer)
                if result.errno:
                    failures.append(result)
                done = done or answer.sequence in ends
        return failures

    def _make_room(self, size: int) -> None:
        if size > max(self._room, 1 << 16):
            _enlarge(self._socket, _SO_SNDBUFFORCE, socket.SO_SNDBUF, 2 * size)
            self._room = size


def _enlarge(sock: socket.socket, force: int, option: int, size: int) -> None:
    try:
        sock.setsockopt(socket.SOL_SOCKET, force, size)
    except PermissionError:  # only root outside user namespaces may exceed the system's limit
        sock.setsockopt(socket.SOL_SOCKET, option, size)
