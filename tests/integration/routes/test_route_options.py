"""Gives the labels of routes to the real HAProxy, on loopback and without a cluster."""

import asyncio
import base64
import http.client
import itertools
import json
import random
import re
import socket
import tempfile
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from common.crypto.der import from_pem
from common.crypto.server_certificate import STAND_IN
from common.model import proxy_network, routes
from common.model.certificates import ACCOUNT_ID, PROBE_PATH, AcmeAccount, Certificate
from common.model.secret import Secret, SecretSpec
from common.model.service import Service
from common.probes import http_probe
from lab.routes import ask, certificate
from manager.routes import proxy_service, status
from manager.routes.listing import service_routes
from manager.routes.route_password import salted_hash
from tests.support.local_proxy import PROGRAM, LocalProxy, echo_server, routed
from tests.support.ports import free_port
from worker.proxy.haproxy_state import SPARE_MIN, SPECIAL

pytestmark = pytest.mark.skipif(not PROGRAM, reason="haproxy is missing")

ACCOUNT = AcmeAccount(id=ACCOUNT_ID, directory="https://acme.invalid", thumbprint="print")
PEM = certificate("*.a.test", "a.test")
TLS = Secret(id="tls", spec=SecretSpec(name="tls", data=PEM))


def password(id: str, text: str) -> Secret:
    return Secret(id=id, spec=SecretSpec(name="login", data=f"{text}\n".encode()))


def login(text: str) -> dict[str, str]:
    return {"Authorization": f"Basic {base64.b64encode(text.encode()).decode()}"}


def trusting(ranges: str) -> Service:
    spec = replace(proxy_service.SPEC, labels={"shoal.route.trusted": ranges})
    return Service(id="proxy", spec=spec)


@pytest.fixture
def proxy(haproxy: Path) -> Iterator[LocalProxy]:
    with tempfile.TemporaryDirectory() as directory:  # a socket's path must be short
        made = LocalProxy(Path(directory), haproxy)
        try:
            made.put()
            yield made
        finally:
            made.stop()


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with echo_server() as number:
        yield number


@pytest.fixture(scope="module")
def other() -> Iterator[int]:
    with echo_server() as number:
        yield number


def test_a_redirect_keeps_path_query_and_scheme(proxy: LocalProxy, port: int) -> None:
    def target(url: str) -> tuple[int, str]:
        answer = proxy.get(url)
        return answer.status, answer.headers["Location"]

    labels = {"": f"a.test:{port},b.a.test:{port}", "redirect": "www.a.test"}
    proxy.put(routed("web", labels))
    assert target("WWW.a.test:80/x/%2F?y=1&z") == (308, "http://a.test/x/%2F?y=1&z")
    assert target("www.a.test//b.test") == (308, "http://a.test//b.test")
    proxy.put(TLS, routed("web", labels | {"cert": "tls"}))
    assert target("a.test:80/x?y") == (308, "https://a.test/x?y")
    assert target("www.a.test/x?y") == (308, "https://www.a.test/x?y")
    assert target("https://www.a.test/x?y") == (308, "https://a.test/x?y")
    assert (proxy.get("https://a.test/").status, proxy.loads) == (200, 1)


def test_an_exact_host_wins_over_a_wildcard(proxy: LocalProxy, port: int, other: int) -> None:
    wide = {"": f"*.a.test:{port},*.a.test/deep/path:{port}"}
    proxy.put(routed("wide", wide), routed("one", {"": f"x.a.test:{other},y.a.test/api:{other}"}))
    expected = {"z.a.test": port, "x.a.test/deep/path": other, "y.a.test/api": other}
    expected["y.a.test/else"] = port
    assert {url: proxy.get(url).seen["port"] for url in expected} == expected
    for url in ("a.test", "x.z.a.test", "za.test", "z.a.test.org", "test"):
        assert proxy.get(url).status == 404
    proxy.put(TLS, ACCOUNT, routed("wide", wide | {"cert": "tls"}))
    assert proxy.loads == 1
    for _ in range(2):
        assert proxy.get("z.a.test:80/b?c").headers["Location"] == "https://z.a.test/b?c"
        assert proxy.get("https://z.a.test/").seen["port"] == port
        assert proxy.certificate("z.a.test") == proxy.certificate("x.a.test") == from_pem(PEM)
        proxy.put(anew=True)
    proxy.put(routed("wide", wide), removed=True)
    assert (proxy.get("z.a.test").status, proxy.certificate("z.a.test")) == (404, b"")


