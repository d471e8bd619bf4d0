"""Updates ordinary programs behind routes, which have no health check and end at SIGTERM."""

import contextlib
import http.client
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from common.model.proxy_network import PROXY
from lab import routes
from lab.api import wait_until
from lab.cluster import Cluster
from lab.routes import Client
from tests.support.browser import CHROMIUM, FLAGS, needs_chromium
from tests.support.lab.haproxy_versions import both_versions
from worker.proxy.node_proxy import SETTLE_S

pytestmark = [pytest.mark.root, pytest.mark.timeout(300), both_versions(in_ci="3.0")]

# Arguments: the seconds before it listens at each of two ports, and the address. A PUT lasts until
# the client sends its body, and a POST begins a stream.
PROGRAM = """
import os, signal, socket, sys, threading, time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b"version " + os.environb[b"VERSION"]
        self.send_response_only(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)
    do_HEAD = do_PUT = do_GET
    def do_POST(self):
        self.send_response_only(101 if "Upgrade" in self.headers else 200)
        for name in "Connection", "Upgrade", "Content-Type":
            if name in self.headers:
                self.send_header(name, self.headers[name])
        self.end_headers()
        self.rfile.read()
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
ThreadingHTTPServer.request_queue_size = 512
for port in 8000, 8001:
    time.sleep(float(sys.argv[1]))
    host = socket.gethostname() if sys.argv[2] == "name" else sys.argv[2]
    threading.Thread(target=ThreadingHTTPServer((host, port), Handler).serve_forever).start()
signal.pause()
"""

# Each version has its own stylesheet and script. They come from another host name than the page.
SITE = """
import os, signal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
name = "/assets/app-" + os.environ["VERSION"]
url = "http://files.site.test" + name
FILES = {
    "/": ("text/html", f"<link rel=stylesheet href={url}.css ><script src={url}.js ></script>"),
    "/favicon.ico": ("image/x-icon", ""),
    name + ".css": ("text/css", "a {}"),
    name + ".js": ("text/javascript", ";"),
}
class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        kind, body = FILES.get(self.path, ("text/plain", "not found"))
        self.send_response_only(200 if self.path in FILES else 404)
        self.send_header("Content-Type", kind)
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body.encode())
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""
RELEASES = int(os.environ.get("SHOAL_TEST_RELEASES", "2"))


def app(name: str, version: int = 1, *, late_s: float = 0, at: str = "0.0.0.0") -> dict[str, Any]:
    made = routes.service(f"{name}.test:8000,{name}.test/second:8001", version=version)
    del made["healthcheck"]
    return made | {
        "entrypoint": [os.path.realpath(sys.executable), "-I", "-S", "-c", PROGRAM],
        "command": [str(late_s), at],
        "stop_grace_period": "1h",  # a test hangs if a task waits without a request
    }


def shoal(lab: Cluster, *words: str, given: str = "") -> str:
    command = [sys.executable, "-m", "cli.main", *words]
    environment = lab.machines[0].shell_environment()
    done = subprocess.run(command, input=given, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def deploy(lab: Cluster, stack: str, *flags: str, **file: Any) -> None:
    words = "stack", "deploy", *flags, "--resolve-image", "never", "-f", "-", stack
    shoal(lab, *words, given=json.dumps(file))


def clients(lab: Cluster) -> list[Client]:
    return [Client(lab, machine.ip) for machine in lab.machines]


def answers(lab: Cluster, name: str, text: str) -> None:
    wait_until(lambda: all(one.get(name).text == text for one in clients(lab)), text, 60)


def running(lab: Cluster, service: str) -> int:
    """Return the number of the service's running containers."""
    found = (one for machine in lab.machines for one in machine.api.get("/containers/json"))
    return sum(one["Names"][0].startswith(f"/{service}.") for one in found)


def label_proxy(lab: Cluster, labels: dict[str, str]) -> None:
    found = lab.machines[0].api.get(f"/services/{PROXY}")
    spec, version = found["Spec"] | {"Labels": labels}, found["Version"]["Index"]
    lab.machines[0].api.post(f"/services/{PROXY}/update", spec, version=version)


@contextlib.contextmanager
def slow_request(client: Client, host: str) -> Iterator[Callable[[], bytes]]:
    """Begin a request. Yield a function that completes it, and returns the answer."""
    with client.connect(host) as connection:
        lines = "PUT / HTTP/1.1", f"Host: {host}", "Content-Length: 1", "Expect: 100-continue"
        connection.sendall("\r\n".join((*lines, "\r\n")).encode())
        assert connection.recv(100).startswith(b"HTTP/1.1 100")

        def complete() -> bytes:
            connection.sendall(b"x")
            with http.client.HTTPResponse(connection) as response:
                response.begin()
                return response.read()

        yield complete


