"""A server for the tasks behind routes: `route_server.py PORT`. It needs only Python itself.

It answers with its host name, the variable VERSION, and the request. After the handshake of a
WebSocket, it sends back every byte. SIGTERM ends it at once, so only Shoal can save its requests.
It reads the body of PUT /slow at 200 kB/s.
"""

import base64
import hashlib
import os
import re
import signal
import socket
import socketserver
import sys
import time

_KEY = re.compile(rb"(?i)sec-websocket-key: *(\S+)")
_LENGTH = re.compile(rb"(?i)content-length: *(\d+)")
_GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455, 1.3


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        while head := b"".join(iter(lambda: self.rfile.readline().lstrip(b"\r\n"), b"")):
            if key := _KEY.search(head):
                self._echo(key[1])
                return
            while head.startswith(b"PUT /slow ") and self.rfile.read(10_000):
                time.sleep(0.05)
            if length := _LENGTH.search(head):
                self.rfile.read(int(length[1]))
            body = f"{socket.gethostname()} {os.environ.get('VERSION')}\n".encode() + head
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    def _echo(self, key: bytes) -> None:
        accept = base64.b64encode(hashlib.sha1(key + _GUID).digest())
        self.wfile.write(
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            b"Sec-WebSocket-Accept: %s\r\n\r\n" % accept
        )
        while data := self.connection.recv(4096):
            self.wfile.write(data)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    socketserver.ThreadingTCPServer.request_queue_size = 512
    socketserver.ThreadingTCPServer(("", int(sys.argv[1])), Handler).serve_forever()
