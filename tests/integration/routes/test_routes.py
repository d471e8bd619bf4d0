"""Sends requests to routes from outside the cluster, through the machines' own HAProxy."""

import base64
import json
import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

from common.model.proxy_network import NETWORK_NAME, PROXY
from common.model.routes import HEALTH_PATH
from lab import routes
from lab.api import UnixConnection, patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.routes import Client, service
from tests.support.lab.haproxy_versions import both_versions

pytestmark = [pytest.mark.root, pytest.mark.timeout(300), both_versions(in_ci="system")]

FIRST, SECOND = (routes.certificate("*.safe.test") for _ in range(2))


def shoal(lab: Cluster, *words: str, given: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "cli.main", *words]
    environment = lab.machines[0].shell_environment()
    return subprocess.run(command, input=given, env=environment, capture_output=True, text=True)


def deploy(lab: Cluster, stack: str, **services: Any) -> subprocess.CompletedProcess[str]:
    words = "stack", "deploy", "--resolve-image", "never", "-f", "-", stack
    return shoal(lab, *words, given=json.dumps({"services": services}))


def everywhere(lab: Cluster, what: str, condition: Callable[[Client], object]) -> None:
    for client in clients(lab):
        wait_until(lambda client=client: bool(condition(client)), what, 90)


def clients(lab: Cluster) -> list[Client]:
    return [Client(lab, machine.ip) for machine in lab.machines]


def ipv6(number: int) -> str:
    return f"fd00:1ab::{number}"


def shop(version: int, port: int = 8000) -> dict[str, Any]:
    return {
        "web": service(f"Shop.test:{port}", port=port, version=version, replicas=2),
        "api": service("shop.test/api:9000", port=9000, version=100),
    }


def label(lab: Cluster, name: str, labels: dict[str, str]) -> None:
    api = lab.machines[0].api
    found = api.get(f"/services/{name}")
    spec = found["Spec"] | {"Labels": found["Spec"]["Labels"] | labels}
    api.post(f"/services/{name}/update", spec, version=found["Version"]["Index"])


def containers(machine: Machine, name: str) -> list[dict[str, Any]]:
    return [one for one in machine.api.get("/containers/json") if name in one["Names"][0]]


def data(pem: bytes) -> dict[str, str]:
    return {"Name": "tls", "Data": base64.b64encode(pem).decode()}


@pytest.fixture(scope="module")
def lab(cluster: Cluster) -> Cluster:
    """Return a manager and a worker with the stacks `shop` and `chat`."""
    cluster.prepare(2, 1)
    cluster.switch.run(["ip", "address", "add", f"{ipv6(99)}/64", "dev", "lab", "nodad"])
    for number, machine in enumerate(cluster.machines, 1):
        machine.boot()  # a running daemon would take up to a minute to notice the address
        machine.exec("ip", "address", "add", f"{ipv6(number)}/64", "dev", "eth0", "nodad")
    cluster.up(2, 1)
    # A daemon that restarts slowly must not count as down, because its tasks would be replaced.
    api = cluster.machines[0].api
    swarm = api.get("/swarm")
    spec = swarm["Spec"] | {"Dispatcher": {"HeartbeatPeriod": 60 * 10**9}}
    api.post("/swarm/update", spec, version=swarm["Version"]["Index"])
    routes.load_image(cluster)
    cluster.machines[0].api.post("/secrets/create", data(FIRST))
    done = deploy(cluster, "chat", room=service("chat.safe.test:8000", cert="tls"))
    assert done.returncode == 0, done.stderr
    assert "https://chat.safe.test answers (status 200); certificate valid until" in done.stdout
    done = deploy(cluster, "shop", **shop(1))
    assert done.returncode == 0, done.stderr
    for name in ("shop.test", "shop.test/api"):
        everywhere(cluster, name, lambda client, name=name: client.get(name).status == 200)
    everywhere(cluster, "chat", lambda client: client.get("chat.safe.test", tls=True).status == 200)
    return cluster