def test_the_path_is_stripped(proxy: LocalProxy, port: int) -> None:
    proxy.put(routed("api", {"": f"a.test/v1.0/api:{port},b.test:{port}", "strip": "on"}))
    for rest in ("", "/", "?q=/v1.0/api", "/v1.0/api/x", "/a;b;/v1.0/api;c%2F?d", "/x" * 30_000):
        seen = proxy.get(f"a.test/v1.0/api{rest}", {"X-Forwarded-Prefix": "/forged"}).seen
        assert seen["path"] == f"/{rest.removeprefix('/')}"
        assert [v for name, v in seen["headers"] if name == "x-forwarded-prefix"] == ["/v1.0/api"]
    assert proxy.get("b.test/v1.0/api").seen["path"] == "/v1.0/api"


def test_only_the_current_password_opens_a_route(proxy: LocalProxy, port: int) -> None:
    first, second = password("one", "ann:pä ss:#%[x]"), password("two", "ann:new")
    proxy.put(ACCOUNT, first, routed("web", {"": f"a.test:{port}", "password": "login"}))
    for _ in range(2):
        wrong = [{}, login("ann:"), login("bob:pä ss:#%[x]"), {"Authorization": "Basic"}]
        for headers in (*wrong, {"Authorization": f"Basic {salted_hash(first)}"}):
            answer = proxy.get("a.test", headers)
            assert (answer.status, answer.headers["WWW-Authenticate"][:5]) == (401, "Basic")
        assert "authorization" not in dict(
            proxy.get("a.test", login("ann:pä ss:#%[x]")).seen["headers"]
        )
        assert proxy.get(f"a.test{PROBE_PATH}").body.decode() == ACCOUNT.probe_answer
        assert proxy.get(f"a.test{PROBE_PATH}/../../../admin").status == 401
        assert salted_hash(first).encode() not in msgspec.msgpack.encode(proxy.state)
        proxy.put(anew=True)
    proxy.put(second)
    assert proxy.get("a.test", login("ann:pä ss:#%[x]")).status == 401
    assert proxy.get("a.test", login("ann:new")).status == 200
    proxy.put(password("three", "no colon"))
    assert proxy.get("a.test").status == 503
    proxy.put(password("three", "no colon"), removed=True)
    assert proxy.get("a.test").status == 503


def test_a_silent_task_gets_the_timeout_of_its_route(proxy: LocalProxy, port: int) -> None:
    short = routed("short", {"": f"a.test:{port}", "timeout": "1s"})
    proxy.put(short, routed("long", {"": f"b.test:{port}", "timeout": "1h"}))
    assert proxy.get("a.test", {"sleep": "20"}).status == 504
    assert proxy.get("b.test", {"sleep": "1.2"}).status == 200


def test_the_challenge_is_answered_on_443_before_the_first_certificate(
    proxy: LocalProxy, port: int
) -> None:
    own = routed("own", {"": f"a.test:{port}", "cert": "tls"})
    proxy.put(TLS, own, routed("web", {"": f"b.test:{port}", "redirect": "www.b.test"}))
    assert proxy.certificate("b.test") == b""
    proxy.put(ACCOUNT)
    for host in ("b.test", "www.b.test"):
        assert proxy.get(f"https://{host}{PROBE_PATH}").body.decode() == ACCOUNT.probe_answer
        assert STAND_IN.encode() in proxy.certificate(host)
        proxy.put(anew=True)
    assert (proxy.get("b.test").status, proxy.certificate("c.test")) == (200, b"")
    chain, begin, key = certificate("b.test").decode().partition("-----BEGIN PRIVATE")
    proxy.put(Certificate(id="b.test", chain=chain, key=begin + key))
    assert proxy.certificate("b.test") == from_pem(chain.encode())
    assert proxy.get("b.test").status == 308


