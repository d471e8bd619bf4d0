"""Runs a server and clients in sandboxes for the tests. Most clients print JSON.

This file imports no other module of the project.
"""

import errno
import json
import random
import select
import socket
import struct
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack

_AT_ONCE = 50  # maximum number of requests that are sent at the same time
_FLOOD_MAX = 2_000_000  # connections
_ACK = 0x10


def say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def serve(name: str, port: int) -> None:
    """Answer requests by TCP and UDP with this server's name and the client's address."""
    sockets = []
    for family, anywhere in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")):
        sockets.append(socket.create_server((anywhere, port), family=family, backlog=512))
        udp = socket.socket(family, socket.SOCK_DGRAM)
        if family == socket.AF_INET6:
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        udp.bind((anywhere, port))
        sockets.append(udp)
    say("ready")
    while True:
        for sock in select.select(sockets, [], [])[0]:
            if sock.type == socket.SOCK_DGRAM:
                _, client = sock.recvfrom(2048)
                sock.sendto(f"{name} {client[0]}".encode(), client)
            else:
                connection, client = sock.accept()
                threading.Thread(
                    target=converse, args=(connection, name, client[0]), daemon=True
                ).start()


def converse(connection: socket.socket, name: str, client: str) -> None:
    with connection:
        try:
            while connection.recv(1024):
                connection.sendall(f"{name} {client}".encode())
        except OSError:
            pass


def ask(address: str, port: int, count: int) -> list[list[str]]:
    found = []
    for _ in range(count):
        try:
            with socket.create_connection((address, port), timeout=3) as sock:
                sock.sendall(b"?")
                found.append(sock.recv(1024).decode().split())
        except OSError as error:
            found.append([f"!{type(error).__name__}", ""])
    return found


def sink(port: int) -> None:
    """Accept connections and close them, as fast as possible."""
    with socket.create_server(("", port), backlog=4096) as listener:
        say("ready")
        while True:
            listener.accept()[0].close()


def flood(address: str, port: int) -> dict[str, int]:
    """Open connections until the input ends, and count them by their result."""
    found: Counter[str] = Counter()
    say("ready")
    while found.total() < _FLOOD_MAX and not select.select([sys.stdin], [], [], 0)[0]:
        for _ in range(100):
            with socket.socket() as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                sock.settimeout(10)
                found[errno.errorcode.get(sock.connect_ex((address, port)), "connected")] += 1
    return found


def connect(address: str, port: int) -> None:
    """Open a connection.

    Print a line when the first packet has been sent, and then the answer or error.
    """
    with socket.socket() as sock:
        sock.setblocking(False)
        sock.connect_ex((address, port))
        say("asked")
        select.select([], [sock], [], 10)
        sock.settimeout(3)
        try:
            if error := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(error, "")
            sock.sendall(b"?")
            say(sock.recv(1024).decode().split()[0])
        except OSError as error:
            say(f"!{type(error).__name__}")


def peer(address: str, port: int) -> str:
    """Connect to an address, and return the peer address that the kernel reports."""
    with socket.create_connection((address, port), timeout=3) as sock:
        return str(sock.getpeername()[0])


def stray(server: str, port: int, client: str, client_port: int) -> None:
    """Send TCP segments from the server's end of a connection, most of them outside its window."""
    addresses = socket.inet_aton(server) + socket.inet_aton(client)
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as sock:
        for sequence in range(0, 1 << 32, 1 << 30):
            head = struct.pack("!HHI4xBB2x", port, client_port, sequence, 5 << 4, _ACK)
            total = int.from_bytes(addresses + head, "big") + socket.IPPROTO_TCP + len(head) + 4
            sock.sendto(head + struct.pack("!H2x", -total % 0xFFFF), (client, 0))


def probe(expected: int, targets: list[str]) -> list[str]:
    """Connect to all targets (ADDRESS:PORT) at once, and return those that accept."""
    waiting = {}
    for target in targets:
        address, _, port = target.partition(":")
        sock = socket.socket()
        sock.setblocking(False)
        if sock.connect_ex((address, int(port))) == errno.EINPROGRESS:
            waiting[sock] = target
    found = set()
    end = time.monotonic() + 15
    while waiting:
        if len(found) >= expected:
            end = min(end, time.monotonic() + 0.3)
        ready = select.select([], list(waiting), [], max(0, end - time.monotonic()))[1]
        if not ready:
            break
        for sock in ready:
            target = waiting.pop(sock)
            if not sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                found.add(target)
    return sorted(found)


def ask_udp(address: str, port: int, count: int) -> list[list[str]]:
    """Send one request from each of several sockets, some at the same time."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    found: list[list[str]] = []
    while len(found) < count:
        with ExitStack() as stack:
            asking = [
                stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                for _ in range(min(_AT_ONCE, count - len(found)))
            ]
            refused = [send(sock, address, port) for sock in asking]
            found += [error or receive(sock) for sock, error in zip(asking, refused, strict=True)]
    return found


def send(sock: socket.socket, address: str, port: int) -> list[str]:
    """Send a request by UDP. Return the error's name if that is impossible."""
    sock.settimeout(3)
    try:
        sock.connect((address, port))
        sock.send(b"?")
    except OSError as error:
        return [f"!{type(error).__name__}", ""]
    return []


