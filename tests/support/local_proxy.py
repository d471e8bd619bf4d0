"""Runs the real HAProxy on loopback, and leads services to it as a leader and a node would."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping
from http.client import HTTPMessage, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from common.model.base import Annotations, Object
from common.model.proxy_network import NETWORK_ID
from common.model.service import Service
from common.model.task import NetworkAttachment, Task
from common.protocol.route_table import RouteChange, RouteEntry
from lab.api import wait_until
from manager.routes import route_table as leader
from tests.support import build
from tests.support.paths import ROOT
from tests.support.ports import free_port
from worker.proxy import haproxy_config, haproxy_state
from worker.proxy.haproxy_control import HAProxyControl
from worker.proxy.route_table import RouteTable, ValidCertificateCache

PROGRAM = shutil.which("haproxy", path=f"{os.environ['PATH']}:/usr/sbin")
# The HAProxy of this computer, and the one of new machines, from tests/support/install/haproxy3.sh
PROGRAMS = {"system": Path(PROGRAM or "haproxy"), "3.0": ROOT / ".venv/haproxy-3.0/haproxy"}


class _Echo(BaseHTTPRequestHandler):
    """Answers with its port, and the request's path and headers."""

    def do_GET(self) -> None:
        time.sleep(float(self.headers.get("sleep", 0)))
        seen = {"port": self.connection.getsockname()[1], "path": self.path}
        body = json.dumps(seen | {"headers": self.headers.items()}).encode()
        count, size = map(int, self.headers.get("cookies", "0 0").split())
        cookies = (f"Set-Cookie: {'=' * (size - 14)}\r\n" * count).encode()
        with contextlib.suppress(OSError):
            head = b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n%s\r\n" % (len(body), cookies)
            self.wfile.write(head + body * (self.command == "GET"))

    do_HEAD = do_GET


