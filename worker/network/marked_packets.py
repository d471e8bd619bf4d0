"""Notes where packets with a mark go, within a container's network namespace (packet(7)).

The kernel filters, so the daemon gets no copies of other traffic. No packet is changed or held up.
"""

import contextlib
import ctypes
import socket
import struct

from worker.network.netns import socket_beside

_ALL_PROTOCOLS = 3  # ETH_P_ALL; only that gets outgoing packets
_SO_ATTACH_FILTER = 26
_SEARCHED = 4096  # bytes of each packet
_PACKETS_MAX = 1024  # in one reading
# Classic BPF. A load beyond the end of a packet rejects it.
_INSTRUCTION = struct.Struct("HBBI")
_LOAD_WORD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_WORD = 4


class MarkedPackets:
    """Watches the namespace of process `pid`. Opening and closing block; opening raises OSError.

    `mark` is a run of one byte. So the filter, which cannot loop, has to look only at few places.
    """

    def __init__(self, pid: int, mark: bytes) -> None:
        self._mark = mark
        protocol = socket.htons(_ALL_PROTOCOLS)
        self._socket = socket_beside(pid, socket.AF_PACKET, socket.SOCK_DGRAM, protocol)
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            _attach(self._socket, _filter(mark))
            on_error.pop_all()
        self.take_receivers()  # these came before the filter

    def take_receivers(self) -> set[str]:
        """Return the destination addresses since the last call."""
        found = set()
        with contextlib.suppress(BlockingIOError):
            for _ in range(_PACKETS_MAX):
                packet = self._socket.recv(_SEARCHED + len(self._mark))
                if self._mark in packet:
                    found.add(_destination(packet))
        return found

    def close(self) -> None:
        self._socket.close()


def _destination(packet: bytes) -> str:
    if packet[0] >> 4 == 6:
        return socket.inet_ntop(socket.AF_INET6, packet[24:40])
    return socket.inet_ntop(socket.AF_INET, packet[16:20])


def _filter(mark: bytes) -> bytes:
    word = int.from_bytes(mark[:_WORD], "big")
    program = b""
    for offset in range(0, _SEARCHED, len(mark) - _WORD + 1):
        program += _INSTRUCTION.pack(_LOAD_WORD, 0, 0, offset)
        program += _INSTRUCTION.pack(_JUMP_IF_EQUAL, 0, 1, word)
        program += _INSTRUCTION.pack(_RETURN, 0, 0, _SEARCHED + len(mark))
    return program + _INSTRUCTION.pack(_RETURN, 0, 0, 0)


def _attach(target: socket.socket, program: bytes) -> None:
    buffer = ctypes.create_string_buffer(program)
    header = struct.pack("HP", len(program) // _INSTRUCTION.size, ctypes.addressof(buffer))
    target.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, header)