def receive(sock: socket.socket) -> list[str]:
    try:
        return sock.recv(1024).decode().split()
    except OSError as error:
        return [f"!{type(error).__name__}", ""]


def keep(address: str, port: int, kind: str) -> None:
    """Keep a connection open. For each input line, send a request, and print the server's name."""
    sort = socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, sort) as sock:
        sock.settimeout(3)
        sock.connect((address, port))
        for _ in sys.stdin:
            try:
                sock.send(b"?")
                say(sock.recv(1024).decode().split()[0])
            except OSError as error:
                say(f"!{type(error).__name__}")


def push(port: int, address: str, to: int) -> None:
    """Send one UDP packet from `port`, even if a server listens there."""
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP) as sock:
        sock.sendto(struct.pack("!HHHH", port, to, 8, 0), (address, 0))


def stay(address: str, port: int, own: int) -> None:
    """Like `keep` by UDP, but from the port `own`, and deaf to the packets of `push`."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(3)
        sock.bind(("", own))
        sock.connect((address, port))
        for _ in sys.stdin:
            try:
                sock.send(b"?")
                while not (answer := sock.recv(1024)):
                    pass
                say(answer.decode().split()[0])
            except OSError as error:
                say(f"!{type(error).__name__}")


def idle(address: str, port: int) -> None:
    """Print the server's name. Then send nothing, and print the error that ends the connection."""
    with socket.create_connection((address, port), timeout=30) as sock:
        sock.send(b"?")
        say(sock.recv(1024).decode().split()[0])
        try:
            sock.recv(1024)
        except OSError as error:
            say(f"!{type(error).__name__}")


def dial(address: str, port: int) -> None:
    """Begin to connect, and print the error that ends the attempt."""
    with socket.socket() as sock:
        sock.setblocking(False)
        sock.connect_ex((address, port))
        say("begun")
        sock.settimeout(30)
        try:
            sock.recv(1024)
        except OSError as error:
            say(f"!{type(error).__name__}")


def ask_from_one_port(port: int, kind: str, addresses: list[str]) -> list[list[str]]:
    """Connect to all addresses from one source port, and return the answer of each one."""
    sort = socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM
    found = []
    with ExitStack() as stack:
        for address in addresses:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            sock = stack.enter_context(socket.socket(family, sort))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(("", 40000))
            found.append(send(sock, address, port) or receive(sock))
    return found


def resolve(name: str, kind: int, how: str) -> tuple[int, list[str]]:
    identity = random.getrandbits(16)
    labels = b"".join(bytes([len(part)]) + part.encode() for part in name.split("."))
    query = struct.pack("!HHHHHH", identity, 0x100, 1, 0, 0, 0) + labels + b"\0"
    query += struct.pack("!HH", kind, 1)
    if how == "udp":
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.settimeout(12)
            sock.connect(("127.0.0.11", 53))
            sock.send(query)
            answer = sock.recv(65535)
    else:
        with socket.create_connection(("127.0.0.11", 53), timeout=12) as sock:
            sock.sendall(struct.pack("!H", len(query)) + query)
            size = struct.unpack("!H", sock.recv(2))[0]
            answer = b""
            while len(answer) < size:
                answer += sock.recv(65535)
    assert answer[:2] == query[:2]
    _, flags, _, count, _, _ = struct.unpack_from("!HHHHHH", answer)
    offset = len(query)
    found = []
    for _ in range(count):
        _, _, _, _, length = struct.unpack_from("!HHHIH", answer, offset)
        data = answer[offset + 12 : offset + 12 + length]
        offset += 12 + length
        if kind in (1, 28):
            family = socket.AF_INET if kind == 1 else socket.AF_INET6
            found.append(socket.inet_ntop(family, data))
        else:
            found.append(text(data))
    return flags & 15, found


def text(data: bytes) -> str:
    labels = []
    while data and data[0]:
        labels.append(data[1 : 1 + data[0]].decode())
        data = data[1 + data[0] :]
    return ".".join(labels)


def main(words: list[str]) -> None:
    match words:
        case ["serve", name, port]:
            serve(name, int(port))
        case ["ask", address, port, count]:
            say(json.dumps(ask(address, int(port), int(count))))
        case ["sink", port]:
            sink(int(port))
        case ["flood", address, port]:
            say(json.dumps(flood(address, int(port))))
        case ["connect", address, port]:
            connect(address, int(port))
        case ["peer", address, port]:
            say(json.dumps(peer(address, int(port))))
        case ["stray", server, port, client, client_port]:
            stray(server, int(port), client, int(client_port))
            say(json.dumps(None))
        case ["probe", expected, *targets]:
            say(json.dumps(probe(int(expected), targets)))
        case ["ask-udp", address, port, count]:
            say(json.dumps(ask_udp(address, int(port), int(count))))
        case ["one-port", port, kind, *addresses]:
            say(json.dumps(ask_from_one_port(int(port), kind, addresses)))
        case ["keep", address, port, kind]:
            keep(address, int(port), kind)
        case ["push", port, address, to]:
            push(int(port), address, int(to))
            say(json.dumps(None))
        case ["stay", address, port, own]:
            stay(address, int(port), int(own))
        case ["dial", address, port]:
            dial(address, int(port))
        case ["idle", address, port]:
            idle(address, int(port))
        case ["resolve", name, kind, how]:
            say(json.dumps(resolve(name, int(kind), how)))


main(sys.argv[1:])