@contextlib.contextmanager
def echo_server(
    handler: type[BaseHTTPRequestHandler] = _Echo, at: tuple[str, int] = ("127.0.0.1", 0)
) -> Iterator[int]:
    """Yield the port of a server that stands for a task."""
    with ThreadingHTTPServer(at, handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


class Answer(NamedTuple):
    status: int
    headers: HTTPMessage
    body: bytes

    @property
    def seen(self) -> Any:
        """Return what the task has seen."""
        assert self.status == 200
        return json.loads(self.body)


def routed(name: str, labels: Mapping[str, str]) -> Service:
    """Return a service whose labels are those of `labels`, after shoal.route."""
    full = {f"shoal.route.{key}".rstrip("."): value for key, value in labels.items()}
    return replace(build.service(name, networks=(NETWORK_ID,), labels=full), id=name)


def on_loopback(text: str, directory: Path, ports: tuple[int, int]) -> str:
    """Return a file or command for a HAProxy that runs outside of a container."""
    for name, port, own in zip(("HTTP", "HTTPS"), (80, 443), ports, strict=True):
        text = text.replace(f"setenv {name} :{port}", f"setenv {name} 127.0.0.1:{own}")
    return text.replace(haproxy_state.DIRECTORY, str(directory))


def _listens(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(str(path)) == 0


class LocalProxy:
    """Each service has one task, at 127.0.0.1, unless `serving` has others for its id."""

    def __init__(self, directory: Path, program: Path, *, logs_stderr: bool = False) -> None:
        self._program, self._logs_stderr = program, logs_stderr
        self.ports = free_port(), free_port()
        self.log = directory / "log"
        self.loads = 0  # how often HAProxy has read its files
        self.state: haproxy_state.HAProxyState | None = None
        self._loaded: tuple[RouteEntry, ...] = ()
        self._disabled: frozenset[str] = frozenset()
        self._control = HAProxyControl(directory)
        self._services: dict[str, Service] = {}
        self.serving: dict[str, list[Task]] = {}
        self.starting: list[Task] = []
        self.leader = leader.RouteTable(self._tasks, lambda _: self.starting)
        self._table, self._checked = RouteTable(), ValidCertificateCache()
        self._process: subprocess.Popen[bytes] | None = None

    def routes_of(self, service_id: str) -> tuple[RouteEntry, ...]:
        """Return the entries as the node has them."""
        return self._table.service_routes(service_id)

    def _tasks(self, id: str) -> list[Task]:
        if id in self.serving:
            return self.serving[id]
        service = self._services[id]
        here = NetworkAttachment(network_id=NETWORK_ID, addresses=("127.0.0.1/8",))
        about = Annotations(name=service.spec.name, labels=service.spec.labels)
        task = build.task(service)
        return [replace(task, service_annotations=about, networks_attachments=(here,))]

    def put(self, *objects: Object, removed: bool = False, anew: bool = False) -> None:
        """Bring a change of the store to HAProxy: by its socket if possible, and not `anew`."""
        for one in objects:
            if isinstance(one, Service):
                self._services[one.id] = one
            self.leader.observe(one, removed=removed)
        if change := self.leader.pop_change():
            sent = msgspec.msgpack.encode(change)
            self._table.apply(msgspec.msgpack.decode(sent, type=RouteChange))
        self._checked.update(self._table.certificates)
        wanted, old = self._table.desired_routes(self._checked.pems), self.state
        if old and not anew and (new := haproxy_state.next_state(old, wanted, self._loaded)):
            for command in haproxy_state.commands_for_update(old, new, wanted, self._disabled):
                asyncio.run(
                    self._control.run_command(command._replace(text=self._local(command.text)))
                )
            self.state = new
            self._disabled = haproxy_state.disabled_servers(old, new, self._disabled)
        else:
            self.state, self._disabled = haproxy_state.initial_state(wanted), frozenset()
            self._start(haproxy_config.render_files(self.state, wanted, "token", ipv6=False))
        self._loaded = wanted.routes

    def _local(self, text: str) -> str:
        return on_loopback(text, self._control.directory, self.ports)

    def _start(self, files: Mapping[str, bytes]) -> None:
        self.stop()
        self._control.write_files(
            {name: self._local(d.decode()).encode() for name, d in files.items()}
        )
        admin = self._control.directory / "sockets" / "admin"
        admin.unlink(missing_ok=True)
        config = self._control.directory / "files" / haproxy_config.CONFIG
        command = [str(self._program), "-db", "-n", "100", "-f", str(config)]
        with self.log.open("ab") as log:
            errors = log if self._logs_stderr else None
            self._process = process = subprocess.Popen(command, stdout=log, stderr=errors)
        wait_until(lambda: _listens(admin) or process.poll() is not None, "HAProxy starts", 30)
        assert asyncio.run(self._control.info())["description"] == "token"
        self._control.write_files({})
        self.loads += 1

    @contextlib.contextmanager
    def old_process(self) -> Iterator[None]:
        """Reload. The old process keeps its connections during the block."""
        old, self._process = self._process, None
        assert old is not None
        with old, socket.socket(socket.AF_UNIX) as admin, admin.makefile("rwb", 0) as talk:

            def is_stopping() -> bool:
                talk.write(b"show info\n")
                return b"1" in next(line for line in talk if line.startswith(b"Stopping"))

            try:
                admin.connect(str(self._control.directory / "sockets" / "admin"))
                talk.write(b"prompt\nset timeout cli 60\n")
                assert not is_stopping()
                self.put(anew=True)
                old.send_signal(signal.SIGUSR1)
                wait_until(is_stopping, "the old process is stopping", 30)
                yield
            finally:
                old.kill()

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def connect(self, host: str, *, secure: bool, protocol: str = "http/1.1") -> socket.socket:
        plain = socket.create_connection(("127.0.0.1", self.ports[secure]), 30)
        if not secure:
            return plain
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols([protocol])
        return context.wrap_socket(plain, server_hostname=host)

    def get(
        self, url: str, headers: Mapping[str, str] | None = None, method: str = "GET"
    ) -> Answer:
        """Request `url`, such as https://a.test/b or a.test/b. Its host may be empty."""
        host, _, path = url.removeprefix("https://").partition("/")
        given = {"Host": host, **(headers or {})}
        lines = "".join(f"{name}: {value}\r\n" for name, value in given.items() if value)
        with self.connect(host, secure=url.startswith("https://")) as connection:
            connection.sendall(f"{method} /{path} HTTP/1.{int(bool(host))}\r\n{lines}\r\n".encode())
            with HTTPResponse(connection, method=method) as response:
                response.begin()
                return Answer(response.status, response.headers, response.read())

    def certificate(self, host: str) -> bytes:
        """Return the certificate that `host` shows (DER), or b"" if the handshake fails."""
        with contextlib.suppress(ssl.SSLError), self.connect(host, secure=True) as connection:
            assert isinstance(connection, ssl.SSLSocket)
            return connection.getpeercert(binary_form=True) or b""
        return b""
