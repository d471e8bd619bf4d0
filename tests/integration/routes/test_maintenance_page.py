"""Requests the page for maintenance and failures from the real HAProxy, on loopback."""

from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from ipaddress import ip_address, ip_network

import msgspec
import pytest
from msgspec.structs import replace

from common.model import routes
from common.model.certificates import CHALLENGE_PATH
from common.model.secret import Config, ConfigSpec
from common.model.service import RouteMaintenance, Service
from common.protocol.route_table import RouteEntry
from manager.routes import proxy_service
from manager.routes.error_page import PAGE_BYTES_MAX
from tests.support.local_proxy import PROGRAM, LocalProxy, echo_server, routed
from tests.support.ports import free_port
from worker.proxy.maintenance_rules import DEFAULT_PAGE

pytestmark = pytest.mark.skipif(PROGRAM is None, reason="haproxy is missing")

ODD = "\ufeff<p>100% %[src] %ci ${HTTP} \\n \"' # ; <<\r\n\n\tÜber 🐟\x01".encode()


def closed(host: str, *allow: str, stack: str = "") -> RouteMaintenance:
    return RouteMaintenance(id=f"{stack}/{host}", host=host, stack=stack, allow=allow, token="key")


def page(data: bytes, id: str = "first") -> Config:
    return Config(id=id, spec=ConfigSpec(name="sorry", data=data))


@pytest.fixture
def port() -> Iterator[int]:
    with echo_server() as number:
        yield number


@pytest.fixture
def proxy(tmp_path_factory, haproxy, port) -> Iterator[LocalProxy]:
    started = LocalProxy(tmp_path_factory.mktemp("p"), haproxy)
    started.put(routed("web", {"": f"a.test:{port},b.test:{port},*.c.test:{port}"}))
    yield started
    started.stop()


def test_only_the_host_gets_the_page_and_only_until_the_end(proxy: LocalProxy) -> None:
    proxy.put(closed("a.test"), closed("*.c.test"), closed("b.test", stack="earlier"))
    answer = proxy.get("a.test/app.css")
    assert (answer.status, answer.body) == (503, DEFAULT_PAGE)
    assert answer.headers["Retry-After"] == "120"
    assert answer.headers["Cache-Control"] == "no-store"
    assert proxy.get("A.test.:80", method="POST").status == 503
    assert proxy.get("x.c.test").status == 503
    assert proxy.get("b.test").status == 200
    proxy.put(closed("a.test"), removed=True)
    assert proxy.get("a.test").status == 200
    assert proxy.loads == 1


def test_only_the_routes_of_a_stopped_service_get_the_page(proxy: LocalProxy, port) -> None:
    api = routed("api", {"": f"a.test/api:{port},x.c.test/api:{port}"})
    proxy.put(replace(api, stopped_at=api.created_at))
    for host in ("a.test", "x.c.test"):
        answer = proxy.get(f"{host}/api")
        assert (answer.status, answer.body) == (503, DEFAULT_PAGE)
        assert proxy.get(host).status == 200
    proxy.put(api)
    assert proxy.get("a.test/api").status == 200


def test_status_checks_and_challenges_pass(proxy: LocalProxy) -> None:
    proxy.put(closed("a.test"))
    assert proxy.get("a.test", {routes.MAINTENANCE_HEADER: "key"}).status == 200
    assert proxy.get(f"a.test{CHALLENGE_PATH}{'t' * 43}").status == 200
    assert proxy.get("a.test", {routes.MAINTENANCE_HEADER: "wrong"}).status == 503
    assert proxy.get("a.test", {"User-Agent": routes.PROBE_AGENT}).status == 503
    assert proxy.get(f"a.test{CHALLENGE_PATH}../../admin").status == 503


