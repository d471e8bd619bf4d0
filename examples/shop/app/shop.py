"""Takes orders: stores each in PostgreSQL, and adds it to the orders to ship in Redis.

    PUT /orders/ID    the body names the item; safe to repeat. 201 means that both have it on disk
    GET /orders       the stored orders, as JSON: id -> item
    GET /to-ship      the ids of the orders to ship
    GET /             the release of the app

It needs nothing but the image `python`, which has PostgreSQL's client library.
"""

import contextlib
import ctypes
import json
import os
import queue
import signal
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

TIMEOUT_S = 10
ITEM_MAX = 1000  # bytes
DB_PASSWORD = Path(os.environ["PGPASSWORD_FILE"]).read_text().rstrip("\n")
REDIS_PASSWORD = Path(os.environ["REDIS_PASSWORD_FILE"]).read_text().rstrip("\n")
os.environ["PGPASSWORD"] = DB_PASSWORD

libpq = ctypes.CDLL("libpq.so.5")
libpq.PQconnectdb.restype = libpq.PQexecParams.restype = ctypes.c_void_p
libpq.PQerrorMessage.restype = libpq.PQgetvalue.restype = ctypes.c_char_p
CONNECTION_OK, PGRES_TUPLES_OK = 0, 2
# The limits of TCP end the wait for a server whose machine has disappeared.
DB_OPTIONS = (
    f"connect_timeout={TIMEOUT_S} tcp_user_timeout={TIMEOUT_S * 1000}"
    " keepalives_idle=1 keepalives_interval=1"
)
pool: queue.Queue[ctypes.c_void_p] = queue.Queue(5)  # idle connections


def sql(query: str, *values: str) -> str:
    """Run a query that is safe to repeat, and return its one value. Raises OSError."""
    with contextlib.suppress(queue.Empty):
        while True:
            # The server may have been replaced since this connection was used.
            with contextlib.suppress(OSError):
                return execute(pool.get_nowait(), query, values)
    return execute(ctypes.c_void_p(libpq.PQconnectdb(DB_OPTIONS.encode())), query, values)


def execute(connection: ctypes.c_void_p, query: str, values: tuple[str, ...]) -> str:
    """Run a query, and then put the connection into the pool or close it. Raises OSError."""
    result = ctypes.c_void_p()
    if libpq.PQstatus(connection) == CONNECTION_OK:
        texts = (ctypes.c_char_p * len(values))(*(value.encode() for value in values))
        result.value = libpq.PQexecParams(
            connection, query.encode(), len(values), None, texts, None, None, 0
        )
    try:
        if libpq.PQresultStatus(result) != PGRES_TUPLES_OK:
            raise OSError(libpq.PQerrorMessage(connection).decode().strip())
        with contextlib.suppress(queue.Full):
            pool.put_nowait(connection)
            connection = ctypes.c_void_p()
        return str(libpq.PQgetvalue(result, 0, 0).decode())
    finally:
        libpq.PQclear(result)
        libpq.PQfinish(connection)


def redis(*command: str) -> list[str]:
    """Run a command, and return the strings of its reply, if that is a list. Raises OSError."""
    address = (os.environ["REDIS_HOST"], 6379)
    with socket.create_connection(address, TIMEOUT_S) as server, server.makefile("rb") as replies:
        for words in (("AUTH", REDIS_PASSWORD), command):
            parts = (f"${len(word.encode())}\r\n{word}\r\n" for word in words)
            server.sendall(f"*{len(words)}\r\n{''.join(parts)}".encode())
            reply = replies.readline()
            if not reply.startswith((b"+", b":", b"*")):
                raise OSError(f"Redis: {reply.decode().strip() or 'no reply'}")
        count = int(reply[1:]) if reply.startswith(b"*") else 0
        return [replies.read(int(replies.readline()[1:]) + 2)[:-2].decode() for _ in range(count)]


class Shop(BaseHTTPRequestHandler):
    timeout = 10

    def do_PUT(self) -> None:
        path, _, order = self.path.rpartition("/")
        size = self.headers.get("Content-Length", "")
        if path != "/orders" or not order:
            return self.answer(404, "use PUT /orders/ID")
        if not size.isdecimal() or not 0 < int(size) <= ITEM_MAX:
            return self.answer(400, f"name the item in the body, in 1 to {ITEM_MAX} bytes")
        item = self.rfile.read(int(size)).decode(errors="replace")
        try:
            stored = sql(
                "INSERT INTO orders (id, item) VALUES ($1, $2)"
                " ON CONFLICT (id) DO UPDATE SET id = orders.id RETURNING item",
                order,
                item,
            )
            if stored != item:
                return self.answer(409, "this order is for another item")
            redis("SADD", "to-ship", order)
        except OSError as error:
            return self.unavailable(error)
        return self.answer(201, order)

    def do_GET(self) -> None:
        try:
            if self.path == "/":
                # Does not ask the databases: a restart of the app would not bring them back.
                self.answer(200, {"release": os.environ["SHOP_RELEASE"]})
            elif self.path == "/orders":
                found = sql("SELECT coalesce(json_object_agg(id, item), '{}') FROM orders")
                self.answer(200, json.loads(found))
            elif self.path == "/to-ship":
                self.answer(200, sorted(redis("SMEMBERS", "to-ship")))
            else:
                self.answer(404, "no such page")
        except OSError as error:
            self.unavailable(error)

    def unavailable(self, error: OSError) -> None:
        self.log_error("%s", error)
        self.answer(503, "try again later")

    def answer(self, status: int, value: object) -> None:
        body = json.dumps(value).encode() + b"\n"
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Log nothing: nginx logs the requests."""


class Server(ThreadingHTTPServer):
    daemon_threads = False  # so that requests that have begun are answered before the exit
    request_queue_size = 128


if __name__ == "__main__":
    with Server(("", 8000), Shop) as server:
        signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
        server.serve_forever(0.1)
