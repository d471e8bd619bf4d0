"""Tries allowed addresses, rate limits and the like with the real HAProxy, on loopback."""

import asyncio
import base64
import contextlib
import gzip
import itertools
import random
import re
import socket
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping
from http.server import BaseHTTPRequestHandler
from ipaddress import ip_network
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.model import proxy_network, routes
from common.model.base import Object
from common.model.certificates import ACCOUNT_ID, PROBE_PATH, AcmeAccount
from common.model.secret import Secret, SecretSpec
from common.model.service import RouteMaintenance, Service
from lab.api import wait_until
from lab.routes import certificate
from manager.routes import proxy_service, status
from manager.routes.listing import service_routes
from tests.integration.routes.local_tasks import task_at
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from tests.support.local_proxy import PROGRAM, LocalProxy, echo_server, routed
from tests.support.ports import free_port
from worker.engine.logs.container_logs import LogLine, LogQuery
from worker.proxy import http_status_check
from worker.proxy.log_filter import drop_reload_messages

pytestmark = pytest.mark.skipif(not PROGRAM, reason="haproxy is missing")

ACCOUNT = AcmeAccount(id=ACCOUNT_ID, directory="https://acme.invalid", thumbprint="print")
PEM = certificate("*.a.test", "a.test")
TLS = Secret(id="tls", spec=SecretSpec(name="tls", data=PEM))
CDN = Service(
    id="proxy",
    spec=replace(proxy_service.SPEC, labels={"shoal.route.trusted": "127.0.0.1,198.51.100.0/24"}),
)
# Tasks that speak the other protocols. Each says which one the request has used.
TASKS = """\
defaults
  mode http
  timeout client 1m
frontend tasks
  bind 127.0.0.1:{h2c} proto h2
  bind 127.0.0.1:{https} ssl crt {pem} alpn http/1.1
  bind 127.0.0.1:{h2} ssl crt {pem} alpn h2
  bind 127.0.0.1:{grpc} proto h2
  http-request deny deny_status 500 if {{ dst_port {grpc} }} !METH_POST
  http-request return content-type text/plain lf-string "%[req.ver] %[ssl_fc_sni]"
"""


@pytest.fixture
def proxy(haproxy: Path) -> Iterator[LocalProxy]:
    with tempfile.TemporaryDirectory() as directory:  # a socket's path must be short
        made = LocalProxy(Path(directory), haproxy)
        try:
            made.put(build.cluster())
            yield made
        finally:
            made.stop()


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with echo_server() as number:
        yield number


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    directory = tmp_path_factory.mktemp("tasks")
    numbers = {name: free_port() for name in ("h2c", "https", "h2", "grpc")}
    (directory / "pem").write_bytes(PEM)
    (directory / "config").write_text(TASKS.format(pem=directory / "pem", **numbers))

    def listens() -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", numbers["grpc"])) == 0

    command = [str(PROGRAM), "-db", "-n", "100", "-f", str(directory / "config")]
    with subprocess.Popen(command) as process:
        try:
            wait_until(listens, "the tasks listen", 30)
            yield numbers
        finally:
            process.kill()


def visitor(addresses: str) -> dict[str, str]:
    return {"X-Forwarded-For": addresses}


def leaders_check(service: Service, *others: Object, number: int = 0) -> status.RouteStatus:
    async def check() -> status.RouteStatus:
        store = memory_store()
        await store.update(lambda tx: list(map(tx.put, (build.cluster(), service, *others))))
        route = status.route_statuses(store.view(), service_routes(service))[number]
        return await status.probe_route(store.view(), "127.0.0.1", route)

    return asyncio.run(check())


