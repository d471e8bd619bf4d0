"""Lists the processor architectures on which Shoal runs.

Shoal makes some system calls by number, and the numbers depend on the architecture.
"""

import os
import struct

SUPPORTED = ("x86_64", "aarch64")


def unsupported_reason(machine: str = "", bits: int = 0) -> str:
    """Return the reason why Shoal cannot run on a machine, or "" if it can.

    `machine` is its architecture. `bits` is 64 for a 64-bit Python program, and 32 for a 32-bit
    program. The defaults are the values of this machine and this program.
    """
    machine = machine or os.uname().machine
    bits = bits or struct.calcsize("P") * 8
    if machine not in SUPPORTED:
        return f"Shoal runs on {' and '.join(SUPPORTED)}, and this machine is {machine}"
    if bits != 64:
        return (
            f"this Python is a {bits}-bit program on a 64-bit kernel, but Shoal needs 64 bits; "
            "install the 64-bit edition of your system (Raspberry Pi OS has one)"
        )
    return ""
