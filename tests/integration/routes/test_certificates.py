"""From a label to HTTPS on each node, with pebble as the authority. The tests go in order."""

import contextlib
import json
import re
import shutil
import ssl
import subprocess
import sys

import pytest

from cli.console.server import PAGE
from common.crypto.tls import NO_CHECK_TIME
from lab import routes
from lab.api import wait_until
from lab.pebble import Pebble
from lab.routes import Client
from tests.support.browser import CHROMIUM, FLAGS, needs_chromium

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("pebble"), reason="Debian's pebble is missing"),
]

HOST = "shop.test"
LIFETIME_S = 18
WAIT_S = 180


def shoal(lab, *words, given=""):
    command = [sys.executable, "-m", "cli.main", *words]
    environment = lab.machines[0].shell_environment()
    return subprocess.run(command, input=given, env=environment, capture_output=True, text=True)


def served(lab):
    return [Client(lab, machine.ip).shown_certificate(HOST) for machine in lab.machines]


def wait_renewed(lab):
    old = {b"", *served(lab)}
    wait_until(lambda: old.isdisjoint(served(lab)), "each node has a new certificate", WAIT_S, 0.3)


@pytest.fixture(scope="module")
def pebble(cluster, tmp_path_factory):
    cluster.up(machines=3)
    routes.load_image(cluster)
    directory = tmp_path_factory.mktemp("pebble")
    made = Pebble(cluster=cluster, directory=directory, lifetime_s=LIFETIME_S)
    with made.running():
        yield made


@pytest.fixture(scope="module")
def deployment(cluster, pebble):
    """Deploy a route whose name leads to a stranger, and return the command's result."""
    pebble.point(HOST, pebble.address)
    stack = json.dumps({"services": {"web": routes.service(f"{HOST}:8000")}})
    words = "stack", "deploy", "--resolve-image", "never", "-f", "-", "shop"
    return shoal(cluster, *words, given=stack)


def test_no_order_without_the_terms_or_for_a_name_that_leads_elsewhere(cluster, pebble, deployment):
    assert deployment.returncode == 0, deployment.stderr
    assert "shoal certificate enable" in deployment.stderr
    enable = "certificate", "enable", "--authority", pebble.url, "--authority-ca", pebble.ca_file
    refused = shoal(cluster, *enable)
    assert (refused.returncode, "--accept-terms" in refused.stderr) == (1, True)
    assert "/sign-me-up" not in pebble.log()

    done = shoal(cluster, *enable, "--accept-terms", "--email", "ops@shop.test")
    assert done.returncode == 0, done.stderr
    reason = f"the name leads to {pebble.address}, which is not this cluster"
    wait_until(lambda: reason in shoal(cluster, "why", "shop_web").stdout, reason, WAIT_S)
    assert "/sign-me-up" in pebble.log()
    assert "/order-plz" not in pebble.log()


def test_https_answers_on_each_node_and_a_renewal_loses_no_request(cluster, pebble):
    clients = [Client(cluster, machine.ip) for machine in cluster.machines]
    pebble.point(HOST, *(machine.ip for machine in cluster.machines))
    trusting = ssl.create_default_context(cadata=pebble.root())
    trusting.verify_flags = NO_CHECK_TIME  # on a slow machine, a renewal may be late
    for client in clients:
        wait_until(lambda c=client: c.get(HOST, tls=trusting).status == 200, "HTTPS works", WAIT_S)
    assert "/order-plz" in pebble.log()

    first, second, third = (client.load(HOST, tls=True) for client in clients)
    with first as a, second as b, third as c:
        wait_until(lambda: all((a, b, c)), "requests flow", WAIT_S)
        wait_renewed(cluster)
    assert (a + b + c).keys() == {"1"}
    traffic = cluster.machines[1].api
    wait_until(
        lambda: traffic.get("/shoal/route-traffic")[HOST]["Requests"] >= (a + b + c).total(),
        "the requests of all nodes are counted",
        WAIT_S,
    )


def test_users_see_the_certificate_but_no_key(cluster):
    api = cluster.machines[0].api
    assert HOST in shoal(cluster, "certificate", "ls").stdout
    assert f'shoal_route_certificate_expires_timestamp_seconds{{host="{HOST}"}}' in api.get(
        "/metrics"
    )
    for path in "/shoal/certificates", "/shoal/acme", "/swarm", "/secrets", "/tasks":
        assert "PRIVATE KEY" not in json.dumps(api.get(path))


@needs_chromium
@pytest.mark.skipif(
    not (PAGE / "index.html").exists(), reason="the console is missing: make console"
)
def test_the_console_shows_the_route_with_its_traffic_and_certificate(cluster):
    playwright = pytest.importorskip("playwright.sync_api", reason="playwright is missing")
    command = [sys.executable, "-m", "cli.main", "-H", cluster.machines[0].host, "console"]
    with contextlib.ExitStack() as stack:
        console = subprocess.Popen([*command, "--no-open"], stdout=subprocess.PIPE, text=True)
        stack.enter_context(console)
        stack.callback(console.terminate)
        link = next(filter(None, (re.search(r"http://\S+", line) for line in console.stdout)))[0]
        browser = stack.enter_context(playwright.sync_playwright()).chromium.launch(
            executable_path=CHROMIUM, args=FLAGS
        )
        page = stack.enter_context(browser).new_page()
        page.set_default_timeout(WAIT_S * 1000)
        page.goto(link)
        page.get_by_role("link", name="Routes").click()
        rows = {
            "routes": rf"{HOST}shop_web8000.*\d ms",
            "certificates": rf"{HOST}(valid|ordering|expired).*\d+ s",  # it lives only for seconds
        }
        for table, text in rows.items():
            page.get_by_role("table", name=table).filter(has_text=re.compile(text)).wait_for()


@pytest.mark.release_check
def test_renewals_go_on_after_the_leader_is_killed(cluster):
    leader = cluster.leader()
    leader.api.post(f"/shoal/certificates/{HOST}/renew")
    leader.kill_daemon()
    wait_until(lambda: cluster.leader() is not leader, "another manager leads", WAIT_S)
    leader.start_daemon()
    wait_renewed(cluster)
