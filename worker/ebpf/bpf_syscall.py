"""Loads eBPF programs and maps into the kernel, and attaches programs to cgroups: bpf(2).

Each program, map and link has a file descriptor, which is closed on exec. The kernel deletes an
object when no process, cgroup or program uses it any more. All functions raise OSError if the
kernel refuses. Structures and numbers are those of linux/bpf.h.
"""

import ctypes
import errno
import os
import struct
from collections.abc import Collection, Iterator, Mapping

_BPF = {"x86_64": 321, "aarch64": 280}.get(os.uname().machine, -1)
_MAP_CREATE, _PROG_LOAD, _PROG_ATTACH = 0, 5, 8
_BTF_LOAD, _LOOKUP_BATCH, _UPDATE_BATCH, _DELETE_BATCH = 18, 24, 26, 27
_LINK_CREATE, _LINK_UPDATE = 28, 29
_HASH, _SOCKET_STORAGE = 1, 24
_ON_DEMAND = 1  # BPF_F_NO_PREALLOC: elements take memory only when they are created
_ALLOW_MULTI, _REPLACE = 2, 4
_BATCH = 4096  # maximum number of a map's elements that one system call reads
_SIZE = 128  # size of the system call's attributes, in bytes

CGROUP_DEVICE, CGROUP_SOCK_ADDR = 15, 18  # program types

_Buffer = ctypes.Array[ctypes.c_char]
_syscall = ctypes.CDLL(None, use_errno=True).syscall


def _bpf(what: str, command: int, attributes: bytes | _Buffer) -> int:
    if isinstance(attributes, bytes):
        attributes = ctypes.create_string_buffer(attributes, _SIZE)
    result = int(_syscall(ctypes.c_long(_BPF), command, attributes, ctypes.c_uint(_SIZE)))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{what}: {os.strerror(code)}")
    return result


def load_program(kind: int, code: bytes, attach: int = 0) -> int:
    """Load an eBPF program into the kernel, and return its descriptor.

    `kind`: the program's type. `attach`: the hook, for types with several hooks.
    """
    text = _buffer(code)
    licence = ctypes.create_string_buffer(b"GPL")
    places = ctypes.addressof(text), ctypes.addressof(licence)
    attributes = struct.pack("IIQQ44xI", kind, len(code) // 8, *places, attach)
    return _bpf("load an eBPF program", _PROG_LOAD, attributes)


def attach_program(program: int, cgroup: int, hook: int) -> None:
    """Attach an eBPF program to a cgroup for as long as the cgroup exists. Safe to repeat.

    Programs that other processes have attached stay attached.
    """
    attributes = struct.pack("4I", cgroup, program, hook, _ALLOW_MULTI)
    try:
        _bpf("attach an eBPF program", _PROG_ATTACH, attributes)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        # The kernel refuses to attach a program twice. But the program can replace itself.
        attributes = struct.pack("5I", cgroup, program, hook, _ALLOW_MULTI | _REPLACE, program)
        _bpf("attach an eBPF program", _PROG_ATTACH, attributes)


def create_cgroup_link(program: int, cgroup: int, hook: int) -> int:
    """Attach an eBPF program to a cgroup until the returned descriptor is closed.

    Programs that other processes have attached stay attached.
    """
    return _bpf("link an eBPF program", _LINK_CREATE, struct.pack("4I", program, cgroup, hook, 0))


def replace_link_program(link: int, program: int) -> None:
    """Replace the eBPF program that `create_cgroup_link` has attached."""
    _bpf("replace an eBPF program", _LINK_UPDATE, struct.pack("4I", link, program, 0, 0))


def create_socket_storage(words: int) -> int:
    """Create a map that stores a value for each socket, and return its descriptor.

    A value consists of `words` numbers of 32 bits, and is deleted with its socket. The kernel also
    needs a description of the types of the key and the value (BTF).
    """
    number = struct.pack("=4I", 0, 1 << 24, 4, 32)  # type 1: an integer of 4 bytes
    # type 2: an array of `words` integers of 4 bytes
    array = struct.pack("=6I", 0, 3 << 24, 0, 1, 1, words)
    types = number + array
    blob = struct.pack("=HBBIIIII", 0xEB9F, 1, 0, 24, 0, len(types), len(types), 1) + types + b"\0"
    text = _buffer(blob)
    attributes = struct.pack("QQI", ctypes.addressof(text), 0, len(blob))
    described = _bpf("describe a value", _BTF_LOAD, attributes)
    try:
        attributes = struct.pack(
            "5I28x3I", _SOCKET_STORAGE, 4, 4 * words, 0, _ON_DEMAND, described, 1, 2
        )
        return _bpf("make a socket storage", _MAP_CREATE, attributes)
    finally:
        os.close(described)


class HashMap:
    """A hash map that this process writes and eBPF programs read.

    `key` and `value`: the sizes of a key and a value in bytes. `room`: the maximum number of
    elements.
    """

    def __init__(self, key: int, value: int, room: int) -> None:
        self._key, self._value = key, value
        attributes = struct.pack("5I", _HASH, key, value, room, _ON_DEMAND)
        self.descriptor = _bpf("make an eBPF map", _MAP_CREATE, attributes)

    def close(self) -> None:
        os.close(self.descriptor)

    def update(self, items: Mapping[bytes, bytes]) -> None:
        """Set these elements of the map, in order. Raises OSError with E2BIG if the map is full."""
        self._change(_UPDATE_BATCH, b"".join(items), b"".join(items.values()))

    def delete(self, keys: Collection[bytes]) -> None:
        """Delete the elements with these keys. Raises OSError with ENOENT if one does not exist."""
        self._change(_DELETE_BATCH, b"".join(keys), b"")

    def _change(self, command: int, keys: bytes, values: bytes) -> None:
        if keys:
            # Keep references to the buffers, so that their memory stays valid during the call.
            buffers = _buffer(keys), _buffer(values)
            _bpf("change an eBPF map", command, self._batch(*buffers, len(keys) // self._key))

    def items(self) -> dict[bytes, bytes]:
        found: dict[bytes, bytes] = {}
        keys, values = _buffer(bytes(_BATCH * self._key)), _buffer(bytes(_BATCH * self._value))
        place = _buffer(bytes(4))  # the kernel stores here where the next batch of elements begins
        start = 0
        while True:
            batch = self._batch(keys, values, _BATCH, start, ctypes.addressof(place))
            try:
                _bpf("read an eBPF map", _LOOKUP_BATCH, batch)
                start = ctypes.addressof(place)
            except OSError as error:
                if error.errno != errno.ENOENT:
                    raise
                start = 0  # ENOENT: this was the last batch
            (count,) = struct.unpack_from("I", batch, 32)
            pairs = zip(_cut(keys, self._key, count), _cut(values, self._value, count), strict=True)
            found.update(pairs)
            if not start:
                return found

    def _batch(
        self, keys: _Buffer, values: _Buffer, count: int, start: int = 0, end: int = 0
    ) -> _Buffer:
        places = start, end, ctypes.addressof(keys), ctypes.addressof(values)
        return _buffer(struct.pack("4Q2I", *places, count, self.descriptor).ljust(_SIZE, b"\0"))


def _buffer(data: bytes) -> _Buffer:
    return ctypes.create_string_buffer(data, len(data))


def _cut(buffer: _Buffer, length: int, count: int) -> Iterator[bytes]:
    data = buffer.raw[: length * count]
    return (data[start : start + length] for start in range(0, len(data), length))
