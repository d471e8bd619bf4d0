"""Runs a seccomp filter without a kernel."""

import errno
import struct

ALLOW, KILL = 0x7FFF0000, 0x80000000
EPERM, ENOSYS = 0x50000 | errno.EPERM, 0x50000 | errno.ENOSYS
X86_64, I386, ARM = 0xC000003E, 0x40000003, 0x40000028


def execute(program: bytes, number: int, audit: int = X86_64, *arguments: int) -> int:
    """Return the filter's decision about a system call."""
    given = [*arguments, 0, 0, 0, 0, 0, 0][:6]
    data = struct.pack("<IIQ6Q", number, audit, 0, *given)
    at = accumulator = 0
    while True:
        operation, yes, no, k = struct.unpack_from("HBBI", program, 8 * at)
        at += 1
        if operation == 0x20:
            accumulator = int(struct.unpack_from("<I", data, k)[0])
        elif operation == 0x00:
            accumulator = k
        elif operation == 0x06:
            return int(k)
        elif operation == 0x05:
            at += k
        elif operation == 0x54:
            accumulator &= k
        else:
            test = {
                0x15: accumulator == k,
                0x25: accumulator > k,
                0x35: accumulator >= k,
                0x45: bool(accumulator & k),
            }
            at += yes if test[operation] else no
