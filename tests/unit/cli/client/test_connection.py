"""Tests the command's HTTP client, with Python's own server and with raw bytes."""

import io
import socket
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cli.client.client import Client
from cli.client.connection import Response, TcpConnection, UnixConnection, read_response
from cli.client.errors import CliError, MalformedResponse
from tests.support.ports import free_port

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


def received(data: bytes, method: str = "GET") -> Response:
    """Return the response of a daemon that sends `data`, and closes the connection."""
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(data)
    with ours:
        return read_response(ours, method)


@settings(deadline=None, max_examples=30)
@given(st.lists(st.binary(min_size=1, max_size=20), max_size=3))
def test_a_body_is_complete_or_an_error(pieces: list[bytes]) -> None:
    """If the daemon ends during `shoal pull` or `shoal save`, the command must not succeed."""
    body = b"".join(pieces)
    chunks = b"".join(b"%X;a=b\r\n%b\r\n" % (len(piece), piece) for piece in pieces)
    sized = OK + b"content-LENGTH: %d\r\n\r\n" % len(body)
    for data in (CHUNKED + chunks + b"0\r\n", sized + body):
        assert received(data + b"\r\n").read() == body
        assert b"".join(received(data)) == body
        for cut in range(len(data)):
            for read in (list, lambda response: response.read(100)):
                with pytest.raises(MalformedResponse):
                    read(received(data[:cut]))


@pytest.mark.parametrize(
    ("method", "data", "body"),
    [
        ("GET", b"HTTP/1.0 200 OK\r\n\r\nuntil the end", b"until the end"),
        ("GET", b"HTTP/1.1 100 Continue\r\n\r\n" + OK + b"Content-Length: 1\r\n\r\na", b"a"),
        ("HEAD", OK + b"Content-Length: 7\r\n\r\n", b""),
        ("POST", b"HTTP/1.1 304\r\nTransfer-Encoding: chunked\r\n\r\n", b""),
    ],
)
def test_the_end_of_a_body_is_found(method: str, data: bytes, body: bytes) -> None:
    assert received(data, method).read() == body


@pytest.mark.parametrize(
    "data",
    [
        b"SSH-2.0-OpenSSH\r\n",
        OK + b"Content-Length: -1\r\n\r\n",
        OK + b"Content-Length: 1f\r\n\r\n",
        OK + b"A: b\r\n" * 101 + b"\r\n",
        CHUNKED + b"1\r\nax!\r\n0\r\n\r\n",
    ],
)
def test_other_protocols_are_errors(data: bytes) -> None:
    with pytest.raises(MalformedResponse):
        received(data).read()


def test_a_line_is_returned_before_the_next_one_arrives() -> None:
    ours, theirs = socket.socketpair()
    ours.settimeout(60)
    with theirs:
        theirs.sendall(CHUNKED + b"ffffff\r\na\n")
        with read_response(ours, "GET") as response:
            response.disable_timeout()
            assert ours.gettimeout() is None
            assert next(response) == b"a\n"
        assert theirs.recv(1) == b""


class Echo(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        size = self.headers["Content-Length"]
        body = b"" if size is None else self.rfile.read(int(size))
        while size is None and not body.endswith(b"0\r\n\r\n"):
            body += self.rfile.readline()
        self.send_response_only(201)
        self.send_header("Asked", f"{self.headers['Host']} {self.headers['Transfer-Encoding']}")
        self.end_headers()
        self.wfile.write(body)


@pytest.mark.parametrize(
    ("body", "encoding", "sent"),
    [
        (None, None, b""),
        (b"abc", None, b"abc"),
        (io.BytesIO(b"a\nb"), "chunked", b"3\r\na\nb\r\n0\r\n\r\n"),
        ([b"a", b"", b"b" * 10], "chunked", b"1\r\na\r\na\r\nbbbbbbbbbb\r\n0\r\n\r\n"),
    ],
)
def test_bodies_are_sent_with_their_size_or_in_chunks(body, encoding, sent) -> None:
    with HTTPServer(("127.0.0.1", 0), Echo) as server:
        serving = threading.Thread(target=server.handle_request, daemon=True)
        serving.start()
        response = TcpConnection("127.0.0.1", server.server_port, 60).request("POST", "/", {}, body)
        assert (response.status, response.read()) == (201, sent)
        assert response.headers["asked"] == f"127.0.0.1:{server.server_port} {encoding}"
        serving.join()


def test_a_header_cannot_add_another() -> None:
    with pytest.raises(CliError, match="header Name must not"):
        UnixConnection("/none", 1).request("GET", "/", {"Name": "a\r\nOther: b"})


def test_the_kernel_watches_a_tcp_connection_and_a_closed_port_names_the_access() -> None:
    with socket.create_server(("127.0.0.1", free_port())) as server:
        host = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        with Client(host).dial() as sock:
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) < 60
    with pytest.raises(CliError, match=r"your certificate was revoked.*shoal access ls$"):
        Client(host, tls=ssl.create_default_context()).get("/info")


def test_a_quiet_build_has_no_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    ours, theirs = socket.socketpair()
    limits = []
    monkeypatch.setattr(UnixConnection, "connect", lambda self: limits.append(self.timeout) or ours)
    with theirs:
        theirs.sendall(CHUNKED + b"2\r\n{}\r\n0\r\n\r\n")
        assert list(Client("unix:///none").stream_json("POST", "/build", query={"q": True})) == [{}]
    assert limits == [None]


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (b"HTTP/1.1 500 No\r\nContent-Length: 8\r\n\r\nno space", "^no space$"),
        (b"", "closed the connection"),
    ],
)
def test_an_error_during_an_upload_is_shown(monkeypatch, answer: bytes, error: str) -> None:
    ours, theirs = socket.socketpair()
    monkeypatch.setattr(UnixConnection, "connect", lambda _: ours)

    def body():
        with theirs:
            theirs.sendall(answer)
        yield b"more"

    with pytest.raises(CliError, match=error):
        Client("unix:///none").open("POST", "/build", body=body())
