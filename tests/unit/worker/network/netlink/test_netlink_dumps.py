"""Tests how lists are read from the kernel, with the bytes that a kernel would send."""

import errno
import socket
import struct
from collections.abc import Sequence
from typing import cast

import pytest

from worker.network.netlink import codec, rtnl
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import NetlinkError, NetlinkSocket

INTERRUPTED = codec.NLM_F_DUMP_INTR
ONE, TWO = Message(rtnl.NEWLINK, 0, b"one!"), Message(rtnl.NEWLINK, 0, b"two!")
DONE = Message(codec.NLMSG_DONE, 0, bytes(4))


class Kernel:
    """A netlink socket that answers each request with the next list of messages."""

    def __init__(self, answers: Sequence[Sequence[Message]]) -> None:
        self._answers = list(answers)
        self._data: list[bytes] = []

    def setsockopt(self, *_: int) -> None:
        pass

    def settimeout(self, _: float) -> None:
        pass

    def send(self, request: bytes) -> None:
        (message,) = codec.decode(request)
        answers = self._answers.pop(0)
        self._data = [codec.encode(answer, message.sequence) for answer in answers]

    def recv(self, _: int) -> bytes:
        return self._data.pop(0)


def dump(*answers: Sequence[Message]) -> list[bytes]:
    channel = NetlinkSocket(cast(socket.socket, Kernel(answers)))
    return [found.body for found in channel.dump(rtnl.get_links())]


def test_a_list_that_changed_while_it_was_sent_is_read_again() -> None:
    changed = TWO._replace(flags=INTERRUPTED)
    assert dump([ONE, changed, DONE], [ONE, TWO, DONE]) == [b"one!", b"two!"]
    assert dump([ONE, DONE._replace(flags=INTERRUPTED)], [DONE]) == []
    with pytest.raises(NetlinkError, match="changed") as caught:
        dump(*[[ONE, changed, DONE]] * 10)
    assert caught.value.errno == errno.EINTR


def test_an_error_at_the_end_of_a_list_is_raised() -> None:
    body = struct.pack("=i", -errno.ENOENT) + codec.encode_attribute(1, b"the set is gone\0")
    failed = Message(codec.NLMSG_DONE, codec.NLM_F_ACK_TLVS, body)
    with pytest.raises(NetlinkError, match="the set is gone") as caught:
        dump([ONE, failed])
    assert caught.value.errno == errno.ENOENT