def test_host_and_path_choose_the_service(lab: Cluster) -> None:
    def version(name: str) -> str:
        answer = clients(lab)[1].get(name)
        return answer.text.split()[1] if answer.status == 200 else str(answer.status)

    expected = {
        "shop.test": "1",
        "SHOP.test.:80/a?b": "1",
        "shop.test/api": "100",
        "shop.test/api/a": "100",
        "shop.test/apiary": "1",
        "shop.test.org": "404",
        "chat.safe.test/a": "308",
    }
    assert {name: version(name) for name in expected} == expected
    assert clients(lab)[0].get("chat.safe.test/a?b").location == "https://chat.safe.test/a?b"
    assert clients(lab)[0].shown_certificate("shop.test") == b""


def test_routes_answer_at_the_ipv6_addresses_of_nodes(lab: Cluster) -> None:
    for client in (Client(lab, ipv6(1)), Client(lab, ipv6(2))):
        wait_until(lambda client=client: client.get("shop.test").status == 200, "IPv6", 90)
        assert f"x-forwarded-for: {ipv6(99)}\r" in client.get("shop.test").text
        assert client.get("chat.safe.test", tls=True).status == 200


def test_users_see_the_routes_and_why_one_does_not_answer(lab: Cluster) -> None:
    def is_counted() -> bool:
        start = 'shoal_route_errors_total{route="dead.test",service="shop_api"} '
        lines = lab.machines[0].api.get("/metrics").splitlines()
        return any(line.startswith(start) and line != f"{start}0" for line in lines)

    def is_explained() -> bool:
        found = lab.machines[0].api.get("/shoal/problems", service="shop_api")
        return any("cannot connect to their port 9" in str(one["Reasons"]) for one in found)

    label(lab, "shop_api", {"shoal.route": "shop.test/api:9000,dead.test:9"})
    wait_until(is_explained, "the wrong port is explained", 90)
    wait_until(is_counted, "the error is counted", 90, 0.2)
    rows = [line.split()[:6] for line in shoal(lab, "route", "ls").stdout.splitlines()]
    assert ["chat.safe.test", "chat_room", "8000", "1", "valid", "until"] in rows


@pytest.mark.release_check
def test_why_and_the_console_report_a_frozen_proxy(lab: Cluster) -> None:
    manager, worker = lab.machines
    [proxy] = containers(worker, PROXY)
    top = worker.api.get(f"/containers/{proxy['Id']}/top")
    pids = [row[top["Titles"].index("PID")] for row in top["Processes"]]
    text = f"does not answer on {worker.name}"
    with closing(UnixConnection(manager.api.path, 60 * patience())) as console:
        worker.exec("kill", "-STOP", *pids)
        try:
            console.request("GET", "/shoal/watch")
            changes = map(json.loads, console.getresponse())
            probed = next(one for one in changes if one.get("TryingRoutes") is False)
            assert text in str(probed.get("Problems"))
            for subject in ((), ("chat",)):
                done = shoal(lab, "why", "--check", *subject)
                assert (done.returncode, f"{PROXY}: {text}" in done.stdout) == (1, True)
        finally:
            worker.exec("kill", "-CONT", *pids)
        assert any(one.get("Problems") is not None and text not in str(one) for one in changes)
    assert text not in shoal(lab, "why").stdout


def test_only_named_addresses_may_forward(lab: Cluster) -> None:
    claims = dict.fromkeys(("X-Forwarded-For", "X-Real-IP", "Forwarded"), "192.0.2.9")
    claims["X-Forwarded-Proto"] = "https"
    own = str(lab.switch.address.ip)

    def is_not_believed(client: Client, address: str) -> None:
        for scheme, name in (("http", "shop.test"), ("https", "chat.safe.test")):
            seen = client.get(name, tls=scheme == "https", headers=claims).text
            assert f"x-forwarded-for: {address}\r" in seen
            assert re.findall(r"x-forwarded-proto: (\w+)", seen) == [scheme]
            assert "192.0.2.9" not in seen
        assert client.get("chat.safe.test", headers=claims).status == 308

    is_not_believed(clients(lab)[0], own)
    label(lab, PROXY, {"shoal.route.trusted": own})
    everywhere(lab, "trust", lambda one: "192.0.2.9" in one.get("shop.test", headers=claims).text)
    assert clients(lab)[0].get("chat.safe.test", headers=claims).status == 200
    is_not_believed(Client(lab, ipv6(1)), ipv6(99))


