"""Drains a node, moves a volume, and deploys without a node, while visitors use the routes."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from lab import routes
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.routes import Client

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

SETTINGS = {"stop_grace_s": 3600}  # so that a test hangs if it waits for a grace period

# It ignores its stop signal, and ends when `release` tells it to.
HELD = {
    "image": routes.IMAGE,
    "entrypoint": ["sh", "-c", "trap 'exit 0' USR1; while :; do sleep 0.2; done"],
}


def start(lab: Cluster, line: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "cli.main", *line.split()],
        env=lab.machines[0].shell_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def output(command: subprocess.Popen[str]) -> str:
    said = command.communicate(timeout=180)[0]
    assert command.returncode == 0, said
    return said


def shoal(lab: Cluster, line: str) -> str:
    return output(start(lab, line))


def deploy(lab: Cluster, directory: Path, words: str, **file: Any) -> str:
    (directory / "compose.yaml").write_text(json.dumps(file))
    return shoal(lab, f"stack deploy --resolve-image never -f {directory}/compose.yaml {words}")


def built(directory: Path, service: dict[str, Any]) -> dict[str, Any]:
    """Return `service` with an image that no worker has yet."""
    context = directory / "context"
    context.mkdir(exist_ok=True)
    (context / "mark").write_text(json.dumps(service))
    (context / "Dockerfile").write_text(f"FROM {routes.IMAGE}\nCOPY mark /\n")
    return {key: value for key, value in service.items() if key != "image"} | {"build": "context"}


def containers(machine: Machine, service: str) -> list[str]:
    found = machine.api.get("/containers/json")
    return [one["Id"] for one in found if one["Names"][0].startswith(f"/{service}.")]


def release(machine: Machine, container: str) -> None:
    machine.api.post(f"/containers/{container}/kill", signal="USR1")


def version(client: Client, host: str) -> str:
    try:
        answer = client.get(host)
    except OSError:
        return ""
    return answer.text.split()[1] if answer.status == 200 else ""


@pytest.fixture(scope="module")
def lab(cluster: Cluster) -> Cluster:
    cluster.up(3, 3)
    routes.load_image(cluster)
    return cluster


def test_a_drain_loses_no_request_and_no_job(lab: Cluster, tmp_path: Path) -> None:
    first, _, last = lab.machines
    for name in ("m1", "m2"):
        shoal(lab, f"node drain {name}")
    job = HELD | {"deploy": {"mode": "replicated-job"}}
    deploy(lab, tmp_path, "--detach a", services={"web": routes.service("a.test:8000"), "job": job})
    near, far = Client(lab, last.ip), Client(lab, first.ip)
    wait_until(lambda: version(near, "a.test") and version(far, "a.test"), "it answers", 90)
    wait_until(lambda: containers(last, "a_job"), "the job runs", 60)
    [running] = containers(last, "a_job")
    shoal(lab, "node activate m1 m2")
    plan = shoal(lab, "node drain --dry-run m3")
    assert "a_job stays on m3 until its run has ended" in plan
    assert "nothing is changed: 1 to move\n" in plan

    with near.load("a.test") as here, far.load("a.test") as there:
        drain = start(lab, "node drain --wait m3")
        wait_until(lambda: not containers(last, "a_web"), "web has left", 90)
        assert drain.poll() is None
        release(last, running)
        assert output(drain).endswith("drained\n")
    assert set(here) == set(there) == {"1"}
    tasks = first.api.get("/tasks", filters={"service": ["a_job"]})
    assert [task["Status"]["State"] for task in tasks] == ["complete"]
    shoal(lab, "node activate m3")


@pytest.mark.release_check
def test_a_site_does_not_wait_for_the_worker_on_its_volume(lab: Cluster, tmp_path: Path) -> None:
    first, home, target = lab.machines
    visitor = Client(lab, first.ip)

    def publish(number: int) -> None:
        web = built(tmp_path, routes.service("b.test:8000", version=number))
        web["volumes"].append("uploads:/uploads")
        web["deploy"]["placement"] = {"constraints": ["node.hostname==m2"]}
        worker = HELD | {"volumes": ["uploads:/uploads"], "environment": web["environment"]}
        worker["deploy"] = {key: web["deploy"][key] for key in ("placement", "update_config")}
        services = {"web": web, "worker": worker}
        deploy(lab, tmp_path, "--detach b", services=services, volumes={"uploads": {}})
        wait_until(lambda: version(visitor, "b.test") == str(number), "the release answers", 90)

    def wait_deployed(number: int) -> None:
        path = f"/shoal/stacks/b/deployments/{number}"
        wait_until(lambda: first.api.get(path)["State"] == "succeeded", "it is deployed", 90)

    publish(1)
    wait_deployed(1)
    [old] = containers(home, "b_worker")
    with visitor.websocket("b.test"):
        publish(2)
    release(home, old)
    wait_deployed(2)

    [worker] = containers(home, "b_worker")
    task = home.api.get(f"/containers/{worker}/json")["Name"].rpartition(".")[2]
    image = first.api.get("/services/b_web")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    with visitor.load("b.test") as answers:
        move = start(lab, "volume move b_uploads m3")
        wait_until(
            lambda: first.api.get(f"/tasks/{task}")["DesiredState"] == "shutdown", "it stops", 90
        )
        assert target.api.get(f"/images/{image}/json")
        so_far = answers["2"]
        wait_until(lambda: answers["2"] > so_far + 100, "the site still answers", 60)
    assert set(answers) == {"2"}
    release(home, worker)
    output(move)
    assert containers(target, "b_web")
    wait_until(lambda: version(visitor, "b.test") == "2", "the site answers again", 30)


@pytest.mark.release_check
def test_a_stack_is_deployed_just_after_a_power_cut(lab: Cluster, tmp_path: Path) -> None:
    first, _, last = lab.machines
    visitor = Client(lab, first.ip)

    def publish(number: int) -> str:
        api = built(tmp_path, routes.service("api.test:8000", version=number, replicas=3))
        api["deploy"]["placement"] = {"max_replicas_per_node": 1}
        front = routes.service("c.test:8000", version=number) | {"depends_on": ["api"]}
        del front["deploy"]["replicas"]
        front["deploy"]["mode"] = "global"
        return deploy(lab, tmp_path, "c", services={"api": api, "front": front})

    publish(1)
    last.kill()
    assert "node m3 is down, so c_api, c_front" in publish(2)
    assert version(visitor, "api.test") == version(visitor, "c.test") == "2"
    assert "node m3 is down" in shoal(lab, "stack rollback c")
    assert version(visitor, "api.test") == version(visitor, "c.test") == "1"
