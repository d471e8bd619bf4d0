"""A worker keeps its routes answering while the only manager is away."""

import json
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from common.model.proxy_network import PROXY
from lab import routes
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.routes import Client
from tests.support.lab.haproxy_versions import both_versions

pytestmark = [pytest.mark.root, pytest.mark.timeout(300), both_versions(in_ci="system")]


def shoal(machine: Machine, *words: str, given: str = "") -> str:
    command, environment = [sys.executable, "-m", "cli.main", *words], machine.shell_environment()
    done = subprocess.run(command, input=given, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def service(name: str, role: str = "") -> dict[str, Any]:
    """Return a service whose tasks answer with the name of their node."""
    made = routes.service(f"{name}.test:8000") | {"hostname": "{{.Node.Hostname}}"}
    if role:
        made["deploy"]["placement"] = {"constraints": [f"node.role=={role}"]}
    else:
        del made["deploy"]["replicas"]
        made["deploy"]["mode"] = "global"
    return made


def answering(client: Client, host: str) -> set[str]:
    return {client.get(host).text.split()[0] for _ in range(4)}


def used_tasks(machine: Machine, host: str) -> int:
    start = f'shoal_route_tasks{{route="{host}"'
    lines = machine.api.get("/metrics").splitlines()
    return sum(int(line.split()[-1]) for line in lines if line.startswith(start))


@pytest.fixture(scope="module")
def lab(cluster: Cluster) -> Cluster:
    cluster.up(2, 1)
    routes.load_image(cluster)
    near = service("near", "worker") | {"ports": ["8080:8000"]}
    near["volumes"].append("data:/data")
    services = {"both": service("both"), "far": service("far", "manager"), "near": near}
    file = json.dumps({"services": services, "volumes": {"data": {}}})
    words = "stack", "deploy", "--resolve-image", "never", "-f", "-", "app"
    shoal(cluster.machines[0], *words, given=file)
    return cluster


@pytest.fixture
def client(lab: Cluster) -> Iterator[Client]:
    """Yield a client of the worker, while the manager's daemon is stopped."""
    manager, worker = lab.machines
    made = Client(lab, worker.ip)
    for host, nodes in {"both": {"m1", "m2"}, "far": {"m1"}, "near": {"m2"}}.items():
        wait_until(lambda h=host, n=nodes: answering(made, f"{h}.test") == n, f"{host} answers", 90)
    manager.kill_daemon()
    yield made
    manager.heal()
    manager.start_daemon()
    lab.wait_ready(2)


def test_crashed_tasks_and_proxies_are_restarted(lab: Cluster, client: Client) -> None:
    manager, worker = lab.machines
    ids = shoal(worker, "ps", "-q").split()
    pids = {worker.api.get(f"/containers/{id}/json")["State"]["Pid"] for id in ids}
    worker.exec("kill", "-KILL", *map(str, pids))
    wait_until(lambda: pids.isdisjoint(worker.processes), "they have ended", 30)
    wait_until(lambda: client.get("near.test").status == 200, "the route answers", 60)
    wait_until(lambda: answering(client, "both.test") == {"m1", "m2"}, "both answer", 60)
    wget = "timeout", "30", "busybox", "wget", "-Y", "off", "-qO-", f"http://{manager.ip}:8080"
    assert lab.switch.run(wget).stdout.startswith(b"m2")
    manager.start_daemon()

    def known_pids() -> set[int]:
        found = (task["Status"].get("ContainerStatus", {}) for task in manager.api.get("/tasks"))
        return {one.get("PID") for one in found if one.get("ContainerID", "")[:12] in ids}

    wait_until(lambda: pids.isdisjoint(known_pids()), "the leader has the news", 60)
    assert set(shoal(worker, "ps", "-q").split()) == set(ids)


def test_requests_and_websockets_outlast_a_short_outage(lab: Cluster, client: Client) -> None:
    manager, worker = lab.machines
    with (
        client.websocket("both.test") as one,
        client.websocket("both.test") as other,
        ThreadPoolExecutor() as threads,
    ):
        manager.cut()
        waiting = threads.submit(client.get, "far.test", put="body")
        time.sleep(8.5)
        manager.heal()
        assert waiting.result().status == 200
        assert routes.echoes(one)
        assert routes.echoes(other)
    wait_until(lambda: used_tasks(worker, "both.test") == 2, "the task is used again", 30)


@pytest.mark.release_check
def test_a_lost_task_is_avoided_and_its_websockets_end(lab: Cluster, client: Client) -> None:
    manager, worker = lab.machines
    websockets = [client.websocket("both.test") for _ in range(2)]
    manager.start_daemon()
    lab.wait_ready(2)
    shoal(manager, "service", "update", "-d", "--label-add", "shoal.route.trusted=192.0.2.1", PROXY)
    [proxy] = shoal(worker, "ps", "-q", "--filter", f"name={PROXY}").split()
    wait_until(lambda: "stopped" in shoal(worker, "logs", proxy), "the proxy reloads", 60)
    wait_until(lambda: used_tasks(worker, "both.test") == 2, "both tasks are used", 60)
    manager.kill_daemon()
    websockets += [client.websocket("both.test") for _ in range(2)]
    try:
        manager.cut()
        wait_until(lambda: used_tasks(worker, "both.test") == 1, "the task is avoided", 30)
        assert answering(client, "both.test") == {"m2"}
        wait_until(lambda: len(select.select(websockets, [], [], 0)[0]) == 2, "two end", 60)
        assert sum(map(routes.echoes, websockets)) == 2
    finally:
        for websocket in websockets:
            websocket.close()
    worker.kill_daemon()
    worker.start_daemon()
    manager.heal()
    wait_until(lambda: answering(client, "both.test") == {"m1", "m2"}, "the task is back", 30)
