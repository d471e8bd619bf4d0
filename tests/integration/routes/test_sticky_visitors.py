"""Follows visitors over the sticky routes of a service, with the real HAProxy and Chromium."""

import contextlib
import json
import shutil
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

from common.model.secret import Secret, SecretSpec
from lab.routes import certificate
from tests.integration.routes.local_tasks import task_at
from tests.support.lab.matrices import split_cases
from tests.support.local_proxy import Answer, LocalProxy, echo_server, routed
from tests.support.ports import free_port

CHROMIUM = shutil.which("chromium")
needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="Debian's chromium is missing")
ADDRESSES = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
PEM = certificate("a.test", "*.a.test", "front.test", "a.github.io", "b.github.io")
TLS = Secret(id="tls", spec=SecretSpec(name="tls", data=PEM))


class _Task(BaseHTTPRequestHandler):
    """Answers with its address and the cookies that it got. It sets one of its own."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        seen = {"task": self.connection.getsockname()[0], "cookies": self.headers["Cookie"]}
        body = json.dumps(seen).encode()
        self.send_response_only(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        if origin := self.headers["Origin"]:
            self.send_header("Access-Control-Allow-Origin", origin)
            self.send_header("Access-Control-Allow-Credentials", "true")
            self.send_header("Set-Cookie", "own=1; Path=/; Secure; SameSite=None")
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(scope="module")
def ports() -> Iterator[tuple[int, int]]:
    numbers = free_port(), free_port()
    with contextlib.ExitStack() as stack:
        for address in ADDRESSES:
            for number in numbers:
                stack.enter_context(echo_server(_Task, (address, number)))
        yield numbers


@pytest.fixture
def proxy(haproxy: Path) -> Iterator[LocalProxy]:
    with tempfile.TemporaryDirectory() as directory:  # a socket's path must be short
        made = LocalProxy(Path(directory), haproxy)
        try:
            made.put(TLS)
            yield made
        finally:
            made.stop()


def deploy(proxy: LocalProxy, name: str, routes: str, without: str = "", **labels: str) -> None:
    service = routed(name, {"": routes, "sticky": "on"} | labels)
    proxy.serving[name] = [task_at(address, service) for address in ADDRESSES if address != without]
    proxy.put(service)


def cookies(answer: Answer) -> list[str]:
    """Return NAME=VALUE of the route's cookie, and then of the service's."""
    return [line.partition(";")[0] for line in answer.headers.get_all("Set-Cookie", [])]


def tasks(proxy: LocalProxy, cookie: str, *urls: str) -> set[str]:
    return {proxy.get(url, {"Cookie": cookie}).seen["task"] for url in urls for _ in range(3)}


@pytest.mark.parametrize("compress", ["off", "on"])
def test_one_cookie_holds_for_all_ports_and_paths(proxy, ports, compress):
    routes, urls = "a.test/app:{},a.test/hub:{}".format(*ports), ("a.test/app", "a.test/hub")
    deploy(proxy, "web", routes, compress=compress)
    first = proxy.get("a.test/app")
    task, (_, cookie) = first.seen["task"], cookies(first)
    assert first.headers.get_all("Cache-Control") == ["private"]
    for _ in range(2):  # a new process has no more in common with this one than another node
        assert tasks(proxy, f"a=b; shoal-task-00=00; {cookie}; c=d", *urls) == {task}
        proxy.put(anew=True)
    again = proxy.get("a.test/hub", {"Cookie": cookie})
    assert (cookies(again), again.headers["Cache-Control"]) == ([], None)
    deploy(proxy, "web", routes, without=task, compress=compress)
    moved = proxy.get("a.test/hub", {"Cookie": cookie})
    assert tasks(proxy, cookies(moved)[1], *urls) == {moved.seen["task"]} != {task}


def test_tasks_get_only_their_own_cookies(proxy, ports):
    deploy(proxy, "web", f"a.test:{ports[0]}")
    old, new = cookies(proxy.get("a.test"))
    for sent, expected in (
        (f"{old}; {new}; {new}", None),
        (f"{new}; a=1, 2; {new}; b={new}", f"a=1, 2; b={new}"),
        (f"a=1; {old}; {new}", "a=1"),
    ):
        assert proxy.get("a.test", {"Cookie": sent}).seen["cookies"] == expected


def test_a_cookie_of_the_last_release_keeps_its_task_and_then_holds_everywhere(proxy, ports):
    deploy(proxy, "web", "a.test:{},a.test/hub:{}".format(*ports))
    for _ in ADDRESSES:
        first = proxy.get("a.test")
        old = cookies(first)[0]
        assert old.startswith("shoal-task=")
        assert tasks(proxy, old, "a.test") == {first.seen["task"]}
        [new] = cookies(proxy.get("a.test", {"Cookie": old}))
        for _ in ADDRESSES:
            other = cookies(proxy.get("a.test/hub"))[0]
            assert tasks(proxy, f"{other}; {new}", "a.test/hub") == {first.seen["task"]}


def test_services_of_one_host_have_their_own_cookies(proxy, ports):
    deploy(proxy, "web", f"a.test:{ports[0]}")
    deploy(proxy, "api", f"a.test/api:{ports[0]}")
    web, api = (cookies(proxy.get(url))[1] for url in ("a.test", "a.test/api"))
    assert web.partition("=")[0] != api.partition("=")[0]
    assert tasks(proxy, web, "a.test/api") == set(ADDRESSES)


@contextlib.contextmanager
def browser(proxy: LocalProxy, profile: Path, *, blocks: bool = False) -> Iterator[Any]:
    """Yield a page of Chromium. `blocks` is its setting for third-party cookies."""
    (profile / "Default").mkdir()
    settings = {"profile": {"cookie_controls_mode": int(blocks)}}
    (profile / "Default/Preferences").write_text(json.dumps(settings))
    http, https = proxy.ports
    hosts = f"MAP *:80 127.0.0.1:{http}, MAP *:443 127.0.0.1:{https}, MAP * ~NOTFOUND"
    flags = ["--disable-background-networking", "--no-proxy-server", "--ignore-certificate-errors"]
    with pytest.importorskip("playwright.sync_api").sync_playwright() as started:
        context = started.chromium.launch_persistent_context(
            profile, executable_path=CHROMIUM, args=[*flags, f"--host-resolver-rules={hosts}"]
        )
        with contextlib.closing(context):
            yield context.new_page()


def visit(page: Any, *urls: str) -> set[str]:
    """Open each URL several times, and return the tasks that have answered."""
    return {page.goto(f"{url}?{turn}").json()["task"] for turn in range(3) for url in urls}


def call(page: Any, *urls: str) -> list[dict[str, str]]:
    script = "url => fetch(url, {credentials: 'include', cache: 'no-store'}).then(r => r.json())"
    return [page.evaluate(script, url) for _ in range(3) for url in urls]


@needs_chromium
def test_chromium_stays_with_its_task_on_all_routes(proxy, ports, tmp_path):
    first, second = ports
    deploy(proxy, "web", f"a.test/app:{first},a.test/hub:{second},*.a.test:{second}")
    deploy(proxy, "pages", f"a.github.io/app:{first},a.github.io/hub:{second},b.github.io:{first}")
    with browser(proxy, tmp_path) as page:
        urls = "http://a.test/app", "http://a.test/hub", "http://x.a.test/", "http://y.a.test/"
        assert len(visit(page, *urls)) == 1
        # Chromium refuses a cookie for the public suffix github.io, so it gets one for its host.
        task = visit(page, "http://a.github.io/app")
        assert len(task) == 1
        assert visit(page, "http://a.github.io/hub") == task


@needs_chromium
@pytest.mark.parametrize(
    "blocks", split_cases([False, True], in_ci=[True]), ids=["allowed", "blocked"]
)
def test_chromium_stays_with_its_task_in_calls_from_another_site(proxy, ports, tmp_path, blocks):
    routes = "a.test:{0},a.test/hub:{1},x.a.test:{1}".format(*ports)
    urls = "https://a.test/", "https://a.test/hub", "https://x.a.test/"
    deploy(proxy, "api", routes, cert="tls")
    deploy(proxy, "front", f"front.test:{ports[0]}", cert="tls", sticky="off")
    with browser(proxy, tmp_path, blocks=blocks) as page:
        [own_task] = visit(page, *urls)
        page.goto("https://front.test/")
        seen = call(page, *urls)
        assert seen[-1]["cookies"] == (None if blocks else "own=1")
        [task] = {answer["task"] for answer in seen}
        assert blocks or task == own_task
        with ThreadPoolExecutor() as pool:  # Playwright has this thread's event loop
            pool.submit(deploy, proxy, "api", routes, without=task, cert="tls").result()
        assert len({answer["task"] for answer in call(page, *urls)}) == 1