def test_tasks_learn_who_asks_for_which_host(proxy: LocalProxy, port: int) -> None:
    def seen(name: str, sent: Mapping[str, str]) -> list[str]:
        headers = proxy.get("a.test:8080", sent).seen["headers"]
        return [value for key, value in headers if key == name]

    proxy.put(routed("web", {"": f"a.test:{port}"}))
    forged = {"X-Real-IP": "192.0.2.1", "X-Forwarded-Host": "b.test"} | visitor("192.0.2.2")
    assert seen("x-real-ip", forged) == ["127.0.0.1"]
    assert seen("x-forwarded-host", forged) == ["a.test:8080"]
    [first], [second] = seen("x-request-id", {}), seen("x-request-id", {})
    assert first != second
    assert seen("x-request-id", {"X-Request-Id": "mine"}) == ["mine"]
    proxy.put(CDN)
    assert seen("x-real-ip", {}) == ["127.0.0.1"]
    assert seen("x-real-ip", {"X-Real-IP": "192.0.2.1"}) == ["192.0.2.1"]
    assert seen("x-real-ip", forged) == ["192.0.2.2"]
    assert seen("x-real-ip", visitor("192.0.2.1, 2001:db8::1, 198.51.100.7")) == ["2001:db8::1"]
    assert seen("x-forwarded-host", forged) == ["b.test"]
    assert seen("x-forwarded-host", {}) == ["a.test:8080"]


def test_only_allowed_addresses_get_in(proxy: LocalProxy, port: int) -> None:
    closed = routed("web", {"": f"a.test:{port}", "allow": "192.0.2.1"})
    proxy.put(ACCOUNT, closed, routed("near", {"": f"b.test:{port}", "allow": "127.0.0.0/9"}))
    assert proxy.get("b.test").status == 200
    poses = visitor("192.0.2.1"), {"X-Real-IP": "192.0.2.1"}, {"User-Agent": routes.PROBE_AGENT}
    digest = proxy.routes_of("web")[0].options.check_digest
    for headers in ({}, *poses, {routes.CHECK_HEADER: digest}):
        assert proxy.get("a.test", headers).status == 403
    assert proxy.get(f"a.test{PROBE_PATH}").body.decode() == ACCOUNT.probe_answer
    assert proxy.get(f"a.test{PROBE_PATH}/../../../admin").status == 403
    proxy.put(CDN)
    assert proxy.get("a.test", visitor("192.0.2.1")).status == 200
    assert proxy.get("a.test", visitor("::ffff:192.0.2.1")).status == 200
    for addresses in ("192.0.2.1, 192.0.2.2", "192.0.2.1, unknown", "c000:201::"):
        assert proxy.get("a.test", visitor(addresses) | {"X-Real-IP": "192.0.2.1"}).status == 403


def test_the_proxy_agrees_with_python_about_ranges(proxy: LocalProxy, port: int) -> None:
    rng = random.Random(1)
    proxy.put(CDN)
    for _ in range(12):
        sizes = (rng.choice((4, 16)) for _ in range(3))
        ranges = [ip_network((rng.randbytes(n), rng.randint(2, 8 * n)), False) for n in sizes]
        proxy.put(routed("web", {"": f"a.test:{port}", "allow": ",".join(map(str, ranges))}))
        for network in ranges:
            halves = network.supernet().subnets()
            for address in (half[end] for half in halves for end in (0, -1)):
                expected = 200 if any(address in each for each in ranges) else 403
                assert proxy.get("a.test", visitor(str(address))).status == expected, ranges
    assert proxy.loads == 2


def test_no_other_route_leads_to_a_restricted_path(proxy: LocalProxy, port: int) -> None:
    admin = routed("admin", {"": f"a.test/admin:{port}", "allow": "192.0.2.1"})
    proxy.put(admin, routed("web", {"": f"a.test:{port}"}))
    assert proxy.get("a.test/admin").status == 403
    for path in ("/admin", "ADMIN", "%61dmin", "x/../admin", "admin;x", "admin%2Fx"):
        assert proxy.get(f"a.test/{path}").status == 400
    assert proxy.get("a.test/other").status == 200


def test_each_client_has_its_own_limit(proxy: LocalProxy, port: int) -> None:
    def statuses(*addresses: str, host: str = "a.test") -> list[int]:
        return [proxy.get(host, visitor(address)).status for address in addresses]

    web = routed("web", {"": f"a.test:{port},b.test:{port}", "rate_limit": "2/h"})
    proxy.put(CDN, web, routed("other", {"": f"c.test:{port}", "rate_limit": "2/h"}))
    assert statuses(*["192.0.2.1"] * 3, "192.0.2.2") == [200, 200, 429, 200]
    assert proxy.get("b.test", visitor("192.0.2.1")).headers["Retry-After"] == "3600"
    assert statuses("192.0.2.1", host="c.test") == [200]
    assert statuses("fd00::1", "fd00::2", "fd00::3", "fd00:0:0:1::1") == [200, 200, 429, 200]
    proxy.put(routed("web", {"": f"a.test:{port}", "rate_limit": "1/s"}))
    wait_until(lambda: statuses("192.0.2.1", "192.0.2.1")[1] == 429, "the limit", 30)
    wait_until(lambda: statuses("192.0.2.1") == [200], "a client that keeps asking gets in", 30)