def test_tasks_do_not_reach_each_other_on_the_network_of_the_proxy(lab: Cluster) -> None:
    webs = [one for machine in lab.machines for one in containers(machine, "shop_web")]
    [(machine, api)] = [(m, one["Id"]) for m in lab.machines for one in containers(m, "shop_api")]
    usual, routed = (
        [web["NetworkSettings"]["Networks"][name]["IPAddress"] for web in webs]
        for name in ("shop_default", NETWORK_NAME)
    )
    proxy = containers(machine, PROXY)[0]["NetworkSettings"]["Networks"][NETWORK_NAME]["IPAddress"]
    script = [
        f"nc -w 1 {proxy} 80 -e true && echo routed &",
        *(f"nc -w 30 {address} 8000 -e true && echo usual &" for address in usual),
        *(f"nc -w 1 {address} 8000 -e true && echo routed &" for address in routed),
        "wait; nslookup -type=a shop_web. 127.0.0.11 | grep Address",
    ]
    command = [sys.executable, "-m", "cli.main", "exec", api, "sh", "-c", " ".join(script)]
    seen = subprocess.run(command, env=machine.shell_environment(), capture_output=True, text=True)
    assert (seen.stdout.count("usual"), seen.stdout.count("routed")) == (2, 0)
    assert usual[0].rpartition(".")[0] + "." in seen.stdout


def test_the_options_of_routes_work_together(lab: Cluster) -> None:
    def login(text: str) -> dict[str, str]:
        return {"Authorization": f"Basic {base64.b64encode(text.encode()).decode()}"}

    assert shoal(lab, "secret", "create", "login", "-", given="ann:first\n").returncode == 0
    app = service("stage.test/app:8000,*.stage.test:8000")
    options = {"redirect": "old.test", "strip": "on", "password": "login", "timeout": "1h"}
    app["deploy"]["labels"] |= {f"shoal.route.{name}": text for name, text in options.items()}
    done = deploy(lab, "stage", app=app)
    assert done.returncode == 0, done.stderr
    assert "http://stage.test/app answers with its password" in done.stdout
    assert "http://old.test redirects to stage.test" in done.stdout
    problems = lab.machines[0].api.get("/shoal/problems", service="stage_app")
    assert [one["Text"] for one in problems if "certificate" not in str(one)] == []
    assert "strip, password in login, timeout 3600s" in shoal(lab, "route", "ls").stdout
    assert shoal(lab, "secret", "update", "login", "-", given="ann:second").returncode == 0
    new = login("ann:second")
    everywhere(lab, "password", lambda one: one.get("x.stage.test", headers=new).status == 200)
    for client in clients(lab):
        assert client.get("x.stage.test", headers=login("ann:first")).status == 401
        assert "GET /a?b HTTP" in client.get("stage.test/app/a?b", headers=new).text
        assert client.get("old.test/app?b").location == "http://stage.test/app?b"
        assert client.get(HEALTH_PATH).status == 200