@pytest.fixture(scope="module")
def lab(cluster: Cluster) -> Cluster:
    cluster.up(2, 1)
    routes.load_image(cluster)
    deploy(cluster, "app", services={"web": app("app")})
    answers(cluster, "app.test", "version 1")
    return cluster


def test_a_program_that_listens_late_gets_no_request_before(lab: Cluster) -> None:
    first, second = clients(lab)
    with first.load("app.test") as early, second.load("app.test/second") as late:
        wait_until(lambda: early["1"] and late["1"], "the first version answers", 60)
        deploy(lab, "app", services={"web": app("app", 2, late_s=2)})
        wait_until(lambda: early["2"] and late["2"], "the second version answers", 60)
    assert set(early) == set(late) == {"1", "2"}


def test_requests_in_flight_outlast_an_update_a_reload_and_a_removal(lab: Cluster) -> None:
    deploy(lab, "slow", services={"web": app("slow")})
    answers(lab, "slow.test", "version 1")
    first, second = clients(lab)
    with slow_request(first, "slow.test") as one, slow_request(second, "slow.test") as other:
        label_proxy(lab, {"shoal.route.trusted": "192.0.2.1"})
        deploy(lab, "slow", "--detach", services={"web": app("slow", 2)})
        answers(lab, "slow.test", "version 2")
        time.sleep(1)  # for a stop signal that comes too early
        assert [one(), other()] == [b"version 1"] * 2
        # The clients keep their connections.
        wait_until(lambda: running(lab, "slow_web") == 1, "the old task has stopped", 60)
    with slow_request(second, "slow.test") as last:
        lab.machines[0].api.delete("/services/slow_web")
        wait_until(lambda: second.get("slow.test").status == 404, "the route is gone", 60)
        time.sleep(1)
        assert last() == b"version 2"
    wait_until(lambda: not running(lab, "slow_web"), "the last task has stopped", 60)


def test_a_stop_first_update_waits_for_requests_but_not_for_streams(lab: Cluster) -> None:
    web = app("feed")
    web["deploy"]["update_config"]["order"] = "stop-first"
    deploy(lab, "feed", services={"web": web})
    answers(lab, "feed.test", "version 1")
    client = clients(lab)[1]
    with (
        client.connect("feed.test") as events,
        client.connect("feed.test") as tunnel,
        slow_request(client, "feed.test") as complete,
    ):
        start = b"POST / HTTP/1.1\r\nHost: feed.test\r\n"
        events.sendall(start + b"Content-Type: text/event-stream\r\n\r\n")
        tunnel.sendall(start + b"Connection: upgrade\r\nUpgrade: chat\r\n\r\n")
        assert [one.recv(1000).split()[1] for one in (events, tunnel)] == [b"200", b"101"]
        deploy(lab, "feed", "--detach", services={"web": web | {"environment": {"VERSION": "2"}}})
        for one in (events, tunnel):
            with contextlib.suppress(ConnectionResetError):
                assert one.recv(1000) == b""
        assert complete() == b"version 1"
        answers(lab, "feed.test", "version 2")


def site(version: int, replicas: int) -> dict[str, Any]:
    made = routes.service("site.test:8000,files.site.test:8000", version=version, replicas=replicas)
    made["deploy"]["update_config"]["parallelism"] = 1
    return made | {"entrypoint": [os.path.realpath(sys.executable), "-I", "-S", "-c", SITE]}


def visit_with_curl(lab: Cluster, until: Future[None]) -> list[tuple[str, int]]:
    """Load pages at one node, and their files at the other: one at once, the other a bit later."""
    results = []

    def get(url: str) -> str:
        command = ["curl", "-s", "--noproxy", "*", "-w", "%{http_code}", url]
        for host, machine in zip(("files.site.test", "site.test"), lab.machines, strict=True):
            command += "--resolve", f"{host}:80:{machine.ip}"
        text = lab.switch.run(command).stdout.decode()
        results.append((url, int(text[-3:])))
        return text

    while not until.done():
        for url in re.findall(r"http://\S+", get("http://site.test/")):
            get(url)
            time.sleep(0.3)
    return results


def visit_with_chromium(
    lab: Cluster, until: Future[None], wrapper: Path, results: list[tuple[str, int]]
) -> None:
    assert lab.switch.init is not None
    enter = f"nsenter --net=/proc/{lab.switch.init.pid}/ns/net"
    wrapper.write_text(f'#!/bin/sh\nexec {enter} {CHROMIUM} "$@"\n')
    wrapper.chmod(0o755)
    pages, files = (machine.ip for machine in lab.machines)
    hosts = f"MAP site.test {pages}, MAP files.site.test {files}, MAP * ~NOTFOUND"
    flags = [
        *FLAGS,
        "--no-proxy-server",
        f"--host-resolver-rules={hosts}",
    ]
    with pytest.importorskip("playwright.sync_api").sync_playwright() as started:
        page = started.chromium.launch(executable_path=wrapper, args=flags).new_page()
        page.on("response", lambda response: results.append((response.url, response.status)))
        page.on("requestfailed", lambda request: results.append((request.url, 0)))
        while not until.done():
            page.goto("http://site.test/")
            page.wait_for_timeout(100)