def test_the_leaders_check_passes_restrictions(
    proxy: LocalProxy, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proxy_network, "PORTS", proxy.ports)
    web = routed("web", {"": f"a.test:{port}", "allow": "192.0.2.1", "rate_limit": "1/h"})
    proxy.put(web)
    assert [leaders_check(web).status for _ in range(3)] == [200] * 3
    # The token of another service opens nothing, and a refusal says nothing about the tasks.
    assert leaders_check(replace(web, id="other")).answer == ""
    proxy.put(routed("web", {"": f"a.test:{port}", "allow": "127.0.0.1"}))
    assert "shoal-check" not in dict(proxy.get("a.test", {"Shoal-Check": "x"}).seen["headers"])


class _Files(BaseHTTPRequestHandler):
    """Answers with its address. Only the task at 127.0.0.2 has old.css."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        address = self.connection.getsockname()[0]
        body = address.encode() * int(self.headers.get("repeat", 1))
        is_missing = self.path == "/old.css" and address != "127.0.0.2"
        self.send_response_only(404 if is_missing else 200)
        self.send_header("Content-Type", self.headers.get("type", "text/plain"))
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(scope="module")
def files() -> Iterator[int]:
    number = free_port()
    with contextlib.ExitStack() as stack:
        for last in (1, 2, 3):
            stack.enter_context(echo_server(_Files, (f"127.0.0.{last}", number)))
        yield number


def test_a_visitor_stays_with_its_task(proxy: LocalProxy, files: int) -> None:
    web = routed("web", {"": f"a.test/app:{files}", "sticky": "on"})
    proxy.serving["web"] = [task_at(f"127.0.0.{last}", web) for last in (1, 2, 3)]
    proxy.put(web)
    first = proxy.get("a.test/app")
    cookie, _, attributes = first.headers["Set-Cookie"].partition("; ")
    assert (cookie.partition("=")[0], attributes) == ("shoal-task", "path=/app; HttpOnly")
    for _ in range(2):  # a new process has no more in common with this one than another node
        assert {proxy.get("a.test/app", {"Cookie": cookie}).body for _ in range(6)} == {first.body}
        proxy.put(anew=True)
    proxy.serving["web"] = [t for t in proxy.serving["web"] if t.id != first.body.decode()]
    proxy.put(web)
    moved = proxy.get("a.test/app", {"Cookie": cookie})
    assert moved.status == 200
    assert cookie not in moved.headers["Set-Cookie"]


def test_restrictions_hold_for_the_files_of_other_releases(proxy: LocalProxy, files: int) -> None:
    web = routed("web", {"": f"a.test:{files}", "allow": "192.0.2.1", "rate_limit": "4/h"})
    proxy.serving["web"] = [task_at("127.0.0.1", web), task_at("127.0.0.2", web, "old")]
    proxy.put(CDN, web)
    assert proxy.get("a.test/old.css", visitor("192.0.2.2")).status == 403
    statuses = [proxy.get("a.test/old.css", visitor("192.0.2.1")).status for _ in range(5)]
    assert statuses == [200, 200, 200, 200, 429]


def test_each_restriction_holds_during_a_maintenance_and_an_update(
    proxy: LocalProxy, files: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    labels = {"allow": "192.0.2.1,192.0.2.2", "password": "login", "sticky": "on"}
    web = routed("web", {"": f"a.test:{files}", "compress": "on", "log": "on"} | labels)
    login = Secret(id="login", spec=SecretSpec(name="login", data=b"a:b"))
    allow = ("192.0.2.1/32", "192.0.2.3/32")
    closed = RouteMaintenance(id="/a.test", host="a.test", stack="", allow=allow, token="key")
    proxy.serving["web"] = [task_at("127.0.0.1", web), task_at("127.0.0.2", web, "old")]
    proxy.put(ACCOUNT, CDN, login, web, closed)
    password = {"Authorization": f"Basic {base64.b64encode(login.spec.data).decode()}"}
    poses = {}, {routes.CHECK_HEADER: "key"}, {"User-Agent": routes.PROBE_AGENT}
    for path, pose in itertools.product(("", "app.css"), poses):
        for sent, expected in (({}, [401, 401, 403, 403]), (password, [200, 503, 403, 403])):
            visitors = (visitor(f"192.0.2.{last}") | sent | pose for last in (1, 2, 3, 4))
            assert [proxy.get(f"a.test/{path}", each).status for each in visitors] == expected
    for _ in range(2):
        assert proxy.get("a.test/old.css", visitor("192.0.2.1") | password).body == b"127.0.0.2"
    assert proxy.get("a.test", password | {routes.MAINTENANCE_HEADER: "key"}).status == 403
    assert proxy.get(f"a.test{PROBE_PATH}").body.decode() == ACCOUNT.probe_answer
    monkeypatch.setattr(proxy_network, "PORTS", proxy.ports)
    assert leaders_check(web, login, closed).status == 200


def test_text_is_compressed_but_no_event_stream(proxy: LocalProxy, files: int) -> None:
    asked = {"Accept-Encoding": "gzip", "repeat": "500"}
    web = routed("web", {"": f"a.test:{files}", "compress": "on"})
    proxy.put(web, routed("plain", {"": f"b.test:{files}", "timeout": "1m"}))
    page = proxy.get("a.test", asked | {"type": "text/html; charset=utf-8"})
    assert gzip.decompress(page.body) == b"127.0.0.1" * 500
    for kind in ("text/event-stream", "image/png"):
        assert "Content-Encoding" not in proxy.get("a.test", asked | {"type": kind}).headers
    assert "Content-Encoding" not in proxy.get("b.test", asked).headers


def test_hsts_is_sent_by_https_only(proxy: LocalProxy, port: int) -> None:
    labels = {"": f"a.test:{port}", "redirect": "www.a.test", "hsts": "1d"}
    proxy.put(routed("web", labels))
    assert "Strict-Transport-Security" not in proxy.get("a.test").headers
    proxy.put(TLS, routed("web", labels | {"cert": "tls"}))
    for host in ("a.test", "www.a.test"):
        assert proxy.get(f"https://{host}").headers["Strict-Transport-Security"] == "max-age=86400"


def test_the_log_has_chosen_and_failed_requests(proxy: LocalProxy, port: int) -> None:
    proxy.put(
        routed("all", {"": f"all.test:{port}", "log": "on"}),
        routed("slow", {"": f"slow.test:{port}", "log": "50ms"}),
        routed("quick", {"": f"quick.test:{port}", "log": "1h"}),
        routed("plain", {"": f"plain.test:{port}"}),
        routed("closed", {"": f"closed.test:{port}", "allow": "192.0.2.1"}),
    )
    for host in ("quick.test", "plain.test", "closed.test"):
        proxy.get(host)
    proxy.get("slow.test", {"sleep": "0.1"})
    proxy.get("all.test/a?token=x", {"X-Request-Id": 'a"b'})
    proxy.serving["plain"] = []
    proxy.put(routed("plain", {"": f"plain.test:{port}"}))
    proxy.get("plain.test")
    wait_until(lambda: "status=503" in proxy.log.read_text(), "the log", 30)
    text = proxy.log.read_text()
    lines = re.findall(r'status=(\d+) ms=\d+ .*client=127.0.0.1 .*host="(\w+)', text)
    assert sorted(lines) == [("200", "all"), ("200", "slow"), ("503", "plain")]
    assert r'path="/a" id="a\"b"' in text


def test_the_log_has_an_alert_only_for_a_route_that_lost_all_tasks(
    capfdbinary: pytest.CaptureFixture[bytes], proxy: LocalProxy, port: int
) -> None:
    async def read(_: LogQuery) -> AsyncIterator[LogLine]:
        for line in capfdbinary.readouterr().err.splitlines():
            yield LogLine(2, 0, line, (0, 0))

    async def alerts() -> list[bytes]:
        lines = drop_reload_messages(read, LogQuery(tail=-1))
        return [line.data async for line in lines if line.data.startswith(b"[ALERT]")]

    gone = routed("gone", {"": f"gone.test:{port}"})
    proxy.put(gone, routed("web", {"": f"a.test:{port}"}), anew=True)
    proxy.put(gone, removed=True)
    proxy.put(routed("web", {"": f"a.test:{port}", "sticky": "on"}))
    proxy.put(routed("web", {"": f"a.test:{port}"}))
    assert proxy.get("a.test").status == 200
    assert asyncio.run(alerts()) == []
    proxy.serving["web"] = []
    proxy.put(routed("web", {"": f"a.test:{port}"}))
    [alert] = asyncio.run(alerts())
    assert b"has no server available" in alert


@pytest.mark.parametrize(
    ("protocol", "task", "expected"),
    [
        ("h2c", "h2c", b"2.0"),
        ("grpc", "grpc", b"2.0"),
        ("https", "https", b"1.1 a.test"),
        ("https", "h2", b"2.0 a.test"),
        ("grpcs", "h2", b"2.0 a.test"),
    ],
)
def test_requests_and_checks_speak_the_protocol_of_the_task(
    proxy: LocalProxy,
    ports: Mapping[str, int],
    protocol: str,
    task: str,
    expected: bytes,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    web = routed("web", {"": f"a.test:{ports[task]}", "protocol": protocol})
    proxy.put(web)
    for _ in range(2):
        assert proxy.get("a.test", method="POST").body.startswith(expected)
        proxy.put(anew=True)
    monkeypatch.setattr(proxy_network, "PORTS", proxy.ports)
    assert leaders_check(web).status == 200
    kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
    monkeypatch.setattr(http_status_check, "socket_beside", lambda _: socket.socket(type=kind))
    [route] = proxy.routes_of("web")
    check = http_status_check.probe_task(0, route, route.servers[0], secure=False)
    assert asyncio.run(check).status == 200


def test_a_grpc_port_works_beside_an_http_port(
    proxy: LocalProxy, ports: Mapping[str, int], port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed = f"a.test:{port},rpc=a.test/pkg.Service:{ports['grpc']}"
    web = routed("web", {"": listed, "rpc.protocol": "grpc"})
    proxy.put(web)
    assert proxy.get("a.test").seen["port"] == port
    assert proxy.get("a.test/pkg.Service/Call", method="POST").body.startswith(b"2.0")
    monkeypatch.setattr(proxy_network, "PORTS", proxy.ports)
    assert [leaders_check(web, number=number).status for number in (0, 1)] == [200, 200]
    kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
    monkeypatch.setattr(http_status_check, "socket_beside", lambda _: socket.socket(type=kind))
    for route in proxy.routes_of("web"):
        check = http_status_check.probe_task(0, route, route.servers[0], secure=False)
        assert asyncio.run(check).status == 200


def test_old_tasks_keep_the_protocol_of_each_route(proxy: LocalProxy) -> None:
    old = routed("web", {"": "a.test:80,rpc=b.test:81", "rpc.protocol": "grpc"})
    listed = "a.test:80,x=b.test:82,x=renamed.test:81,x=new.test:83"
    new = routed("web", {"": listed, "x.protocol": "grpcs"})
    proxy.serving["web"] = [task_at("127.0.0.3", old, "old")]
    proxy.put(new)
    servers = [route.servers[0].partition(":")[2] for route in proxy.routes_of("web")]
    assert servers == ["80", "81:grpc", "81:grpc", "83:grpcs"]


def test_old_tasks_keep_their_protocol_during_a_release(
    proxy: LocalProxy, ports: Mapping[str, int], files: int
) -> None:
    old = routed("web", {"": f"a.test:{files}"})
    new = routed("web", {"": f"a.test:{ports['https']}", "protocol": "https"})
    proxy.serving["web"] = [task_at("127.0.0.1", new), task_at("127.0.0.3", old, "old")]
    proxy.put(new)
    assert {proxy.get("a.test").body for _ in range(6)} == {b"1.1 a.test", b"127.0.0.3"}
    assert {proxy.get("a.test/old.css").body for _ in range(6)} == {b"1.1 a.test"}
