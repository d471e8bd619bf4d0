"""Takes over a port from Docker's routing mesh, and gives it back. `make migrate-vm` runs this."""

import time
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.support.lab.beside_docker import Both, Requests, has_routing_mesh

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(7200),
    pytest.mark.skipif(not has_routing_mesh(), reason="needs IPVS: make migrate-vm"),
]

# The host name of a task, which it answers with, has the id of its node, and so names its cluster.
STACK = """
version: "3.9"
services:
  web:
    image: web:1
    hostname: "{{.Node.ID}}"
    ports: ["8080:80"]
    healthcheck: {test: /bin/wget -q -O /dev/null 127.0.0.1, interval: 5s, timeout: 1m, retries: 99}
    deploy: {placement: {constraints: [node.hostname==m2]}}
"""


def test_a_published_port_loses_no_request(cluster: Cluster, tmp_path: Path) -> None:
    both = Both(cluster, 2)
    both.form_swarm()
    both.load(images.web_archive(tmp_path, 1))
    both.cli("stack", "deploy", "--resolve-image=never", "-c", "-", "site", data=STACK)
    both.wait_in_docker({"site_web": 1})
    both.migrate("node", on=cluster.machine("m2"))
    with Requests(cluster, 8080, cluster.machines) as requests:
        wait_until(lambda: requests.in_a_row >= 4, "Docker answers at both machines", 60)
        early = len(requests.failed)
        for verb, api in (("move", both.first.api), ("back", both.docker)):
            began, count = time.monotonic(), len(requests.answers)
            both.migrate(verb, "site")
            assert requests.fresh().split()[0] == api.get("/nodes/m2")["ID"]
            print(  # noqa: T201
                f"{verb}: {time.monotonic() - began:.0f} s, {len(requests.answers) - count} "
                f"requests answered; lost so far: {requests.failed[early:]}"
            )
    assert requests.failed[early:] == []
