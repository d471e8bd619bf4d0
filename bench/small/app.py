"""The site's program: `app.py MEGABYTES`. It runs in the lab's image of Python.

It keeps that much memory, and answers with its variable RELEASE. With PGHOST, each request first
inserts a row. It never retries, so it hides nothing. The release `broken` exits at its start.
"""

import ctypes
import os
import signal
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

_PGRES_COMMAND_OK = 1
_INSERT = b"INSERT INTO notes VALUES (repeat('x', 10000))"  # needs a new block on the disk

libpq = ctypes.CDLL("libpq.so.5")
libpq.PQconnectdb.restype = libpq.PQexec.restype = ctypes.c_void_p


class Database:
    def __init__(self) -> None:
        self._connection: ctypes.c_void_p | None = None

    def insert(self) -> bool:
        """Insert a row, and return whether that worked."""
        self._connection = self._connection or ctypes.c_void_p(libpq.PQconnectdb(b""))
        result = ctypes.c_void_p(libpq.PQexec(self._connection, _INSERT))
        is_done: bool = libpq.PQresultStatus(result) == _PGRES_COMMAND_OK
        libpq.PQclear(result)
        if not is_done:
            libpq.PQfinish(self._connection)
            self._connection = None
        return is_done


class Handler(BaseHTTPRequestHandler):
    database = Database()

    def do_GET(self) -> None:
        is_done = "PGHOST" not in os.environ or self.database.insert()
        self.send_response_only(200 if is_done else 500)
        self.end_headers()
        self.wfile.write(os.environ["RELEASE"].encode())


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    kept = b"x" * (int(sys.argv[1]) << 20)
    if os.environ["RELEASE"] == "broken":
        sys.exit(1)
    HTTPServer.request_queue_size = 512
    HTTPServer(("", 8000), Handler).serve_forever()
