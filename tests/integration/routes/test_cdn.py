"""A cluster gets certificates from a stand-in for Boulder, behind one for Cloudflare in each mode.

The stand-ins run in threads of this process, on the lab's switch. The tests go in order.
"""

import contextlib
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from pyroute2 import netns

from lab import routes
from lab.api import wait_until
from tests.support.fakes.boulder import Boulder, id_of
from tests.support.fakes.internet import (
    FLEXIBLE,
    FULL,
    STRICT,
    Cdn,
    Zone,
    fetch,
    server_context,
    serving,
    serving_dns,
)

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

WAIT_S = 180
ZONES = {
    f"{mode}{'-always' * always}.test": Zone(mode, always)
    for mode in (FLEXIBLE, FULL, STRICT)
    for always in (False, True)
}
LOOPING = {"flexible.test", "flexible-always.test"}
BLOCKED = "strict-always.test"  # the authority's challenge ends at the CDN


@pytest.fixture(scope="module")
def world(cluster, tmp_path_factory):
    cluster.up(machines=1)
    routes.load_image(cluster)
    [machine], edge = cluster.machines, str(cluster.switch.address.ip)
    directory = tmp_path_factory.mktemp("internet")
    etc = {"resolv.conf": f"nameserver {edge}\n", "hosts": f"127.0.1.1 {' '.join(ZONES)}\n"}
    for name, text in etc.items():
        (machine.directory / name).write_text(text)
        machine.replace_file(f"/etc/{name}", str(machine.directory / name))

    def get(url):
        scheme, host, path, *_ = urlsplit(url)
        secure = scheme == "https"
        return edge, *fetch((edge, 443 if secure else 80), host, path, secure=secure)

    def shoal(*words, given=""):
        command, environment = (
            [sys.executable, "-m", "cli.main", *words],
            machine.shell_environment(),
        )
        return subprocess.run(command, input=given, env=environment, capture_output=True, text=True)

    boulder = Boulder(get=get)
    boulder.base, boulder.bad_nonces, boulder.retry_after_s = f"https://{edge}:14000", 3, 0
    cdn, context = Cdn(dict(ZONES), machine.ip, boulder.root), server_context(directory, edge)

    def start():  # threads inherit the namespace of the thread that starts them
        with open(f"/proc/{cluster.switch.init.pid}/ns/net", "rb") as namespace:
            netns.setns(namespace.fileno(), fork=False)
        stack.enter_context(serving_dns({host: [edge] for host in ZONES}, (edge, 53)))
        stack.enter_context(serving(cdn.answer, None, (edge, 80)))
        stack.enter_context(serving(cdn.answer, context, (edge, 443)))
        stack.enter_context(serving(boulder.answer, context, (edge, 14000)))

    with contextlib.ExitStack() as stack:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(start).result()
        authority = "--authority", f"{boulder.base}/dir", "--authority-ca", f"{directory}/ca.pem"
        done = shoal("certificate", "enable", "--accept-terms", *authority)
        assert done.returncode == 0, done.stderr
        visitor = routes.Client(cluster, edge)
        yield SimpleNamespace(
            api=machine.api,
            boulder=boulder,
            cdn=cdn,
            edge=edge,
            shoal=shoal,
            statuses=lambda: {host: visitor.get(host, tls=True).status for host in ZONES},
        )


def deploy(world):
    service = routes.service(",".join(f"{host}:8000" for host in ZONES))
    words = "stack", "deploy", "--resolve-image", "never", "-f", "-", "shop"
    done = world.shoal(*words, given=json.dumps({"services": {"web": service}}))
    assert done.returncode == 0, done.stderr
    return done.stderr.splitlines()


def wait_valid(world, hosts):
    def valid():
        found = world.api.get("/shoal/certificates")
        return {one["Host"] for one in found if one["State"] == "valid"}

    wait_until(lambda: valid() == set(hosts), "the certificates are valid", WAIT_S, 0.5)


def test_each_mode_gets_a_certificate_or_the_cause_and_the_remedy(world):
    deploy(world)
    wait_valid(world, ZONES.keys() - {BLOCKED})
    expected = dict.fromkeys(ZONES, 200) | dict.fromkeys(LOOPING, 308) | {BLOCKED: 526}
    wait_until(lambda: world.statuses() == expected, "the proxy has the certificates", WAIT_S)
    assert world.boulder.states == ["valid"] * 5
    assert (sorted(world.boulder.validations), world.boulder.conflicts) == ([*range(5)], 0)

    warnings = deploy(world)
    problems = [json.dumps(one, ensure_ascii=False) for one in world.api.get("/shoal/problems")]
    for lines in warnings, problems:
        said = {host: "".join(line for line in lines if host in line) for host in ZONES}
        assert {host for host in ZONES if said[host]} == {BLOCKED, *LOOPING}
        assert all("Flexible" in said[host] and "Full (strict)" in said[host] for host in LOOPING)
        assert all(part in said[BLOCKED] for part in ("status 526", "Always Use HTTPS"))
    assert "visitors cannot open https://flexible.test" in world.shoal("why").stdout


@pytest.mark.release_check
def test_each_remedy_works(world):
    world.cdn.zones[BLOCKED] = Zone(STRICT, always_https=False)
    world.cdn.zones["flexible.test"] = Zone(STRICT, always_https=False)
    done = world.shoal("certificate", "renew", BLOCKED)
    assert done.returncode == 0, done.stderr
    assert world.statuses()["flexible.test"] == 200
    trust = "--label-add", f"shoal.route.trusted={world.edge}/32", "shoal-proxy"
    assert world.shoal("service", "update", "--no-resolve-image", "-d", *trust).returncode == 0
    wait_until(lambda: set(world.statuses().values()) == {200}, "each name answers", WAIT_S)
    assert [one for one in world.api.get("/shoal/problems") if one["Kind"] == "service"] == []


@pytest.mark.release_check
def test_renewals_work_in_each_mode_and_name_what_they_replace(world):
    world.cdn.zones |= ZONES
    boulder = world.boulder
    boulder.reuses_authorizations = False
    old = {order.host: id_of(order.certificate) for order in boulder.orders}
    for host in ZONES:
        world.api.post(f"/shoal/certificates/{host}/renew")
    wait_valid(world, ZONES)
    assert {order.host: order.replaces for order in boulder.orders[6:]} == old
    assert (boulder.states, len(boulder.validations)) == (["valid"] * 12, 12)
