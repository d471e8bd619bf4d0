"""A UDP server and its client, which both send without a pause, like those of a game or a VPN.

This file imports no other module of the project.
"""

import contextlib
import select
import signal
import socket
import sys
import time
from pathlib import Path

PERIOD_S = 0.05
LAST_WORDS_S = 0.5  # the server still sends for this long after its stop signal


def serve(port: int) -> None:
    """Send the host name to everybody who has ever sent something."""
    stopped: list[float] = []
    signal.signal(signal.SIGTERM, lambda *_: stopped.append(time.monotonic()))
    clients = set()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("", port))
        while not stopped or time.monotonic() < stopped[0] + LAST_WORDS_S:
            while select.select([sock], [], [], 0)[0]:
                clients.add(sock.recvfrom(100)[1])
            for client in clients:
                with contextlib.suppress(OSError):
                    sock.sendto(socket.gethostname().encode(), client)
            time.sleep(PERIOD_S)


def talk(port: int, addresses: list[str], heard: Path) -> None:
    """Keep one socket to each address until the input ends. Log "ADDRESS NAME" for each answer."""
    sockets = {address: socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for address in addresses}
    with heard.open("a", buffering=1) as log:
        while not select.select([sys.stdin], [], [], PERIOD_S)[0]:
            for address, sock in sockets.items():
                with contextlib.suppress(OSError):  # a machine may be off
                    sock.connect((address, port))
                    sock.send(b"?")
                    while select.select([sock], [], [], 0)[0]:
                        log.write(f"{address} {sock.recv(100).decode()}\n")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["serve", port]:
            serve(int(port))
        case ["talk", port, heard, *addresses]:
            talk(int(port), addresses, Path(heard))