def test_a_stacks_task_without_a_network_is_not_on_the_bridge(lab: Cluster) -> None:
    machine = lab.machines[0]
    binds = (text.split(":") for text in service("")["volumes"])
    create = ["service", "create", "-d", "--no-resolve-image", "--constraint=node.role==manager"]
    create += (f"--mount=type=bind,src={source},dst={target},ro" for source, target, _ in binds)
    stack = "--label=com.docker.stack.namespace=bare"
    own = {"plain": (), "bare_a": (stack,), "bare_b": (stack, "--label=shoal.route=bare.test:8000")}
    for name, flags in own.items():
        done = shoal(lab, *create, "--name", name, *flags, routes.IMAGE, "8000")
        assert done.returncode == 0, done.stderr
    wait_until(lambda: all(containers(machine, name) for name in own), "the tasks run", 90)
    everywhere(lab, "the route", lambda client: client.get("bare.test").status == 200)
    found = {name: containers(machine, name)[0] for name in own}
    plain = found["plain"]["NetworkSettings"]["Networks"]["bridge"]["IPAddress"]

    def reaches(name: str, address: str, port: str) -> bool:
        words = "nc", "-w", "2", address, port, "-e", "true"
        return shoal(lab, "exec", found[name]["Id"], *words).returncode == 0

    wait_until(lambda: reaches("plain", plain, "8000"), "the plain task listens", 60)
    for name in ("bare_a", "bare_b"):
        assert not reaches(name, plain, "8000")
        assert reaches(name, lab.machines[1].ip, "80")
    assert shoal(lab, "service", "rm", *own).returncode == 0


def test_changes_lose_no_request_and_cut_no_websocket(lab: Cluster) -> None:
    first, second = clients(lab)
    with (
        second.websocket("chat.safe.test", tls=True) as websocket,
        first.load("shop.test") as plain,
        second.load("shop.test") as remote,
        second.load("chat.safe.test", tls=True) as secure,
    ):
        wait_until(lambda: plain["1"] and remote["1"], "the first version answers", 60)
        assert deploy(lab, "shop", **shop(2, port=8001)).returncode == 0
        wait_until(lambda: plain["2"] and remote["2"], "the second version answers", 60)
        lab.machines[0].api.post("/secrets/tls/versions", data(SECOND))
        chain = SECOND[: SECOND.index(b"-----BEGIN PRIVATE")]
        everywhere(lab, "renewal", lambda one: one.shown_certificate("chat.safe.test") == chain)
        lab.machines[1].kill_daemon()
        lab.machines[1].start_daemon()
        # More routes than there are spare backends, so HAProxy has to reload
        for number, name in enumerate(("shop_web", "shop_api", "chat_room")):
            own = lab.machines[0].api.get(f"/services/{name}")["Spec"]["Labels"]["shoal.route"]
            port = own.rpartition(":")[2]
            more = [f"n{number}-{n}.safe.test:{port}" for n in range(80)]
            label(lab, name, {"shoal.route": ",".join((own, *more))})
        everywhere(lab, "reload", lambda one: one.get("n2-79.safe.test", tls=True).status == 200)
        assert routes.echoes(websocket)
    log = shoal(lab, "service", "logs", PROXY)
    assert "Reloading" in log.stderr
    assert "stopped (cumulated" not in log.stderr
    assert set(plain) == set(remote) == {"1", "2"}
    assert set(secure) == {"1"}


@pytest.mark.release_check
def test_maintenance_outlives_a_deployment_and_a_rollback(lab: Cluster) -> None:
    def release(version: int) -> None:
        web = service("works.test:8000", version=version)
        web["deploy"]["labels"]["shoal.route.page"] = "sorry"
        project = {"services": {"web": web}, "configs": {"sorry": {"content": f"<p>{version}\n"}}}
        words = "stack", "deploy", "--resolve-image", "never", "-f", "-", "works"
        done = shoal(lab, *words, given=json.dumps(project))
        assert done.returncode == 0, done.stderr
        assert "http://works.test answers (status 200)" in done.stdout
        assert ("get the maintenance page" in done.stdout) == (version > 1)

    def answers() -> set[tuple[int, str]]:
        return {client.get("works.test")[:2] for client in clients(lab)}

    release(1)
    done = shoal(lab, "route", "maintenance", "on", "works.test")
    assert done.returncode == 0, done.stderr
    assert answers() == {(503, "<p>1\n")}
    release(2)
    wait_until(lambda: answers() == {(503, "<p>2\n")}, "the second page", 90)
    done = shoal(lab, "stack", "rollback", "works")
    assert done.returncode == 0, done.stderr
    wait_until(lambda: answers() == {(503, "<p>1\n")}, "the first page", 90)
    assert "in maintenance" in shoal(lab, "route", "ls").stdout
    assert "is in maintenance at works.test" in shoal(lab, "why", "works").stdout
    assert shoal(lab, "route", "maintenance", "off", "works.test").returncode == 0
    assert {status for status, _ in answers()} == {200}


