"""Real fronts give up their idle connections for the check, and no visitor notices it."""

import contextlib
import http.client
import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from common.model import routes
from common.protocol.front_connections import FrontPage
from lab.api import wait_until
from tests.support.lab.matrices import split_cases
from tests.support.ports import free_port
from worker.network.marked_packets import MarkedPackets
from worker.probes.kept_connections import close_kept

pytestmark = pytest.mark.root

APP = "127.0.0.77"
IDLE = 6
# With these settings, a front that blames its app for a request refuses all visitors for a while.
NGINX = """daemon off; pid nginx.pid; error_log stderr; worker_processes 2; events {}
http {
    access_log off;
    upstream app { server %(app)s; server %(app)s; keepalive 32; }
    server { listen 127.0.0.1:%(port)d; location / {
        proxy_pass http://app; proxy_http_version 1.1; proxy_buffering off;
        proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_upgrade;
    } }
}"""
CADDY = """{
    admin off
}
:%(port)d {
    bind 127.0.0.1
    reverse_proxy %(app)s {
        fail_duration 30s
    }
}"""
FRONTS = {
    "nginx": (NGINX, "nginx -e stderr -p {directory} -c {directory}/settings"),
    "caddy": (CADDY, "caddy run --adapter caddyfile --config settings"),
}


class App(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, *, reads_first: bool) -> None:
        super().__init__((APP, 0), Page)
        self.reads_first = reads_first  # as Puma does; others answer a GET without its body
        self.together = threading.Barrier(IDLE)
        self.may_finish = threading.Event()
        self.running = threading.Semaphore(0)
        self.idle: set[Page] = set()


class Page(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: App

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()
        self.server.idle.discard(self)

    def do_GET(self) -> None:
        size = int(self.headers["Content-Length"] or 0)
        if self.command == "POST" or self.server.reads_first:
            size -= len(self.rfile.read(size))
        if self.path == "/together":
            self.server.idle.add(self)
            self.server.together.wait()
        if self.path == "/poll":
            self._wait()
        if self.path == "/socket":
            self.wfile.write(b"HTTP/1.1 101 -\r\nUpgrade: upgrade\r\nConnection: upgrade\r\n\r\n")
        else:
            self.wfile.write(b"HTTP/1.1 200 -\r\nContent-Length: 4\r\n\r\n")
        self.wfile.write(b"do")
        if self.path in ("/download", "/socket"):
            self._wait()
        self.wfile.write(b"ne")
        self.rfile.read(size)

    do_POST = do_GET

    def _wait(self) -> None:
        self.server.running.release()
        self.server.may_finish.wait()


@contextlib.contextmanager
def site(front: str, app: App, directory: Path) -> Iterator[int]:
    """Yield the front's port."""
    port = free_port()
    settings, command = FRONTS[front]
    (directory / "settings").write_text(
        settings % {"app": f"{APP}:{app.server_port}", "port": port}
    )
    words = command.format(directory=directory).split()
    environment = {"PATH": f"{os.defpath}:/usr/sbin", "HOME": str(directory)}

    def is_listening() -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    with app, subprocess.Popen(words, cwd=directory, env=environment) as process:
        threading.Thread(target=app.serve_forever).start()
        try:
            wait_until(is_listening, "the front listens", 60)
            yield port
        finally:
            app.may_finish.set()
            process.terminate()
            app.shutdown()


def visit(port: int, path: str, body: object = None, **headers: str) -> bytes:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, 60)) as connection:
        connection.request("POST" if body else "GET", path, body, headers)
        response = connection.getresponse()
        return response.fp.read(4) if response.status == 101 else response.read()


CASES = [(front, reads_first) for front in FRONTS for reads_first in (False, True)]


@pytest.mark.parametrize("case", split_cases(CASES, in_ci=CASES[:1]), ids=str)
async def test_idle_connections_end_and_all_requests_finish(case, tmp_path):
    front, reads_first = case
    app = App(reads_first=reads_first)

    def upload() -> Iterator[bytes]:
        yield b"a"
        app.running.release()
        app.may_finish.wait()
        yield b"b"

    def order_meanwhile() -> bytes:
        while (answer := visit(port, "/", b"order")) == b"done" and not app.may_finish.wait(0.05):
            pass
        return answer

    with ThreadPoolExecutor(IDLE + 5) as threads, site(front, app, tmp_path) as port:
        visits = [
            threads.submit(visit, port, "/poll"),
            threads.submit(visit, port, "/download"),
            threads.submit(visit, port, "/socket", Upgrade="upgrade", Connection="upgrade"),
            threads.submit(visit, port, "/", upload(), **{"Content-Length": "2"}),
        ]
        assert all(app.running.acquire(timeout=60) for _ in visits)
        for _ in range(4):  # enough for each worker of nginx to get some
            assert set(threads.map(visit, [port] * IDLE, ["/together"] * IDLE)) == {b"done"}
        assert len(app.idle) >= IDLE
        visits.append(threads.submit(order_meanwhile))

        page = FrontPage(address="127.0.0.1", port=port, host="shop.test", path="/")
        assert await close_kept(os.getpid(), [page], {APP})

        wait_until(lambda: not app.idle, "the idle connections end", 10)
        app.may_finish.set()
        assert [each.result() for each in visits] == [b"done"] * len(visits)


@pytest.mark.parametrize("offset", [0, 1, 63, 64, 900, 3900])
def test_only_packets_with_the_mark_are_noted(offset):
    mark = routes.TRACE.encode()
    with (
        contextlib.closing(MarkedPackets(os.getpid(), mark)) as packets,
        socket.socket(type=socket.SOCK_DGRAM) as sender,
    ):
        sender.bind((APP, 0))  # it receives, too, or an error would quote the mark
        sender.sendto(bytes(offset) + mark[1:], ("127.0.0.78", 9))
        sender.sendto(bytes(offset) + mark, sender.getsockname())
        assert packets.take_receivers() == {APP}
        assert not packets.take_receivers()
