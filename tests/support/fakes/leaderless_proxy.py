"""A proxy for a daemon's socket that answers each request first as a manager without a leader."""

import contextlib
import json
import select
import socket
import socketserver
import tempfile
import threading
from collections.abc import Iterator

from common.errors import NoLeader
from common.reason_codes import HEADER

_BODY = json.dumps({"message": str(NoLeader())})
REFUSAL = (
    f"HTTP/1.1 503 Service Unavailable\r\nServer: Shoal\r\n{HEADER}: {NoLeader.reason.value}\r\n"
    f"Content-Type: application/json\r\nContent-Length: {len(_BODY)}\r\n\r\n{_BODY}"
).encode()
_PIECE = 65536


class Proxy(socketserver.ThreadingUnixStreamServer):
    def __init__(self, path: str, daemon_host: str) -> None:
        super().__init__(path, socketserver.BaseRequestHandler)
        self.host = f"unix://{path}"
        self.refused_paths: set[str] = set()
        self._daemon_path = daemon_host.removeprefix("unix://")
        self._refused_lines: set[bytes] = set()

    def finish_request(self, request, client_address) -> None:
        line = request.recv(_PIECE, socket.MSG_PEEK).partition(b"\r\n")[0]
        self._refused_lines ^= {line}
        with contextlib.suppress(ConnectionError):
            if line not in self._refused_lines:
                self._relay(request)
                return
            self.refused_paths.add(line.decode().split()[1].partition("?")[0])
            request.sendall(REFUSAL)
            while request.recv(_PIECE):
                pass

    def _relay(self, client: socket.socket) -> None:
        with socket.socket(socket.AF_UNIX) as daemon:
            daemon.connect(self._daemon_path)
            others = {client: daemon, daemon: client}
            while True:
                ready = select.select([client, daemon], [], [])[0][0]
                if not (data := ready.recv(_PIECE)):
                    return
                others[ready].sendall(data)


@contextlib.contextmanager
def refusing_each_request_once(daemon_host: str) -> Iterator[Proxy]:
    with tempfile.TemporaryDirectory() as directory, Proxy(f"{directory}/s", daemon_host) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,)).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
