"""Tries each option with each form of route, as a default and by name, with the real HAProxy."""

import asyncio
import base64
import contextlib
import gzip
import json
import tempfile
from collections.abc import Callable, Iterator, Mapping
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from common.crypto.der import from_pem
from common.model import proxy_network
from common.model.base import Object
from common.model.route_label import normalize_host
from common.model.secret import Config, ConfigSpec, Secret, SecretSpec
from common.model.service import RouteMaintenance
from common.protocol import route_options
from lab.api import wait_until
from lab.routes import certificate
from manager.routes import maintenance, status, validation
from manager.routes.listing import service_routes
from manager.store.view import Tx
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from tests.support.lab.matrices import split_cases
from tests.support.local_proxy import Answer, LocalProxy, echo_server, routed
from worker.proxy import haproxy_state
from worker.proxy.maintenance_rules import DEFAULT_PAGE


class Form(NamedTuple):
    routes: str  # without ports; the last one is tried
    url: str  # as a client sends it

    @property
    def host(self) -> str:
        return self.routes.split(",")[-1].partition("/")[0]

    @property
    def path(self) -> str:
        return self.routes.split(",")[-1].removeprefix(self.host)


FORMS = [
    Form("a.test", "a.test"),
    Form("A.test./Deep/v1.0", "a.TEST.:80/Deep/v1.0"),
    Form("a.test,*.a.test", "x.a.test"),
    Form("a.test,*.a.test/app", "x.a.test/app"),
    Form("a.test/app,x.a.test/app,x.a.test/app/v2", "x.a.test/app/v2"),
    Form("Bücher.test/app", "xn--bcher-kva.test/app"),
    Form("xn--bcher-kva.test,*.bücher.test", "xn--fa-hia.xn--bcher-kva.test"),
]
PEM = certificate("a.test", "*.a.test", "xn--bcher-kva.test", "*.xn--bcher-kva.test", "near.test")
STORED = (
    build.cluster(),
    Secret(id="tls", spec=SecretSpec(name="tls", data=PEM)),
    Secret(id="login", spec=SecretSpec(name="login", data=b"a:b")),
    Config(id="sorry", spec=ConfigSpec(name="sorry", data=b"Sorry")),
)
LOGIN = {"Authorization": f"Basic {base64.b64encode(b'a:b').decode()}"}