def test_the_leader_tries_each_kind_of_route(
    proxy: LocalProxy, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer(service: Service, text: str = "", *, secure: bool = False) -> str:
        [route] = service_routes(service)
        shown = status.RouteStatus(
            name=route.name, host=route.host, path="", port=route.port, service="", service_id="",
            tasks=1, proxies=1, answer="",
        )  # fmt: skip
        header = f"Authorization: {login(text)['Authorization']}\r\n"
        return asyncio.run(status._ask("127.0.0.1", shown, header, secure=secure)).answer

    wide = routed("wide", {"": f"*.a.test:{port}"})
    dead = routed("dead", {"": f"b.test:{free_port()}", "password": "login"})
    proxy.put(ACCOUNT, password("one", "a:b"), wide, dead)
    monkeypatch.setattr(proxy_network, "PORTS", proxy.ports)
    assert (answer(wide), answer(dead), answer(dead, "a:b")) == ("http", "http", routes.NO_TASK)
    with pytest.raises(OSError, match="no certificate yet"):
        answer(dead, secure=True)
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        at = hanging.getsockname()[1]
        hung = routed("hung", {"": f"c.test:{at}"})
        limited = routed("limited", {"": f"d.test:{at}", "timeout": "1s"})
        proxy.put(hung, limited)
        assert not asyncio.run(status.proxy_hangs("127.0.0.1"))
        assert answer(limited) == routes.NO_RESPONSE
        monkeypatch.setattr(http_probe, "RESPONSE_S", 0.2)
        monkeypatch.setattr(status, "PROXY_S", 1.0)
        assert answer(hung) == routes.NO_RESPONSE
        monkeypatch.setattr(proxy_network, "PORTS", (at, at))
        assert asyncio.run(status.proxy_hangs("127.0.0.1"))


def test_a_load_balancer_needs_no_host_name(proxy: LocalProxy, port: int) -> None:
    proxy.put(routed("web", {"": f"a.test:{port}"}))
    for host in ("", "127.0.0.1", "[::1]:80", "unknown.test"):
        assert proxy.get(f"{host}{routes.HEALTH_PATH}").body == b"OK\n"
        assert proxy.get(f"{host}/").status == 404
    assert proxy.get(f"a.test{routes.HEALTH_PATH}").seen["path"] == routes.HEALTH_PATH


@pytest.mark.parametrize("trusted", ["", "192.0.2.0/24", "127.0.0.1"])
def test_no_spelling_of_a_forwarded_header_is_forged(
    proxy: LocalProxy, port: int, trusted: str
) -> None:
    many = (f"10.{n // 256}.{n % 256}.0/24,2001:db8:{n}::/48" for n in range(249))
    proxy.put(routed("web", {"": f"a.test:{port}"}), trusting(trusted))
    proxy.put(trusting(",".join((trusted, *many))) if trusted else TLS)
    usual = ("X-Forwarded-For", "X-Forwarded-Host", "X-Real-IP", "Forwarded", "Forwarded-For")
    kept = {"api_key", "x.trace", "x-real-ipsum", "x-forwardedness"}
    for name in usual:
        first, *rest = name.split("-")
        spellings = [
            first + "".join(map(str.__add__, marks, rest))
            for marks in itertools.product("-_.~", repeat=len(rest))
        ]
        sent = dict.fromkeys((*spellings, *map(str.swapcase, spellings), *kept), "forged")
        seen = proxy.get("a.test", sent).seen["headers"]
        passed = {name for name, value in seen if value == "forged"}
        stays = trusted == "127.0.0.1" and name != "X-Real-IP"  # that one is always an address
        assert passed == kept | ({name.lower()} if stays else set())


def _http2(proxy: LocalProxy, headers: dict[str, str]) -> bytes:
    """Return the response's block of headers. HAProxy writes their values without compression."""

    def frame(kind: int, flags: int, stream: int, data: bytes = b"") -> bytes:
        return len(data).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + data

    def string(text: str) -> bytes:  # RFC 7541, 5.2
        more = len(text) - 127
        length = [len(text)] if more < 0 else [127, more & 127 | 128, more >> 7]
        return bytes(length) + text.encode()

    start = {":method": "GET", ":scheme": "https", ":authority": "a.test", ":path": "/"}
    block = b"".join(b"\0" + string(k) + string(v) for k, v in (start | headers).items())
    first, *rest = (block[at : at + 16384] for at in range(0, len(block), 16384))
    sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0) + frame(1, 1, 1, first)
    sent += b"".join(frame(9, 0, 1, part) for part in rest) + frame(9, 4, 1)
    with proxy.connect("a.test", secure=True, protocol="h2") as connection:
        connection.sendall(sent)
        with connection.makefile("rb") as reader:
            block = b""
            while True:
                head = reader.read(9)
                data = reader.read(int.from_bytes(head[:3]))
                assert head[3] not in (3, 7), f"the stream was reset: {data!r}"
                block += data * (head[3] in (1, 9))
                if head[3] in (1, 9) and head[4] & 4:
                    return block


