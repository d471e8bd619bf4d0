"""Times the deployment of one changed source line: `python -m bench.release [--times N]`.

Needs root, busybox-static, haproxy, sshd, dockerd on PATH, and tests/support/newest_docker.sh.

    Shoal    `shoal stack deploy` through ssh:// to one of three managers; two replicas and a route
    Compose  `docker compose up -d --build --wait` at the socket of one machine; one container

Both build the same Dockerfile, have the same health check, and take turns. All times count from the
start of the command. A client sends 50 requests a second, each on a new connection.
"""

import argparse
import contextlib
import datetime as dt
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from bench.docker_swarm import DockerCluster
from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.routes import Client
from tests.support import ssh_lab
from tests.support.docker_cli import NEWEST, Docker

HOST = "app.test"
REQUEST_S = 0.02
DOCKERFILE = """FROM web:1
COPY requirements.txt /
RUN cp /requirements.txt /installed
COPY src /www/
"""
HEALTHCHECK = {
    "test": ["CMD", images.HEALTH_COMMAND],
    "interval": "10s",
    "start_period": "20s",
    "start_interval": "250ms",
}
FIRST, ONLY, ENDED = "the new code answers", "only the new code answers", "the command has ended"


class Request(NamedTuple):
    sent: float
    answered: float
    text: str | None  # None if it has failed


class Round(NamedTuple):
    """One deployment. `moments` are the seconds after which each thing had happened."""

    began: float
    moments: dict[str, float]
    failed: int
    requests: int


class Site:
    """A project's directory, and the command that deploys it to `cluster`."""

    def __init__(
        self, cluster: Cluster, keys: dict[str, Any], start: Callable[[Path], subprocess.Popen[str]]
    ) -> None:
        self._start = start
        self._client = Client(cluster, cluster.machines[0].ip)
        self._directory = cluster.directory / "project"
        (self._directory / "src").mkdir(parents=True)
        service = {"build": ".", "healthcheck": HEALTHCHECK, **keys}
        files = {f"src/module{number}.py": f"# {number}\n" * 500 for number in range(200)}
        files |= {"Dockerfile": DOCKERFILE, "requirements.txt": "none\n"}
        files["compose.yaml"] = json.dumps({"name": "app", "services": {"web": service}})
        for name, text in files.items():
            (self._directory / name).write_text(text)
        cluster.load(images.web_archive(cluster.directory, 1, healthcheck=False))

    def deploy(self, code: str) -> Round:
        """Change the line to `code`, and deploy under requests."""
        (self._directory / "src/line").write_text(code)
        moments, said = dict[str, float](), ""
        with self._requests() as answers:
            began = time.time()
            with self._start(self._directory / "compose.yaml") as command:
                assert command.stdout is not None
                for line in command.stdout:
                    said += line
                    if "built" in line.lower():
                        moments.setdefault("the image is built", time.time() - began)
            moments[ENDED] = time.time() - began
            if command.returncode:
                sys.exit(f"the deployment failed:\n{said}")
            wait_until(lambda: [one.text for one in answers[-50:]] == [code] * 50, ONLY, 60)
        last_other = max((one.sent for one in answers if one.text != code), default=began)
        moments[FIRST] = min(one.answered for one in answers if one.text == code) - began
        moments[ONLY] = min(one.answered for one in answers if one.sent > last_other) - began
        return Round(began, moments, sum(one.text is None for one in answers), len(answers))

    @contextlib.contextmanager
    def _requests(self) -> Iterator[list[Request]]:
        """Yield a growing list of requests. One that hangs does not delay the next."""
        answers: list[Request] = []
        done = threading.Event()

        def ask() -> None:
            sent, answer = time.time(), self._client.get(f"{HOST}/line")
            answers.append(
                Request(sent, time.time(), answer.text if answer.status == 200 else None)
            )

        def keep_asking() -> None:
            with ThreadPoolExecutor(200) as pool:
                while not done.wait(REQUEST_S):
                    pool.submit(ask)

        thread = threading.Thread(target=keep_asking)
        thread.start()
        try:
            yield answers
        finally:
            done.set()
            thread.join()


