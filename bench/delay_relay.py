"""A TCP relay in a lab's switch that delays all data, for kernels without netem.

It limits no bandwidth, and has no slow start. So it is kind to tools that send much.
"""

import contextlib
import queue
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from pyroute2 import netns

from lab.cluster import Cluster


class DelayRelay:
    """Forwards 127.0.0.1:`port` of the switch to `target`, until this process ends."""

    def __init__(self, cluster: Cluster, target: tuple[str, int]) -> None:
        self.round_trip_s = 0.0
        self.connections = 0
        self.sent = 0  # bytes from clients
        self._target = target
        with ThreadPoolExecutor(1) as thread:  # it and its children stay in the namespace
            self.port = thread.submit(self._listen, cluster).result()

    def _listen(self, cluster: Cluster) -> int:
        assert cluster.switch.init is not None
        with open(f"/proc/{cluster.switch.init.pid}/ns/net", "rb") as namespace:
            netns.setns(namespace.fileno(), fork=False)
        server = socket.create_server(("127.0.0.1", 0))

        def accept() -> None:
            while True:
                _start(self._serve, server.accept()[0])
                self.connections += 1

        _start(accept)
        return int(server.getsockname()[1])

    def _serve(self, client: socket.socket) -> None:
        time.sleep(self.round_trip_s)  # TCP's handshake
        with client, socket.create_connection(self._target) as server:
            answers = _start(self._carry, server, client, False)
            self._carry(client, server, True)
            answers.join()

    def _carry(self, source: socket.socket, sink: socket.socket, is_client: bool) -> None:
        under_way: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()  # ssh has a window

        def deliver() -> None:
            with contextlib.suppress(OSError):
                for due, data in iter(under_way.get, (0.0, b"")):
                    time.sleep(max(due - time.monotonic(), 0))
                    sink.sendall(data)
                sink.shutdown(socket.SHUT_WR)

        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        delivering = _start(deliver)
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                self.sent += len(data) * is_client
                under_way.put((time.monotonic() + self.round_trip_s / 2, data))
        under_way.put((0.0, b""))
        delivering.join()


def _start(work: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread
