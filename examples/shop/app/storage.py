"""Talks to PostgreSQL and Redis, with nothing but the image `python`, which has libpq."""

import contextlib
import ctypes
import os
import queue
import socket
from pathlib import Path

TIMEOUT_S = 10
DB_PASSWORD = Path(os.environ["PGPASSWORD_FILE"]).read_text().rstrip("\n")
REDIS_PASSWORD = Path(os.environ["REDIS_PASSWORD_FILE"]).read_text().rstrip("\n")
os.environ["PGPASSWORD"] = DB_PASSWORD

libpq = ctypes.CDLL("libpq.so.5")
libpq.PQconnectdb.restype = libpq.PQexec.restype = libpq.PQexecParams.restype = ctypes.c_void_p
libpq.PQerrorMessage.restype = libpq.PQgetvalue.restype = ctypes.c_char_p
CONNECTION_OK, PGRES_TUPLES_OK = 0, 2
# The limits of TCP end the wait for a server whose machine has disappeared.
DB_OPTIONS = (
    f"connect_timeout={TIMEOUT_S} tcp_user_timeout={TIMEOUT_S * 1000}"
    " keepalives_idle=1 keepalives_interval=1"
)
pool: queue.Queue[ctypes.c_void_p] = queue.Queue(5)  # idle connections


def sql(query: str, *values: str) -> str:
    """Run a query that is safe to repeat, and return its one value. Raises OSError.

    Without `values`, it may have several statements, which are one transaction.
    """
    with contextlib.suppress(queue.Empty):
        while True:
            # The server may have been replaced since this connection was used.
            with contextlib.suppress(OSError):
                return execute(pool.get_nowait(), query, values)
    return execute(ctypes.c_void_p(libpq.PQconnectdb(DB_OPTIONS.encode())), query, values)


def execute(connection: ctypes.c_void_p, query: str, values: tuple[str, ...]) -> str:
    """Run a query, and then put the connection into the pool or close it. Raises OSError."""
    result = ctypes.c_void_p()
    is_connected = libpq.PQstatus(connection) == CONNECTION_OK
    if is_connected and not values:
        result.value = libpq.PQexec(connection, query.encode())
    elif is_connected:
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
