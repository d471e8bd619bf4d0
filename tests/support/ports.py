"""Gives tests ports that stay free while no socket is bound to them.

A port that the kernel has chosen for port 0 is free for everybody once its socket is closed, also
for the outgoing connections of tests that run in parallel. So these ports are from outside the
kernel's range, and processes agree on them through locks.
"""

import socket
from pathlib import Path

_ALL = range(20000, 65536), range(10000, 20000)


def free_port(count: int = 1) -> int:
    """Return the first of `count` ports in a row, for TCP and UDP. No other call gets them."""
    low, high = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    for ports in _ALL:
        found = 0
        for port in ports:
            found = found + 1 if not low <= port <= high and _take(port) else 0
            if found == count:
                return port - count + 1
    raise AssertionError(f"no port is free outside of ip_local_port_range, {low} to {high}")


def _take(port: int) -> bool:
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            # Like a port, an abstract name belongs to the network namespace, and ends with us.
            lock.bind(f"\0shoal-test-port-{port}")
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                with socket.socket(type=kind) as probe:
                    probe.bind(("", port))
        except OSError:
            return False
        lock.detach()
        return True