@pytest.mark.parametrize(("count", "size"), [(16, 4096), (900, 72)])
def test_headers_of_64_kb_pass_in_both_directions(
    proxy: LocalProxy, port: int, count: int, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http.client, "_MAXHEADERS", 2000)
    proxy.put(TLS, routed("web", {"": f"a.test:{port}", "cert": "tls"}))
    sent = {f"h{n:03}": "x" * (size - 8) for n in range(count)} | {"cookies": f"{count} {size}"}
    answer = proxy.get("https://a.test/", sent)
    assert sent.items() <= dict(answer.seen["headers"]).items()
    assert len(answer.headers.get_all("Set-Cookie", [])) == count
    assert len(re.findall(b"={%d}" % (size - 14), _http2(proxy, sent))) == count


@pytest.mark.parametrize("seed", range(3))
def test_after_any_changes_a_route_does_what_its_labels_say(
    proxy: LocalProxy, port: int, seed: int
) -> None:
    rng, text = random.Random(seed), "a:0"
    proxy.put(password("0", text))
    for step in range(1, 70):
        host = rng.choice(("x.a.test", "*.a.test"))
        labels = {"": f"{host}/api:{port}"}
        choices = ("strip", "on"), ("password", "login"), ("timeout", "9s"), ("redirect", "b.test")
        labels |= {k: v for k, v in choices[: 3 if "*" in host else 4] if rng.random() < 0.5}
        proxy.put(routed("web", labels))
        if rng.random() < 0.3:
            proxy.put(password(str(step), text := f"a:{step}"))
        assert proxy.get("x.a.test/api/b").status == (401 if "password" in labels else 200)
        path = proxy.get("x.a.test/api/b", login(text)).seen["path"]
        assert path == ("/b" if "strip" in labels else "/api/b")
        assert proxy.get("b.test").status == (308 if "redirect" in labels else 404)
    assert proxy.loads <= 1 + 2 * step // SPARE_MIN[SPECIAL]  # a step uses up to two backends


class _LateBody(BaseHTTPRequestHandler):
    """Answers HEAD with a body, which arrives only after the connection's next request."""

    protocol_version = "HTTP/1.1"
    owed = b""

    def do_GET(self) -> None:
        head, body = self.owed + b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n", b"body\n"
        self.owed = body if self.command == "HEAD" else b""
        self.wfile.write(head if self.owed else head + body)
        self.close_connection = False

    do_HEAD = do_GET


