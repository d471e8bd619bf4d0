"""The site's program: `app.py SECONDS_TO_START`. It runs in the lab's image of Python.

It answers with its host name. Before that, /pool writes to PostgreSQL on a pooled connection, and
/new on a new one. A WebSocket echoes; at /relay, it leads on to the virtual IP of `solo`. There are
no timeouts and no retries, and SIGTERM ends it at once, so it hides nothing that the cluster does.
"""

import base64
import contextlib
import ctypes
import hashlib
import os
import queue
import select
import signal
import socket
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

_PORT = 8000
_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455, 1.3
_PGRES_TUPLES_OK = 2

libpq = ctypes.CDLL("libpq.so.5")
libpq.PQconnectdb.restype = libpq.PQexec.restype = ctypes.c_void_p
libpq.PQerrorMessage.restype = ctypes.c_char_p
# Requests wait for one of two connections. None stands for one that is not open.
pool: queue.Queue[ctypes.c_void_p | None] = queue.Queue()
pool.put(None)
pool.put(None)


def commit(*, pooled: bool) -> bytes:
    """Commit a transaction, and return the error, if there is one."""
    connection = (pool.get() if pooled else None) or ctypes.c_void_p(libpq.PQconnectdb(b""))
    result = ctypes.c_void_p(libpq.PQexec(connection, b"SELECT txid_current()"))
    is_done = libpq.PQresultStatus(result) == _PGRES_TUPLES_OK
    error = b"" if is_done else libpq.PQerrorMessage(connection) or b"no result"
    libpq.PQclear(result)
    if error or not pooled:
        libpq.PQfinish(connection)
    if pooled:
        pool.put(None if error else connection)
    return error


def forward(peers: dict[socket.socket, socket.socket]) -> None:
    """Send what each socket receives to its peer, until one of them ends."""
    with contextlib.suppress(OSError):
        while True:
            for source in select.select(list(peers), [], [])[0]:
                if not (data := source.recv(4096)):
                    return
                peers[source].sendall(data)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        key = self.headers["Sec-WebSocket-Key"]
        if key is None:
            self._answer()
            return
        if self.path == "/relay":
            with socket.create_connection(("solo", _PORT)) as solo:
                solo.sendall(f"GET / HTTP/1.1\r\nSec-WebSocket-Key: {key}\r\n\r\n".encode())
                forward({solo: self.connection, self.connection: solo})
        else:
            accept = base64.b64encode(hashlib.sha1((key + _GUID).encode()).digest())
            self.wfile.write(
                b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
                b"Sec-WebSocket-Accept: %s\r\n\r\n" % accept
            )
            forward({self.connection: self.connection})
        self.close_connection = True

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self._answer(commit(pooled=self.path == "/pool"))

    def _answer(self, error: bytes = b"") -> None:
        status, body = b"500 Error" if error else b"200 OK", error or socket.gethostname().encode()
        self.wfile.write(b"HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    ready_at = time.monotonic() + float(sys.argv[1])
    while time.monotonic() < ready_at and not os.path.exists("/tmp/go"):  # see `Site.hurry`
        time.sleep(0.1)
    ThreadingHTTPServer.request_queue_size = 512
    ThreadingHTTPServer(("", _PORT), Handler).serve_forever()