def test_allowed_addresses_pass_and_only_a_trusted_proxy_names_others(proxy: LocalProxy) -> None:
    proxy.put(closed("a.test", "127.0.0.0/30"), closed("b.test", "192.0.2.1/32"))
    assert proxy.get("a.test").status == 200
    assert proxy.get("b.test", {"X-Forwarded-For": "192.0.2.1"}).status == 503
    spec = replace(proxy_service.SPEC, labels={"shoal.route.trusted": "127.0.0.1"})
    proxy.put(Service(id="proxy", spec=spec))
    assert proxy.get("a.test", {"X-Forwarded-For": "192.0.2.1"}).status == 503
    assert proxy.get("a.test", {"X-Forwarded-For": "unknown"}).status == 503
    assert proxy.get("b.test", {"X-Forwarded-For": "192.0.2.1, 192.0.2.2"}).status == 503
    for text in ("192.0.2.1/32", "10.64.0.0/10", "32.1.0.0/16", "2001:db8::/33", "0.0.0.0/0"):
        network = ip_network(text)
        proxy.put(closed("b.test", text))
        ends = int(network[0]) - 1, int(network[0]), int(network[-1]), int(network[-1]) + 1
        near = [type(network[0])(number % 2**network.max_prefixlen) for number in ends]
        for address in (*near, ip_address("2001:db8::1"), ip_address("32.1.13.184")):
            status = proxy.get("b.test", {"X-Forwarded-For": str(address)}).status
            assert (status == 200) == (address in network), (text, address)


def test_maintenance_and_the_label_read_addresses_alike(proxy: LocalProxy, port) -> None:
    spec = replace(proxy_service.SPEC, labels={"shoal.route.trusted": "127.0.0.1"})
    office = routed("office", {"": f"office.test:{port}", "allow": "192.0.2.0/24"})
    proxy.put(Service(id="proxy", spec=spec), office, closed("a.test", "192.0.2.0/24"))

    def statuses(address: str) -> list[int]:
        headers = {"X-Forwarded-For": address}
        return [proxy.get(host, headers).status for host in ("a.test", "office.test")]

    assert statuses("::ffff:192.0.2.1") == [200, 200]
    assert statuses("::ffff:192.0.3.1") == [503, 403]
    assert statuses("c000:201::") == [503, 403]
    # The list that both have shared stays for the label, and each has to let a visitor pass.
    proxy.put(closed("a.test"), closed("office.test", "192.0.2.1/32", "192.0.3.1/32"))
    assert statuses("192.0.2.1") == [503, 200]
    assert statuses("192.0.2.2") == [503, 503]
    assert statuses("192.0.3.1") == [503, 403]


def test_a_config_replaces_the_page_byte_for_byte(proxy: LocalProxy, port) -> None:
    labels = {"": f"dead.test:{free_port()},own.test:{port}", "page": "sorry", "timeout": "1s"}
    proxy.put(routed("shop", labels), page(ODD), closed("own.test"), closed("a.test"))
    assert proxy.get("own.test").body == ODD
    assert proxy.get("a.test").body == DEFAULT_PAGE
    largest = (ODD * 500).ljust(PAGE_BYTES_MAX)
    proxy.put(page(largest, "second"))
    assert proxy.get("own.test").body == largest
    late = proxy.get("own.test", {routes.MAINTENANCE_HEADER: "key", "sleep": "30"})
    assert (late.status, late.body) == (504, largest)
    loads = proxy.loads
    proxy.serving["shop"] = []
    proxy.put(routed("shop", labels))
    dead = proxy.get("dead.test")
    assert (dead.status, dead.body) == (503, largest)
    assert dead.headers["Retry-After"] is None
    assert proxy.loads == loads
    del labels["page"]
    proxy.put(routed("shop", labels))
    assert proxy.get("dead.test").body == DEFAULT_PAGE


class _HangsUp(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        pass


def test_a_task_that_hangs_up_gives_the_page(proxy: LocalProxy) -> None:
    with echo_server(_HangsUp) as port:
        own = routed("shop", {"": f"own.test:{port}", "page": "sorry"})
        proxy.put(own, page(ODD), routed("web", {"": f"a.test:{port}"}))
        for host, body in (("own.test", ODD), ("a.test", DEFAULT_PAGE)):
            answer = proxy.get(host)
            assert (answer.status, answer.body) == (502, body)


def test_a_node_that_knows_no_maintenance_gets_no_servers(proxy: LocalProxy) -> None:
    proxy.put(closed("a.test"))
    sent = msgspec.msgpack.encode(proxy.leader.snapshot.routes["web"])
    entries = msgspec.msgpack.decode(sent, type=list[RouteEntry])
    served = [entry.host for entry in entries if entry.servers]
    assert served == ["b.test", "*.c.test"]
