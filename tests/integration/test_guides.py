"""Types the commands of the README and of docs/guides/ on one lab. Each must exit with 0.

tests/support/manual.py says which commands are left out, and what is changed in the others.
"""

import re
import sys
from pathlib import Path

import pytest

from lab import images, routes
from lab.api import wait_until
from lab.images import File
from tests.support import manual, registry
from tests.support.lab.matrices import split_cases

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not registry.BINARY, reason="docker-registry is missing"),
]

SETTINGS = {"node_generic_resources": ["gpu=GPU-1"], "service_rights": ["devices", "privileged"]}
FILES = {"Dockerfile": "FROM nginx\n", "web/Dockerfile": "FROM nginx\n"}
FILES |= {"token.txt": "token", "new.txt": "new password", "schema.sql": "SELECT 1"}
FILES |= {"db.env": "POSTGRES_PASSWORD=secret"}
PAGES = [page for page in manual.PAGES if manual.typed(page)]
# The README, the guide to stacks, and the pages whose features have no other lab test.
PAGES_OF_CI = ["README", "stacks", "autoscaling", "placement", "scheduled-jobs"]


def load_stand_ins(cluster):
    """Give each machine the lab's images, under the names that the pages use."""

    def image(name, files, command):
        check = {"Test": ["CMD", "true"], "StartPeriod": 600 * 10**9, "StartInterval": 10**8}
        if files is server:
            check["Test"] = ["CMD", "nc", "127.0.0.1", "5000", "-e", "true"]
        config = {"Cmd": command, "StopSignal": "KILL", "Healthcheck": check}
        layers = [images.base_layer(), images.layer(files)]
        return images.archive(cluster.directory / "image.tar", name, layers, config)

    program = Path(registry.BINARY)
    server = {
        str(p)[1:]: File(p.read_bytes(), 0o755) for p in (program, *images.libraries(program))
    }
    settings = "version: 0.1\nstorage: {filesystem: {rootdirectory: /data}}\nhttp: {addr: ':5000'}"
    server["config.yml"] = File(settings.encode())
    cluster.machines[0].api.load(
        image("registry:2", server, [str(program), "serve", "/config.yml"])
    )
    # A restore that writes no files is refused.
    restic = b'#!/bin/sh\n[ "$1" != restore ] || echo rows >/volumes/data/dump.sql\n'
    tools = {"bin/restic": File(restic, 0o755), "bin/pg_dumpall": File(b"#!/bin/sh\n", 0o755)}
    cluster.load(image("postgres:17", tools, ["sleep", "1d"]))
    for name in ("restic/restic:latest", "report:1", "alpine:latest"):
        cluster.load(image(name, tools, ["true"]))
    cluster.load(*(images.web_archive(cluster.directory, version) for version in (1, 2)))
    for machine in cluster.machines:
        for name in ("nginx", "nginx:1.28-alpine", "train:1", "vpn:1", "agent:1"):
            machine.api.post(f"/images/web:1/tag?repo={name}")


def run(cluster, directory, command):
    name, command = re.fullmatch(r"(?:(m\d)# )?(.+)", manual.on_lab(command)).groups("m1")
    machine = cluster.machine(name)
    variables = {
        "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
        "HOME": directory,
        "SHOAL_HOST": machine.host,
        "RUN_DIR": machine.run_dir,
        "SSH_AUTH_SOCK": cluster.directory / "ssh-agent",
    }
    # Only requests to localhost are sent on the machine, which does not have the reader's files.
    place, start = (machine, "/") if "busybox wget" in command else (cluster.switch, directory)
    words = ["env", "-i", f"--chdir={start}", *(f"{k}={v}" for k, v in variables.items())]
    place.run([*words, "sh", "-ec", command], deadline_s=180, stdin=b"")


@pytest.fixture(scope="module")
def lab(cluster):
    cluster.up(3)
    load_stand_ins(cluster)
    port = manual.REGISTRY.partition(":")[2]
    create = f"shoal service create --name hub --constraint node.hostname==m1 -p {port}:5000"
    run(cluster, cluster.directory, f"{create} registry:2")
    run(cluster, cluster.directory, manual.ANSWERS.format(f"{manual.REGISTRY}/v2/"))
    return cluster


def remove_services(lab, wanted):
    api = lab.machines[0].api
    names = {service["Spec"]["Name"] for service in api.get("/services")}
    # Shoal itself removes the job that makes backups, and needs the proxy while a route exists.
    for name in sorted(names - {"hub", "db-backup"}, key="shoal-proxy".__eq__):
        if wanted(name):
            api.delete(f"/services/{name}")


def write_files(page, directory):
    key = routes.certificate("app.example.com").decode()
    files = FILES | {"fullchain.pem": key, "privkey.pem": ""}
    blocks = manual.compose_files(manual.PAGES[page])
    for name, block in zip(("compose.yaml", "shoal.yaml"), blocks, strict=False):
        # The lab's images listen on port 80.
        block = re.sub(r"app\.example\.com:\d+", "app.test:80", block)
        files[name] = block.replace("registry.example.com", manual.REGISTRY)
    (directory / "web").mkdir()
    for name, text in files.items():
        (directory / name).write_text(text)


@pytest.mark.parametrize("page", split_cases(PAGES, in_ci=PAGES_OF_CI))
def test_the_commands_of_a_page_work(lab, page, tmp_path):
    write_files(page, tmp_path)
    before = dict(manual.BEFORE.get(page, {}))
    try:
        for command in manual.typed(page):
            assert re.match(manual.HARMLESS, manual.on_lab(command))
            for beginning in [key for key in before if command.startswith(key)]:
                run(lab, tmp_path, before.pop(beginning))
            # A page shows several ways to create the same service.
            if created := re.search(r"service create .*?--name (\S+)", command):
                remove_services(lab, created[1].__eq__)
            run(lab, tmp_path, command)
    finally:
        if any("--rebalance" in command for command in manual.typed(page)):
            run(lab, tmp_path, "shoal swarm update --rebalance 0")
        remove_services(lab, bool)
        wait_until(lambda: len(lab.machines[0].api.get("/services")) == 1, "only hub is left", 60)
