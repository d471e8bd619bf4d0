"""`shoal-runtime`: starts the built-in runtime's OCI commands in a bare interpreter.

It imports as little as possible, because container engines call the program several times for each
container.
"""

import os
import sys

from worker.runtime.syscalls import open_on_read_only_mount


def main() -> None:
    """Replace this process by `commands.py`, if possible with a read-only copy of Python.

    A container could reach the file of the interpreter through /proc, and overwrite it. It cannot
    write to this copy (CVE-2019-5736).
    """
    binary = os.path.realpath(sys.executable)
    copy = open_on_read_only_mount(binary)
    path = binary if copy < 0 else f"/proc/self/fd/{copy}"
    if copy >= 0:
        os.set_inheritable(copy, True)
    script = os.path.join(os.path.dirname(os.path.abspath(__file__)), "commands.py")
    os.execv(path, [sys.executable, "-I", "-S", script, *sys.argv[1:]])
