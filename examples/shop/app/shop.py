"""Takes orders: stores each in PostgreSQL, and adds it to the orders to ship in Redis.

PUT /orders/ID    the body names the item; safe to repeat. 201 means that both have it on disk
PUT /notes/ID     the body is a note for the order; safe to repeat. 201 means that it is on disk
GET /notes/ID     that note
GET /cards/ID     the gift card that the worker has made of it
GET /orders       the stored orders, as JSON: id -> item
GET /to-ship      the ids of the orders to ship
GET /confirmed    the ids of the orders that the worker has confirmed
GET /             the release of the app
"""

import json
import os
import re
import signal
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from storage import redis, sql
from uploads import UPLOADS, store

BODY_MAX = 1000  # bytes
FILE = re.compile(r"/(note|card)s/([\w-]{1,64})")


class Shop(BaseHTTPRequestHandler):
    timeout = 10

    def do_PUT(self) -> None:
        path, _, order = self.path.rpartition("/")
        size = self.headers.get("Content-Length", "")
        if not size.isdecimal() or not 0 < int(size) <= BODY_MAX:
            return self.answer(400, f"send a body of 1 to {BODY_MAX} bytes")
        body = self.rfile.read(int(size))
        if len(body) < int(size):
            return self.answer(400, "the body is not complete")
        if path == "/orders" and order:
            return self.take_order(order, body.decode(errors="replace"))
        if path == "/notes" and (file := self.file()):
            return self.take_note(file, body)
        return self.answer(404, "use PUT /orders/ID or PUT /notes/ID")

    def take_order(self, order: str, item: str) -> None:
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

    def take_note(self, file: Path, note: bytes) -> None:
        try:
            store(file, note)
        except FileExistsError:
            return self.answer(409, "this order has another note")
        except OSError as error:
            return self.unavailable(error)
        return self.answer(201, file.stem)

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
            elif self.path == "/confirmed":
                found = sql("SELECT json_agg(id) FROM orders WHERE confirmed_at IS NOT NULL")
                self.answer(200, json.loads(found or "[]"))
            elif (file := self.file()) and file.exists():
                self.answer(200, file.read_bytes().decode(errors="replace"))
            else:
                self.answer(404, "no such page")
        except OSError as error:
            self.unavailable(error)

    def file(self) -> Path | None:
        """Return the file of the note or card that the request names."""
        found = FILE.fullmatch(self.path)
        return UPLOADS / f"{found[2]}.{found[1]}" if found else None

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
