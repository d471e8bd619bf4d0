"""Asks the real HAProxy for the files of several releases, on loopback and without a cluster."""

import base64
import contextlib
import gzip
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.model.base import Annotations
from common.model.proxy_network import NETWORK_ID
from common.model.routes import PROBE_AGENT
from common.model.secret import Secret, SecretSpec
from common.model.task import NetworkAttachment, Task, TaskState
from lab.api import wait_until
from lab.routes import ask, certificate
from tests.support import build
from tests.support.local_proxy import PROGRAM, LocalProxy, echo_server, routed
from tests.support.ports import free_port

pytestmark = pytest.mark.skipif(not PROGRAM, reason="haproxy is missing")

PAGE = b"<!doctype html><title>app</title>"
DEAD = 19  # nothing listens at this task's address


class Release(BaseHTTPRequestHandler):
    """The task at 127.0.0.23 belongs to release 2, and has the files whose names begin with 2."""

    requests: list[tuple[str, str]]  # the path and the headers of each

    def do_GET(self) -> None:
        self.requests.append((self.path, str(self.headers).lower()))
        release = self.connection.getsockname()[0][-2]
        status, body, headers = 404, b"missing", {}
        if self.path.rpartition("/")[2].startswith(release) or self.path == "/":
            status, body = 200, release.encode()
        elif self.path.startswith("/spa/"):
            status, body = 200, PAGE
        if self.path.startswith("/spa/"):
            headers["Content-Type"] = "text/html; charset=utf-8"  # even for the right file
        if body == PAGE and "gzip" in self.headers.get("Accept-Encoding", ""):
            body, headers["Content-Encoding"] = gzip.compress(PAGE), "gzip"
        self.send_response_only(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body * (self.command != "HEAD"))

    do_HEAD = do_POST = do_DELETE = do_GET


class Site:
    """The service web. A task is named by the last number of its address."""

    def __init__(self, proxy: LocalProxy, port: int) -> None:
        self.proxy = proxy
        self.labels = {"": f"a.test:{port}"}
        self.port = port

    def put(self, *serving: int, lingering: int = 0, starting: int = 0) -> None:
        service = routed("web", self.labels)
        self.proxy.serving["web"] = [self._task(number) for number in serving]
        self.proxy.starting = [self._task(starting)] if starting else []
        self.proxy.leader.observe(service, removed=False)
        if lingering:
            assert self.proxy.leader.start_lingering([self._task(lingering)])
        self.proxy.put(service)
        Release.requests = []

    def _task(self, number: int) -> Task:
        release = build.service(image=f"release:{number // 10}")
        task = build.task(release, id=str(number), slot=number)
        here = NetworkAttachment(network_id=NETWORK_ID, addresses=(f"127.0.0.{number}/8",))
        return replace(
            task,
            service_id="web",
            spec_version=None,
            status=replace(task.status, state=TaskState.RUNNING),
            service_annotations=Annotations(labels=routed("web", self.labels).spec.labels),
            networks_attachments=(here,),
        )

    def bodies(self, url: str, headers: Mapping[str, str] | None = None) -> set[bytes]:
        """Request `url` many times at once, so that no order of the tasks can be relied on."""
        with ThreadPoolExecutor(4) as threads:
            return set(threads.map(lambda _: self.proxy.get(url, headers).body, range(16)))


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    number = free_port()
    with contextlib.ExitStack() as stack:
        for task in (11, 12, 13, 14, 21, 22, 23, 24, 31):
            stack.enter_context(echo_server(Release, (f"127.0.0.{task}", number)))
        yield number


@pytest.fixture
def site(haproxy: Path, port: int) -> Iterator[Site]:
    with tempfile.TemporaryDirectory() as directory:  # a socket's path must be short
        proxy = LocalProxy(Path(directory), haproxy)
        try:
            proxy.put()
            yield Site(proxy, port)
        finally:
            proxy.stop()