def test_a_body_in_the_response_to_head_reaches_no_other_request(proxy: LocalProxy) -> None:
    with echo_server(_LateBody) as port:
        proxy.put(routed("web", {"": f"a.test:{port}"}))
        with proxy.connect("a.test", secure=False) as connection:
            connection.sendall(b"HEAD / HTTP/1.1\r\nHost: a.test\r\n\r\n")
            assert connection.recv(1000).startswith(b"HTTP/1.1 200")
            assert ask(connection, "a.test")[:2] == (200, "body\n")


@pytest.mark.parametrize(
    ("site", "locked"),
    [("a.b.test", "a.b.test"), ("*.b.test", "*.b.test"), ("*.b.test", "a.b.test")],
)
def test_no_spelling_of_a_path_avoids_its_password(
    proxy: LocalProxy, port: int, site: str, locked: str
) -> None:
    admin = routed("admin", {"": f"{locked}/admin:{port}", "password": "login"})
    proxy.put(routed("web", {"": f"{site}:{port},{locked}/admin/open:{port}"}))
    proxy.put(password("one", "a:b"), admin)
    starts = "", "/", "./", "x/../", "x/%2e%2E/", "x/..;/", "%2f", "\\", ";a/", "admin/open/../../"
    names = "admin", "ADMIN", "%61dmin", "%2561dmin"
    ends = "", "/x", ";x", "%2Fx", "%5cx", "%20", "%00", "/%zz", "/../x", "/OPEN"
    for path in (start + name + end for start in starts for name in names for end in ends):
        assert proxy.get(f"a.b.test/{path}").status in (400, 401), path
    for path in ("", "administrator", "x//admin", "a%2Fb;c", "100%25", "admin/open", "?a=/../"):
        assert proxy.get(f"a.b.test/{path}").seen["path"] == f"/{path}"
    assert proxy.get("a.b.test/admin//x", login("a:b")).status == 200
    proxy.put(admin, removed=True)
    assert (proxy.get("a.b.test//admin").status, proxy.loads) == (200, 1)


@pytest.mark.parametrize("secure", [False, True])
def test_an_idle_connection_reaches_the_current_tasks_after_a_reload(
    proxy: LocalProxy, port: int, other: int, secure: bool
) -> None:
    cert = {"cert": "tls"} if secure else {}
    proxy.put(TLS, routed("web", {"": f"a.test:{port}", **cert}))
    with proxy.connect("a.test", secure=secure) as connection:
        sent = {"X-Request-Id": "same"}
        before = json.loads(ask(connection, "a.test", sent)[1])
        with proxy.old_process():
            proxy.put(routed("web", {"": f"a.test:{other}", **cert}))
            assert json.loads(ask(connection, "a.test", sent)[1]) == before | {"port": other}


def test_a_task_answers_the_challenges_for_its_own_certificate(
    proxy: LocalProxy, port: int
) -> None:
    own = routed("own", {"": f"a.test:{port},*.a.test:{port}", "cert": "tls"})
    proxy.put(ACCOUNT, TLS, own, routed("ordered", {"": f"b.test:{port},b.a.test:{port}"}))
    token = "t" * 43
    path = f"/.well-known/acme-challenge/{token}"
    for host in ("a.test", "x.a.test"):
        assert proxy.get(host + path).seen["path"] == path
    for host in ("b.test", "b.a.test", "unknown.test"):
        assert proxy.get(host + path).body == f"{token}.print".encode()


@pytest.mark.parametrize("host", ["a.key", "a.ocsp", "a.issuer", "a.sctl"])
def test_a_host_may_end_like_a_file_of_haproxy(proxy: LocalProxy, port: int, host: str) -> None:
    secret = Secret(id="tls", spec=SecretSpec(name="tls", data=certificate(host)))
    proxy.put(secret, routed("web", {"": f"{host}:{port}", "cert": "tls"}))
    assert (proxy.get(f"https://{host}").status, proxy.loads) == (200, 1)
