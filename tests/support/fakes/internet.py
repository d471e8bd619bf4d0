"""Stand-ins for what lies between visitors and a cluster: DNS, web servers, and a CDN."""

import contextlib
import http.client
import http.server
import json
import socket
import socketserver
import ssl
import threading
from typing import NamedTuple

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from lab.routes import certificate

FLEXIBLE, FULL, STRICT = "flexible", "full", "strict"


class Request(NamedTuple):
    method: str
    path: str
    headers: http.client.HTTPMessage
    body: bytes
    is_secure: bool


@contextlib.contextmanager
def _running(server):
    with server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
            thread.join()


def serving(answer, context=None, at=("127.0.0.1", 0)):
    """Serve HTTP, and yield the port. `answer` returns status, body and headers for a Request."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def respond(self):
            sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            request = Request(self.command, self.path, self.headers, sent, context is not None)
            status, body, headers = answer(request)
            data = (body if isinstance(body, str) else json.dumps(body)).encode()
            self.send_response_only(status)
            for name, value in {"Content-Length": len(data), **headers}.items():
                self.send_header(name, value)
            with contextlib.suppress(OSError):  # the client need not read it all
                self.end_headers()
                self.wfile.write(b"" if self.command == "HEAD" else data)

        do_GET = do_HEAD = do_POST = respond

    class Server(socketserver.ThreadingTCPServer):
        request_queue_size = 64

    server = Server(at, Handler)
    if context is not None:
        server.socket = context.wrap_socket(server.socket, server_side=True)
    return _running(server)


def serving_dns(records, at=("127.0.0.1", 0)):
    """Serve `records`, and yield the port. They map a name to its addresses, or to another name."""

    def handle(sent, client, _):
        query = dns.message.from_wire(sent[0])
        response, [asked] = dns.message.make_response(query), query.question
        name, kind = str(asked.name)[:-1], dns.rdatatype.to_text(asked.rdtype)
        while isinstance(alias := records.get(name), str):
            response.answer.append(dns.rrset.from_text(f"{name}.", 0, "IN", "CNAME", f"{alias}."))
            name = alias
        if name not in records:
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif found := [one for one in records[name] if kind == ("AAAA" if ":" in one else "A")]:
            response.answer.append(dns.rrset.from_text(f"{name}.", 0, "IN", kind, *found))
        sent[1].sendto(response.to_wire(), client)

    return _running(socketserver.UDPServer(at, handle))


def server_context(directory, *hosts):
    """Return TLS settings with a self-signed certificate, which is then in `directory`/ca.pem."""
    pem = certificate(*hosts)
    directory.mkdir(exist_ok=True)
    (directory / "ca.pem").write_bytes(pem.partition(b"-----BEGIN PRIVATE")[0])
    (directory / "both.pem").write_bytes(pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "both.pem")
    return context


def fetch(address, host, path, *, secure, roots="", method="GET", headers=()):
    """Return status, headers and body. Without `roots`, any certificate will do."""
    with contextlib.closing(http.client.HTTPConnection(host)) as connection:
        connection.sock = socket.create_connection(address, 30)
        if secure:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            if roots:
                context.load_verify_locations(cadata=roots)
            else:
                context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
        connection.request(method, path, headers=dict(headers))
        response = connection.getresponse()
        return response.status, response.headers, response.read()


class Zone(NamedTuple):
    mode: str
    always_https: bool


class Cdn:
    """Behaves as Cloudflare's manual describes its encryption modes and "Always Use HTTPS".

    `zones` has the settings by host name. In the mode STRICT, it trusts only `roots`.
    """

    def __init__(self, zones, origin, roots, ports=(80, 443)):
        self.zones, self._origin, self._roots, self._ports = zones, origin, roots, ports

    def answer(self, request):
        host = request.headers["Host"]
        zone = self.zones[host]
        if zone.always_https and not request.is_secure:
            return 301, "", {"Location": f"https://{host}{request.path}"}
        secure = request.is_secure and zone.mode != FLEXIBLE
        try:
            status, headers, body = fetch(
                (self._origin, self._ports[secure]),
                host,
                request.path,
                secure=secure,
                roots=self._roots if zone.mode == STRICT else "",
                method=request.method,
                headers={"X-Forwarded-Proto": "https" if request.is_secure else "http"},
            )
        except ssl.SSLCertVerificationError:
            return 526, "Invalid SSL certificate", {}
        except ssl.SSLError:
            return 525, "SSL handshake failed", {}
        except ConnectionRefusedError:
            return 521, "Web server is down", {}
        except (OSError, http.client.HTTPException):
            return 520, "Web server returns an unknown error", {}
        return status, body.decode(), {"Location": to} if (to := headers["Location"]) else {}
