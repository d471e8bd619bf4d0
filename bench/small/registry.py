"""A registry on a machine's loopback address, with one image that is large only when unpacked."""

import contextlib
import functools
import gzip
import hashlib
import json
import tarfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from pyroute2 import netns

from lab import images
from lab.machine import Machine
from lab.size import MB

IMAGE = "127.0.0.1:5000/large:1"
_TYPE = "application/vnd.oci.image"


@contextlib.contextmanager
def serve(machine: Machine, megabytes: int) -> Iterator[None]:
    """Offer `IMAGE` to the daemon of `machine`. The server's memory does not count there."""
    files = _files(megabytes)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            data = files.get(self.path.rpartition("/")[2])
            self.send_response_only(404 if data is None else 200)
            self.send_header("Content-Type", f"{_TYPE}.manifest.v1+json")
            self.send_header("Content-Length", str(len(data or b"")))
            self.end_headers()
            if data and self.command == "GET":
                self.wfile.write(data)

        do_HEAD = do_GET

        def log_message(self, *_: object) -> None:
            """Be silent about the attempt with TLS that comes first."""

    def listen() -> ThreadingHTTPServer:
        assert machine.init is not None
        with open(f"/proc/{machine.init.pid}/ns/net", "rb") as namespace:
            netns.setns(namespace.fileno(), fork=False)
        return ThreadingHTTPServer(("127.0.0.1", 5000), Handler)

    with ThreadPoolExecutor(1) as thread:  # the thread stays in the namespace
        server = thread.submit(listen).result()
    with server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()


@functools.cache
def _files(megabytes: int) -> dict[str, bytes]:
    """Return the manifest and the blobs, by the last part of their paths."""
    member = tarfile.TarInfo("data")
    member.size = megabytes * MB
    header = member.tobuf()
    zeros = bytes(MB)
    unpacked = hashlib.sha256(header)
    for _ in range(megabytes + 1):  # further zeros end the archive
        unpacked.update(zeros)
    layer = gzip.compress(header) + gzip.compress(zeros) * (megabytes + 1)
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{unpacked.hexdigest()}"]}
    config = json.dumps({"architecture": images.architecture(), "os": "linux", "rootfs": rootfs})
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{_TYPE}.manifest.v1+json",
        "config": _descriptor("config.v1+json", config.encode()),
        "layers": [_descriptor("layer.v1.tar+gzip", layer)],
    }
    text = json.dumps(manifest).encode()
    return {"": b"{}", "1": text} | {_digest(data): data for data in (text, config.encode(), layer)}


def _descriptor(kind: str, data: bytes) -> dict[str, object]:
    return {"mediaType": f"{_TYPE}.{kind}", "digest": _digest(data), "size": len(data)}


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"