@pytest.mark.release_check
def test_options_come_and_go_without_new_tasks(lab: Cluster) -> None:
    def release(**options: str) -> subprocess.CompletedProcess[str]:
        web = service("options.test:8000", replicas=2)
        web["deploy"]["labels"] |= {f"shoal.route.{key}": value for key, value in options.items()}
        return deploy(lab, "options", web=web)

    def tasks() -> set[str]:
        return {task["Id"] for m in lab.machines for task in containers(m, "options_web")}

    def remarks() -> set[str]:
        return set(shoal(lab, "service", "logs", PROXY).stderr.splitlines())

    earlier = remarks()
    done = release(allow=ipv6(99), rate_limit="1000/h")
    assert "http://options.test answers (status 200)" in done.stdout, done.stderr
    everywhere(lab, "403", lambda client: client.get("options.test").status == 403)
    assert f"x-real-ip: {ipv6(99)}" in Client(lab, ipv6(1)).get("options.test").text
    before = tasks()
    assert re.search(r":1: .*labels.*0\.0\.0\.0/8", release(allow="0.0.0.1/8").stderr)
    assert release(sticky="on", log="on", compress="on").returncode == 0
    everywhere(lab, "200", lambda client: client.get("options.test/logged").status == 200)
    assert "compress, log, sticky" in shoal(lab, "route", "ls").stdout
    with clients(lab)[0].connect("options.test") as connection:
        connection.sendall(b"GET / HTTP/1.1\r\nHost: options.test\r\n\r\n")
        cookie = {"Cookie": re.findall(r"shoal-task=\w+", connection.recv(4096).decode())[0]}
    answers = [client.get("options.test", headers=cookie) for client in clients(lab) * 3]
    assert len({answer.text.split()[0] for answer in answers}) == 1
    with clients(lab)[0].load("options.test") as load:
        assert release(allow="0.0.0.0/0", hsts="1d").returncode == 0
    assert set(load) == {"1"}
    assert tasks() == before
    line = 'host="options.test" path="/logged"'
    wait_until(lambda: line in shoal(lab, "service", "logs", PROXY).stdout, "the log", 30)
    assert shoal(lab, "stack", "rm", "options").returncode == 0
    assert [remark for remark in remarks() - earlier if "Reloading" not in remark] == []


@pytest.mark.release_check
def test_commands_take_named_routes_wildcards_and_international_names(lab: Cluster) -> None:
    def statuses(path: str) -> set[int]:
        return {client.get(f"xn--bcher-kva.test{path}").status for client in clients(lab)}

    assert shoal(lab, "secret", "create", "admins", "-", given="a:b").returncode == 0
    web = service("bücher.test:8000, admin=bücher.test/admin:8000, *.books.test:8000")
    web["deploy"]["labels"]["shoal.route.admin.password"] = "admins"
    done = deploy(lab, "books", web=web)
    assert done.returncode == 0, done.stderr
    assert "xn--bcher-kva.test/admin answers with its password" in done.stdout
    wait_until(lambda: statuses("/") == {200}, "all proxies have the routes", 90)
    assert (statuses("/admin"), statuses("/ADMIN")) == ({401}, {400})
    assert shoal(lab, "route", "ls").stdout.count("password in admins") == 1
    for host, asked in (("bücher.test", "xn--bcher-kva.test"), ("*.books.test", "x.books.test")):
        for switch, status in (("on", 503), ("off", 200)):
            done = shoal(lab, "route", "maintenance", switch, host)
            assert done.returncode == 0, done.stderr
            assert {client.get(asked).status for client in clients(lab)} == {status}
    assert shoal(lab, "stack", "rm", "books").returncode == 0