class _Task(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if "hang" in self.headers:
            self.rfile.read(1)
            return
        body = json.dumps({"path": self.path}).encode()
        self.send_response_only(200 + self.path.endswith("/health"))
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    protocol_version = "HTTP/1.1"


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with echo_server(_Task) as number:
        yield number


@pytest.fixture
def proxy(haproxy: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalProxy]:
    with tempfile.TemporaryDirectory() as directory:  # a socket's path must be short
        made = LocalProxy(Path(directory), haproxy)
        monkeypatch.setattr(proxy_network, "PORTS", made.ports)
        try:
            made.put(*STORED)
            yield made
        finally:
            made.stop()


class Site:
    """A service with the routes of a form, and with near.test, which has no name."""

    def __init__(self, proxy: LocalProxy, port: int, form: Form, *, is_named: bool) -> None:
        self.proxy, self.form, self.is_named = proxy, form, is_named
        listed = ["x=" * is_named + route for route in form.routes.split(",")]
        self._routes = ",".join(f"{route}:{port}" for route in (*listed, "near.test"))
        self.service = routed("web", {"": self._routes})

    def deploy(self, **options: str) -> None:
        labels = {"x." * self.is_named + name: text for name, text in options.items()}
        self.service = routed("web", {"": self._routes} | labels)
        validation.check_routes(stored(self.service).view(), [self.service])
        self.proxy.put(self.service)

    def get(self, headers: Mapping[str, str] | None = None, *, secure: bool = False) -> Answer:
        host, slash, path = self.form.url.partition("/")
        url = f"https://{self.host}{slash}{path}" if secure else self.form.url
        return self.proxy.get(f"{url}/page", {"Host": host, **(headers or {})})

    @property
    def host(self) -> str:
        return normalize_host(self.form.url.partition("/")[0].partition(":")[0])

    def check_near(self, has_option: Callable[[Answer], object], **headers: str) -> None:
        """Check that a default reaches near.test, and that an option by name does not."""
        assert bool(has_option(self.proxy.get("near.test", headers))) != self.is_named

    def checked_statuses(self) -> set[int]:
        """Return what the leader's checks get from the routes of the form."""
        view = stored(self.service).view()
        listed = [route for route in service_routes(self.service) if route.host != "near.test"]
        checks = status.route_statuses(view, listed)
        return {asyncio.run(status.probe_route(view, "127.0.0.1", one)).status for one in checks}

    @contextlib.contextmanager
    def closed(self, host: str, *allow: str) -> Iterator[None]:
        def begin(tx: Tx) -> RouteMaintenance:
            return maintenance.begin(tx, normalize_host(host), allow)

        made = asyncio.run(stored(self.service).update(begin))
        self.proxy.put(made)
        yield
        self.proxy.put(made, removed=True)


def stored(*objects: Object):
    store = memory_store()
    asyncio.run(store.update(lambda tx: list(map(tx.put, (*STORED, *objects)))))
    return store


def try_cert(site: Site) -> None:
    site.deploy(cert="tls")
    assert site.proxy.certificate(site.host) == from_pem(PEM)
    assert site.get().headers["Location"] == f"https://{site.host}{site.form.path}/page"
    assert site.get(secure=True).status == 200
    assert site.checked_statuses() == {200}
    site.check_near(lambda answer: answer.status == 308)


def try_redirect(site: Site) -> None:
    site.deploy(redirect="straße.test,*.old.test")
    first = normalize_host(site.form.routes.split(",")[0].partition("/")[0])
    for host in ("xn--strae-oqa.test", "x.old.test"):
        assert site.proxy.get(f"{host}/a?b").headers["Location"] == f"http://{first}/a?b"
    assert site.get().status == 200


def try_strip(site: Site) -> None:
    if site.form.path:
        site.deploy(strip="on")
    assert site.get().seen["path"] == "/page"


def try_page(site: Site) -> None:
    site.deploy(page="sorry")
    with site.closed(site.form.host), site.closed("near.test"):
        assert site.get()[::2] == (503, b"Sorry")
        site.check_near(lambda answer: answer.body != DEFAULT_PAGE)
    with site.closed(site.form.host, "127.0.0.1/32"):
        assert site.get().status == 200


def try_password(site: Site) -> None:
    site.deploy(password="login")
    assert (site.get().status, site.get(LOGIN).status) == (401, 200)
    assert site.checked_statuses() == {200}
    site.check_near(lambda answer: answer.status == 401)


def try_timeout(site: Site) -> None:
    site.deploy(timeout="1s")
    assert site.get({"hang": "yes"}).status == 504


def try_check(site: Site) -> None:
    site.deploy(check="/health")
    assert site.checked_statuses() == {201}


def try_allow(site: Site) -> None:
    site.deploy(allow="192.0.2.1")
    assert (site.get().status, site.checked_statuses()) == (403, {200})
    site.check_near(lambda answer: answer.status == 403)
    site.deploy(allow="127.0.0.1")
    assert site.get().status == 200


def try_rate_limit(site: Site) -> None:
    site.deploy(rate_limit="1/h")
    assert (site.get().status, site.get().status, site.checked_statuses()) == (200, 429, {200})
    site.check_near(lambda answer: answer.status == 429)


def try_sticky(site: Site) -> None:
    site.deploy(sticky="on")
    cookie = site.get().headers.get_all("Set-Cookie", [])[-1].partition(";")[0]
    assert "Set-Cookie" not in site.get({"Cookie": cookie}).headers
    site.check_near(lambda answer: "Set-Cookie" in answer.headers)


def try_protocol(site: Site) -> None:
    """The task speaks only HTTP/1.1, so the request fails if the option has an effect."""
    site.deploy(protocol="h2c")
    assert site.get().status in (502, 503)
    site.check_near(lambda answer: answer.status != 200)


def try_hsts(site: Site) -> None:
    site.deploy(cert="tls", hsts="1d")
    assert site.get(secure=True).headers["Strict-Transport-Security"] == "max-age=86400"


def try_compress(site: Site) -> None:
    site.deploy(compress="on")
    asked = {"Accept-Encoding": "gzip"}
    assert gzip.decompress(site.get(asked).body) == site.get().body
    site.check_near(lambda answer: "Content-Encoding" in answer.headers, **asked)


def try_log(site: Site) -> None:
    site.deploy(log="on")
    site.get({"X-Request-Id": "logged"})
    line = f'host="{site.host}" path="{site.form.path}/page" id="logged"'
    wait_until(lambda: line in site.proxy.log.read_text(), "the log", 30)


CASES = {f"{form.url}-{way}": (form, way) for form in FORMS for way in ("default", "named")}
# Together they have odd spellings, a wildcard, nested paths and an international name.
CASES_OF_CI = [
    "a.TEST.:80/Deep/v1.0-default",
    "x.a.test/app/v2-named",
    "xn--fa-hia.xn--bcher-kva.test-named",
]


@pytest.mark.parametrize("case", split_cases(CASES, in_ci=CASES_OF_CI))
def test_each_option_works(proxy: LocalProxy, port: int, case: str) -> None:
    form, way = CASES[case]
    site = Site(proxy, port, form, is_named=way == "named")
    for label in route_options.LABELS:
        globals()[f"try_{label.removeprefix(route_options.PREFIX)}"](site)


SPELLINGS = (
    *("/admin", "ADMIN", "%61dmin", "%2561dmin", "./admin", "x/../admin", "x/%2e%2e/admin"),
    *("x/..;/admin", "admin;x", "admin%2Fx", "admin\\x", "%2Fadmin", "admin%00", "admin%20"),
    *("admin/open/../x", "admin/open/%2e%2e/x", "admin/open/..%2fx"),
    *("x/%252e%252E/admin", "x%252f..%255cadmin", "x/.%252e/admin/%25"),
)
HARMLESS = (
    "wiki/cd%20..",
    "a%20.%20b",
    "100%25",
    "x/...",
    ".well-known/x",
    "x/%252ejs",
    "x?y=/../",
)


@pytest.mark.parametrize("host", ["a.test", "*.a.test"])
@pytest.mark.parametrize(
    ("option", "text", "refusal"), [("password", "login", 401), ("allow", "192.0.2.1", 403)]
)
def test_no_spelling_leads_past_a_protected_path_of_the_same_service(
    proxy: LocalProxy, port: int, host: str, option: str, text: str, refusal: int
) -> None:
    listed = f"site={host}:{port},admin={host}/admin:{port},site={host}/admin/open:{port}"
    name = host.replace("*", "x")
    for labels in ({f"admin.{option}": text}, {option: text, f"site.{option}": "off"}):
        proxy.put(routed("web", {"": listed} | labels))
        for path in ("admin", "admin/", "admin/x", "admin?x"):
            assert proxy.get(f"{name}/{path}").status == refusal
        for path in SPELLINGS:
            assert proxy.get(f"{name}/{path}").status == 400, path
        for path in ("", "administrator", "x/admin", "admin/open/x", *HARMLESS):
            assert proxy.get(f"{name}/{path}").status == 200, path


def test_no_spelling_leads_from_an_exact_host_past_its_wildcard(
    proxy: LocalProxy, port: int
) -> None:
    listed = f"x.a.test/app:{port},y.a.test:{port},admin=*.a.test/admin:{port}"
    proxy.put(routed("web", {"": listed, "admin.password": "login"}))
    urls = "x.a.test/admin", "x.a.test/app/../admin", "x.a.test/app/admin", "y.a.test/x/../admin"
    assert [proxy.get(url).status for url in urls] == [401, 400, 200, 200]


def test_no_spelling_leads_past_a_path_whose_secret_is_missing(
    proxy: LocalProxy, port: int
) -> None:
    listed = f"a.test:{port},admin=a.test/admin:{port}"
    proxy.put(routed("web", {"": listed, "admin.password": "missing"}))
    paths = "", "admin", "/admin", "x/../admin"
    assert [proxy.get(f"a.test/{path}").status for path in paths] == [200, 503, 400, 400]


def test_a_path_stays_protected_at_each_step_of_a_change(
    proxy: LocalProxy, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen, make_commands = set(), haproxy_state.commands_for_update

    def commands(*arguments: Any) -> Iterator[haproxy_state.HAProxyCommand]:
        for command in make_commands(*arguments):
            yield command
            seen.add(proxy.get("a.test/admin").status)

    whole = routed("web", {"": f"a.test:{port}", "password": "login"})
    part = routed("web", {"": f"a.test:{port},x=a.test/admin:{port}", "x.password": "login"})
    proxy.put(whole)
    monkeypatch.setattr(haproxy_state, "commands_for_update", commands)
    for service in (part, whole, part):
        proxy.put(service)
    proxy.put(part, removed=True)
    assert seen == {401, 404}


def test_each_password_opens_only_its_route_and_follows_its_secret(
    proxy: LocalProxy, port: int
) -> None:
    def statuses() -> list[int]:
        return [proxy.get(f"a.test/{path}", LOGIN).status for path in ("", "a", "b")]

    other = Secret(id="first", spec=SecretSpec(name="other", data=b"c:d"))
    listed = f"a.test:{port},a=a.test/a:{port},b=a.test/b:{port}"
    proxy.put(other, routed("web", {"": listed, "a.password": "login", "b.password": "other"}))
    assert statuses() == [200, 200, 401]
    rotated = Secret(id="second", spec=replace(other.spec, data=b"a:b"))
    proxy.put(rotated)
    assert statuses() == [200, 200, 200]
    proxy.put(rotated, removed=True)
    assert statuses() == [200, 200, 503]


def test_a_limit_by_name_has_its_own_count(proxy: LocalProxy, port: int) -> None:
    listed = f"a.test:{port},x=b.test:{port},x=c.test:{port},y=d.test:{port}"
    labels = {"rate_limit": "1/h", "x.rate_limit": "1/h", "y.log": "off"}
    proxy.put(routed("web", {"": listed} | labels))
    assert [proxy.get(f"{name}.test").status for name in "abcd"] == [200, 200, 429, 429]


def test_a_maintenance_covers_the_paths_that_a_wildcard_serves(
    proxy: LocalProxy, port: int
) -> None:
    site = Site(proxy, port, Form("*.a.test,x.a.test/app", "x.a.test"), is_named=False)
    site.deploy()
    with site.closed("x.a.test"):
        assert [proxy.get(url).status for url in ("x.a.test/app", "x.a.test")] == [503, 503]
        assert proxy.get("y.a.test").status == 200
    with site.closed("x.a.test", "127.0.0.1/32"):
        assert proxy.get("x.a.test").status == 200
    assert (proxy.get("x.a.test").status, proxy.loads) == (200, 1)
