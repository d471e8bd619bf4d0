"""Occupies and probes the ports of lab machines, and changes their addresses."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from ipaddress import IPv4Interface

from lab.machine import Machine


@contextlib.contextmanager
def process_listening(machine: Machine, port: int) -> Iterator[None]:
    """Start a process outside of containers that listens at `port`, on all addresses."""
    program = (
        "import socket, sys; s = socket.create_server(('', int(sys.argv[1])));"
        "print(flush=True); sys.stdin.read()"
    )
    command = machine.enter([sys.executable, "-c", program, str(port)])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as listener:
        assert listener.stdout is not None
        assert listener.stdin is not None
        listener.stdout.readline()
        try:
            yield
        finally:
            listener.stdin.close()


def is_open(machine: Machine, port: int) -> bool:
    script = f"import socket; socket.create_connection(({machine.ip!r}, {port}), 5).close()"
    asked = subprocess.run(machine.enter([sys.executable, "-c", script]), capture_output=True)
    return asked.returncode == 0


def change_address(machine: Machine, step: int) -> None:
    """Give `machine` another address on the switch."""
    old, new = machine.address, machine.address + step
    machine.exec("ip", "address", "delete", str(old), "dev", "eth0")
    machine.exec("ip", "address", "add", f"{new.ip}/{old.network.prefixlen}", "dev", "eth0")
    machine.address = IPv4Interface(f"{new.ip}/{old.network.prefixlen}")