def shoal_site(cluster: Cluster) -> tuple[Site, ssh_lab.Laptop]:
    cluster.prepare(3)
    laptop, first = ssh_lab.Laptop(cluster), cluster.machines[0]
    ssh_lab.rent(first, laptop)
    (first.directory / "bin/shoal").symlink_to("installed")
    cluster.up(3)

    def start(file: Path) -> subprocess.Popen[str]:
        host = f"ssh://root@{first.ip}"
        return laptop.start("-H", host, "stack", "deploy", "--resolve-image=never", "-f", str(file))

    keys = {"deploy": {"replicas": 2, "labels": {"shoal.route": f"{HOST}:80"}}}
    return Site(cluster, keys, start), laptop


def compose_site(cluster: DockerCluster) -> Site:
    cluster.boot(1)
    docker = Docker(str(NEWEST), cluster.machines[0], cluster.directory / "home")
    # Compose refuses conda-forge's buildx, which does not know its own version.
    docker.env["DOCKER_BUILDKIT"] = "0"

    def start(file: Path) -> subprocess.Popen[str]:
        return docker.start("compose", "-f", str(file), "up", "-d", "--build", "--wait")

    return Site(cluster, {"ports": ["80:80"]}, start)


def in_cluster(cluster: Cluster, began: float) -> dict[str, float]:
    """Return the moments of the last deployment that Shoal's objects tell."""

    def after(text: str) -> float:
        return dt.datetime.fromisoformat(text).timestamp() - began

    api, found = cluster.machines[0].api, {}
    machines = {node["ID"]: node["Description"]["Hostname"] for node in cluster.nodes()}
    tasks = api.get("/tasks", filters={"service": ["app_web"], "desired-state": ["running"]})
    for number, task in enumerate(sorted(tasks, key=lambda task: after(task["CreatedAt"])), 1):
        id = task["Status"]["ContainerStatus"]["ContainerID"]
        container = cluster.machine(machines[task["NodeID"]]).api.get(f"/containers/{id}/json")
        found[f"task {number} exists"] = after(task["CreatedAt"])
        found[f"task {number} has its image"] = after(container["Created"])
        found[f"task {number} has started"] = after(container["State"]["StartedAt"])
        found[f"task {number} is healthy"] = after(task["Status"]["Timestamp"])
    return found


def logins(laptop: ssh_lab.Laptop) -> int:
    return len((laptop.home / "ssh.log").read_text().splitlines())


def report(shoal: list[Round], compose: list[Round]) -> None:
    own, peer = (
        {name: statistics.median(one.moments[name] for one in rounds) for name in rounds[0].moments}
        for rounds in (shoal, compose)
    )
    print(f"{f'median of {len(shoal)}, seconds until':<30}{'Shoal':>8}{'Compose':>9}{'ratio':>7}")
    for name in sorted(own, key=own.__getitem__):
        beside = f"{peer[name]:9.2f}{own[name] / peer[name]:7.2f}" if name in peer else ""
        print(f"{name:<30}{own[name]:8.2f}{beside}")
    for name, rounds in (("Shoal", shoal), ("Compose", compose)):
        failed, requests = sum(one.failed for one in rounds), sum(one.requests for one in rounds)
        print(f"{name}: {failed} of {requests} requests failed")


def main() -> None:
    """Run both in turns, and print the medians. The exit code is 1 if Shoal failed a request."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--times", type=int, default=5)
    times = parser.parse_args().times
    with contextlib.ExitStack() as labs:
        cluster, peer = Cluster("bench-release"), DockerCluster("bench-release-docker")
        for lab in (cluster, peer):
            lab.down()
            labs.callback(lab.down)
        (own_site, laptop), peer_site = shoal_site(cluster), compose_site(peer)
        for site in (own_site, peer_site):
            site.deploy("first")
        before = logins(laptop)
        shoal, compose = [], []
        for number in range(times):
            shoal.append(done := own_site.deploy(f"change {number}"))
            done.moments.update(in_cluster(cluster, done.began))
            compose.append(peer_site.deploy(f"change {number}"))
        report(shoal, compose)
        print(f"ssh logins for each deployment: {(logins(laptop) - before) / times:g}")
        print(f"Docker {peer.machines[0].api.get('/version')['Version']}")
    print(f"load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    sys.exit(any(one.failed for one in shoal))


if __name__ == "__main__":
    main()
