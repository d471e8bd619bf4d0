"""Services with routes, and clients outside the cluster, for the tests and `bench.routes`."""

import collections
import contextlib
import datetime as dt
import http.client
import ipaddress
import os
import socket
import ssl
import sys
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from pyroute2 import netns

from lab import images
from lab.api import patience
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError

IMAGE = "route-server:1"
_DIRECTORIES = list(dict.fromkeys(("/lib", "/lib64", sys.base_prefix)))  # what Python needs


def load_image(cluster: Cluster) -> None:
    source = Path(__file__).with_name("route_server.py").read_bytes()
    layers = [images.base_layer(), images.layer({"server.py": images.File(source)})]
    config = {"Entrypoint": [os.path.realpath(sys.executable), "-I", "-S", "/server.py"]}
    cluster.load(images.archive(cluster.directory / "route-server.tar", IMAGE, layers, config))


def use_haproxy(machine: Machine, program: Path) -> None:
    """Give a running machine another HAProxy, until it reboots. Its directory has all it needs."""
    machine.exec("mount", "--bind", str(program.parent), "/usr/local/sbin")


def service(
    route: str, *, port: int = 8000, version: int = 1, replicas: int = 1, cert: str = ""
) -> dict[str, Any]:
    """Return a service for a compose file, whose tasks run `route_server.py`."""
    return {
        "image": IMAGE,
        "command": [str(port)],
        "environment": {"VERSION": str(version)},
        "volumes": [f"{os.path.realpath(at)}:{at}:ro" for at in _DIRECTORIES if os.path.isdir(at)],
        "healthcheck": {
            "test": ["CMD", "nc", "127.0.0.1", str(port), "-e", "true"],
            "interval": "1m",
            "start_period": "2m",
            "start_interval": "100ms",
        },
        "deploy": {
            "replicas": replicas,
            "labels": {"shoal.route": route} | ({"shoal.route.cert": cert} if cert else {}),
            "update_config": {"parallelism": 0, "monitor": "0s"},
        },
    }


def certificate(*hosts: str, days: int = 30) -> bytes:
    """Return a self-signed certificate and its key, as PEM. A host may be an IPv4 address."""
    key, now = ec.generate_private_key(ec.SECP256R1()), dt.datetime.now(dt.UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "lab")])
    ends = now + dt.timedelta(days=days)
    names = [
        x509.IPAddress(ipaddress.IPv4Address(host)) if host[-1].isdecimal() else x509.DNSName(host)
        for host in hosts
    ]
    made = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(min(now, ends) - dt.timedelta(days=1))
        .not_valid_after(ends)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return made.public_bytes(pem) + secret


class Answer(NamedTuple):
    status: int
    text: str
    location: str


class Client:
    """Connects to `port` of a machine, or with TLS to 443, from the lab's switch."""

    def __init__(self, cluster: Cluster, address: str, port: int = 80) -> None:
        self._port = port
        self._cluster = cluster
        self._address = address

    def connect(self, host: str, *, tls: bool | ssl.SSLContext = False) -> socket.socket:
        with ThreadPoolExecutor(1) as thread:  # the thread stays in the namespace
            plain = thread.submit(self._socket).result()
        try:
            plain.settimeout(30 * patience())
            plain.connect((self._address, 443 if tls else self._port))
        except OSError:
            plain.close()
            raise
        if not tls:
            return plain
        if isinstance(tls, ssl.SSLContext):
            return tls.wrap_socket(plain, server_hostname=host)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context.wrap_socket(plain, server_hostname=host)

    def _socket(self) -> socket.socket:
        init = self._cluster.switch.init
        if init is None:
            raise LabError("the lab is not up")
        with open(f"/proc/{init.pid}/ns/net", "rb") as namespace:
            netns.setns(namespace.fileno(), fork=False)
        return socket.socket(socket.AF_INET6 if ":" in self._address else socket.AF_INET)

    def get(
        self,
        name: str,
        *,
        tls: bool | ssl.SSLContext = False,
        headers: Mapping[str, str] | None = None,
        put: str = "",
    ) -> Answer:
        """Request `name`, such as app.test/api. The status is 0 if there is no answer."""
        try:
            with self.connect(name.partition("/")[0], tls=tls) as connection:
                return ask(connection, name, headers, put)
        except (OSError, http.client.HTTPException) as error:
            return Answer(0, repr(error), "")

    def shown_certificate(self, host: str) -> bytes:
        """Return the certificate for `host` as PEM, or b"" if there is none."""
        with contextlib.suppress(OSError), self.connect(host, tls=True) as connection:
            assert isinstance(connection, ssl.SSLSocket)
            return ssl.DER_cert_to_PEM_cert(connection.getpeercert(True) or b"").encode()
        return b""

    def websocket(self, host: str, *, tls: bool = False) -> socket.socket:
        connection = self.connect(host, tls=tls)
        upgrade = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
        answer = ask(connection, host, upgrade | {"Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ=="})
        if answer.status != 101:
            connection.close()
            raise LabError(f"no WebSocket to {host}: {answer}")
        return connection

    @contextlib.contextmanager
    def load(self, host: str, *, tls: bool = False) -> Iterator[collections.Counter[str]]:
        """Send requests on kept and on new connections, and never repeat one.

        Yields the number of answers for each version of the server, and of failures by reason.
        """
        counts: collections.Counter[str] = collections.Counter()
        stop, lock = threading.Event(), threading.Lock()

        def work(requests: int) -> None:
            while not stop.is_set():
                try:
                    with self.connect(host, tls=tls) as connection:
                        for _ in range(requests):
                            status, text, _ = ask(connection, host)
                            with lock:
                                counts[text.split()[1] if status == 200 else f"HTTP {status}"] += 1
                            if stop.wait(0.005) or connection.fileno() < 0:
                                break
                except (OSError, http.client.HTTPException) as error:
                    with lock:
                        counts[repr(error)] += 1
                    stop.wait(0.05)

        with ThreadPoolExecutor(2) as threads:
            workers = [threads.submit(work, requests) for requests in (1, 1_000_000)]
            try:
                yield counts
            finally:
                stop.set()
            for worker in workers:
                worker.result()


def ask(
    connection: socket.socket, name: str, headers: Mapping[str, str] | None = None, put: str = ""
) -> Answer:
    """Send GET, or PUT with the body `put`. Close `connection` after `Connection: close`."""
    host, _, path = name.partition("/")
    lines = "".join(f"{key}: {text}\r\n" for key, text in {"Host": host, **(headers or {})}.items())
    lines += f"Content-Length: {len(put.encode())}\r\n" if put else ""
    connection.sendall(f"{'PUT' if put else 'GET'} /{path} HTTP/1.1\r\n{lines}\r\n{put}".encode())
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        answer = Answer(response.status, response.read().decode(), response.headers["Location"])
    if response.will_close:
        connection.close()
    return answer


def echoes(websocket: socket.socket) -> bool:
    frame = b"\x81\x80\0\0\0\0"  # an empty text
    with contextlib.suppress(OSError):
        websocket.sendall(frame)
        return websocket.recv(len(frame)) == frame
    return False