@pytest.mark.parametrize(
    "tasks", [(11, 21), (11, 12, 13, 14, 21), (11, 21, 22, 23, 24), (11, 12, 21, 22, 31)]
)
def test_each_release_that_serves_has_its_files(site: Site, tasks: tuple[int, ...]) -> None:
    site.put(*tasks)
    for release in {str(task // 10) for task in tasks}:
        assert site.bodies(f"a.test/assets/{release}-app.CSS?v=1") == {release.encode()}
        for _ in tasks:
            assert site.proxy.get(f"a.test/{release}.js", method="HEAD").status == 200
    missing = site.proxy.get("a.test/none.css")
    assert (missing.status, missing.body, site.proxy.loads) == (404, b"missing", 1)


def test_a_lingering_task_gets_only_the_files_that_others_lack(site: Site) -> None:
    site.put(21, lingering=11)
    for _ in range(2):
        assert site.bodies("a.test/") == site.bodies("a.test/2.css") == {b"2"}
        assert site.bodies("a.test/1.css") == {b"1"}
        site.proxy.put(anew=True)
    site.proxy.leader.end_lingering("11")
    site.put(21, 22)
    assert (site.proxy.get("a.test/1.css").status, len(Release.requests)) == (404, 1)


@pytest.mark.parametrize(
    ("method", "path", "headers"),
    [
        ("POST", "1.css", {}),
        ("DELETE", "1.css", {}),
        ("GET", "1.css", {"Content-Length": "1"}),
        ("GET", "1.css", {"Transfer-Encoding": "chunked"}),
        ("GET", "1.css", {"User-Agent": PROBE_AGENT}),
        ("GET", "1", {}),
        ("GET", "1.php?name=a.css", {}),
        ("GET", "1@example.com", {}),
    ],
)
def test_other_requests_are_sent_once(
    site: Site, method: str, path: str, headers: dict[str, str]
) -> None:
    site.put(21, lingering=11)
    assert (site.proxy.get(f"a.test/{path}", headers, method).status, len(Release.requests)) == (
        404,
        1,
    )


def test_a_task_that_has_ended_is_skipped(site: Site) -> None:
    site.put(21, 31, lingering=DEAD)
    assert site.bodies("a.test/2.css") == {b"2"}
    assert site.proxy.get("a.test/1.css").status == 404


def test_a_node_that_learns_late_of_a_new_task_still_finds_its_files(site: Site) -> None:
    site.put(11, starting=21)
    assert site.proxy.get("a.test/2.css").status == 404  # the task may be held back
    Release.requests = []
    with ThreadPoolExecutor(1) as thread:
        answer = thread.submit(site.proxy.get, "a.test/2.css")
        wait_until(lambda: Release.requests, "the old task is asked", 30)
        site.put(11, 21)
        assert answer.result().body == b"2"


def test_the_page_of_a_single_page_app_is_no_file(site: Site) -> None:
    site.put(21, lingering=11)
    for headers in ({}, {"Accept-Encoding": "gzip"}):
        assert site.bodies("a.test/spa/1.js", headers) == {b"1"}
        assert site.bodies("a.test/spa/2.js", headers) == {b"2"}
    assert site.proxy.get("a.test/spa/none.js").body == PAGE
    Release.requests = []
    assert site.proxy.get("a.test/spa/1.js", {"Accept": "text/html,*/*"}).body == PAGE
    assert len(Release.requests) == 1


def test_the_options_of_a_route_hold_for_each_release(site: Site) -> None:
    site.proxy.put(
        Secret(id="login", spec=SecretSpec(name="login", data=b"a:b")),
        Secret(id="tls", spec=SecretSpec(name="tls", data=certificate("*.a.test"))),
    )
    site.labels = {
        "": f"*.a.test/app:{site.port}",
        "strip": "on",
        "password": "login",
        "cert": "tls",
    }
    site.put(21, lingering=11)
    url = "https://x.a.test/app/1.css"
    assert (site.proxy.get(url).status, Release.requests) == (401, [])
    assert site.bodies(url, {"Authorization": f"Basic {base64.b64encode(b'a:b').decode()}"}) == {
        b"1"
    }
    for path, headers in Release.requests:
        forwarded = sorted(line for line in headers.splitlines() if line.startswith("x-forwarded"))
        assert [line.split()[1] for line in forwarded] == ["127.0.0.1", "x.a.test", "/app", "https"]
        assert (path, "authorization" in headers, "shoal" in headers) == ("/1.css", False, False)
    tls_port = site.proxy.ports[1]
    curl = ["curl", "-skZ", "--noproxy", "*", "--http2", "-u", "a:b", "-w", "%{http_version} "]
    curl += "--resolve", f"x.a.test:{tls_port}:127.0.0.1"
    curl.append(f"https://x.a.test:{tls_port}/app/1-[1-20].css")
    assert (
        sorted(subprocess.check_output(curl, text=True).replace(" ", "")) == ["1"] * 20 + ["2"] * 20
    )


def test_a_connection_is_kept_and_outlasts_a_reload(site: Site) -> None:
    site.put(21, lingering=11)
    with site.proxy.connect("a.test", secure=False) as connection:
        assert [ask(connection, f"a.test/{name}.css").text for name in "121"] == ["1", "2", "1"]
        with site.proxy.old_process():
            assert ask(connection, "a.test/1.css").text == "1"