@needs_chromium
@pytest.mark.timeout(150 * RELEASES)
@pytest.mark.release_check
def test_releases_with_new_stylesheets_fail_no_request(lab: Cluster, tmp_path: Path) -> None:
    def release() -> None:
        for version in range(1, RELEASES + 1):
            wait_until(lambda v=version: has_loaded(v - 1), "Chromium has the stylesheet", 60)
            replicas = (2, 1, 5)[(version - 1) % 3]
            deploy(lab, "site", services={"web": site(version, replicas)})
        wait_until(lambda: running(lab, "site_web") == replicas, "the old tasks have stopped", 60)

    def has_loaded(version: int) -> bool:
        return (f"http://files.site.test/assets/app-{version}.css", 200) in by_chromium

    deploy(lab, "site", services={"web": site(0, 2)})
    answers(lab, "files.site.test/assets/app-0.js", ";")
    by_chromium: list[tuple[str, int]] = []
    with ThreadPoolExecutor(2) as threads:
        releases = threads.submit(release)
        by_curl = threads.submit(visit_with_curl, lab, releases)
        visit_with_chromium(lab, releases, tmp_path / "chromium", by_chromium)
    releases.result()
    results = by_chromium + by_curl.result()
    assert [result for result in results if result[1] != 200] == []
    assert has_loaded(RELEASES)
    assert len(by_curl.result()) > RELEASES
    assert clients(lab)[0].get("site.test/assets/app-0.css").status == 404


def test_a_program_that_listens_at_its_host_name_is_reached(lab: Cluster) -> None:
    web = app("next", at="name") | {"networks": ["front", "back"]}
    deploy(lab, "next", services={"web": web}, networks={"front": {}, "back": {}})
    answers(lab, "next.test/second", "version 1")
    # A service without a network of its own has the node's bridge instead.
    bare = app("bare", at="name")
    flags = ["--label", "shoal.route=bare.test:8000", "--env", "VERSION=1", "--no-resolve-image"]
    for source, target, _ in (one.split(":") for one in bare["volumes"]):
        flags += "--mount", f"type=bind,src={source},dst={target},readonly"
    program, *arguments = (*bare["entrypoint"], *bare["command"])
    flags += "--detach", "--name", "bare", "--entrypoint", program, "--publish", "8000"
    shoal(lab, "service", "create", *flags, routes.IMAGE, *arguments)
    answers(lab, "bare.test", "version 1")


@pytest.mark.release_check
def test_a_task_that_waits_for_a_wrong_port_follows_the_corrected_label(lab: Cluster) -> None:
    web = app("typo")
    web["deploy"]["labels"] = {"shoal.route": "typo.test:9"}
    deploy(lab, "typo", "--detach", services={"web": web})

    def is_explained() -> bool:
        found = lab.machines[0].api.get("/shoal/problems", service="typo_web")
        return "when its program listens at port 9" in str(found)

    wait_until(is_explained, "the wait is explained", 60)
    deploy(lab, "typo", services={"web": app("typo")})
    answers(lab, "typo.test", "version 1")


@pytest.mark.release_check
def test_reloads_in_a_row_and_one_that_hangs_lose_no_request(lab: Cluster) -> None:
    machine, client = lab.machines[1], clients(lab)[1]
    [proxy] = [one for one in machine.api.get("/containers/json") if PROXY in one["Names"][0]]
    master = str(machine.api.get(f"/containers/{proxy['Id']}/json")["State"]["Pid"])
    with client.load("app.test") as counts:
        for labels in ({}, {"shoal.route.trusted": "192.0.2.1"}) * 5:
            label_proxy(lab, labels)
            time.sleep(0.05)
        deploy(lab, "app", services={"web": app("app", 3)})
        wait_until(lambda: counts["3"], "the third version answers", 30)
        machine.exec("kill", "-STOP", master)
        try:
            label_proxy(lab, {})
            deploy(lab, "app", "--detach", services={"web": app("app", 4)})
            time.sleep(3 * SETTLE_S)  # the node has confirmed all its assignments by then
        finally:
            machine.exec("kill", "-CONT", master)
        wait_until(lambda: counts["4"], "the fourth version answers", 30)
        wait_until(lambda: running(lab, "app_web") == 1, "the old task has stopped", 30)
    assert set(counts) <= {"1", "2", "3", "4"}
    # A lost reload costs no request either, but holds up the update until the daemon gives up.
    assert not any("has not loaded its files" in one.log_tail(10_000) for one in lab.machines)
