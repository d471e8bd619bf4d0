"""Runs the unmodified docker command against a cluster of lab machines."""

import functools
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.integration.machine_network import process_listening
from tests.support.fakes import fake_csi
from tests.support.lab.docker_cli import Docker
from tests.support.lab.matrices import split_cases

CLIENTS = split_cases(["debian", "newest"], in_ci=["newest"])
pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(300),
    pytest.mark.parametrize("program", CLIENTS, indirect=True, scope="module"),
]


SETTINGS = {  # settings of the machines' daemons
    "node_generic_resources": ["gpu=GPU-1"],
    "resource_access": {"gpu": {"devices": ["/dev/zero:/dev/gpu0"]}},
    "service_rights": ["devices"],
}

# Time for which docker watches a service's tasks after all of them run. The default is 5 s.
WATCHED = ("--update-monitor", "100ms")


@pytest.fixture(scope="module")
def booted(cluster: Cluster) -> Iterator[Cluster]:
    """Start three machines without a cluster. The first one has a storage plugin."""
    cluster.boot(3)
    first, data = cluster.machines[0], cluster.directory / "storage"
    data.mkdir()
    socket = first.run_dir / "csi" / "fake.sock"
    with first.popen([sys.executable, "-P", fake_csi.__file__, str(socket), str(data)]) as plugin:
        yield cluster
        plugin.kill()


@pytest.fixture(scope="module")
def docker_on(
    booted: Cluster, program: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[[int], Docker]]:
    """Create a cluster. Return a function that returns the docker command for machine N.

    Machine 1 is the first manager, 2 is a worker, 3 is a manager.
    """
    home = tmp_path_factory.mktemp("home")
    machines = [Docker(program, machine, home) for machine in booted.machines]
    first, second, third = machines
    out = first("swarm", "init", "--advertise-addr", first.machine.ip)
    assert "Swarm initialized: current node" in out
    for role, docker in (("worker", second), ("manager", third)):
        token = first("swarm", "join-token", "-q", role)
        joined = docker(
            "swarm", "join", "--token", token,
            "--advertise-addr", docker.machine.ip, f"{first.machine.ip}:2377",
        )  # fmt: skip
        assert joined == f"This node joined a swarm as a {role}."
    directory = tmp_path_factory.mktemp("images")
    for version in (1, 2):
        archive = images.web_archive(directory, version).read_bytes()
        for docker in machines:
            assert f"Loaded image: web:{version}" in docker("load", data=archive)
    booted.wait_ready(3)
    yield lambda number: machines[number - 1]
    for docker in (third, second, first):
        docker("swarm", "leave", "--force")


@pytest.fixture(scope="module")
def docker(docker_on: Callable[[int], Docker]) -> Docker:
    return docker_on(1)


@pytest.fixture(scope="module")
def service(docker: Docker) -> str:
    """Create a service with three replicas on an overlay.

    The command has most of docker's flags.
    """
    docker("network", "create", "-d", "overlay", "--attachable", "--ipv6", "net")
    docker(
        "service", "create", "--name", "web", "--replicas", "3", "--network", "net",
        "--publish", "8081:80", "--env", "COLOUR=blue", "--label", "tier=front",
        "--container-label", "kind=test", "--hostname", "web-{{.Task.Slot}}",
        "--limit-cpu", "0.5", "--limit-memory", "64m", "--reserve-memory", "16m",
        "--mount", "type=volume,source=data,target=/data", "--mount", "type=tmpfs,target=/scratch",
        "--constraint", "node.platform.os==linux",
        "--constraint", "node.role in (manager, worker)",
        "--constraint", "node.labels.none notexists", "--constraint", "node.hostname =~ m*",
        "--restart-condition", "any",
        "--restart-delay", "100ms", "--restart-max-attempts", "5", "--restart-window", "10s",
        "--stop-grace-period", "5s", "--update-parallelism", "1", "--update-delay", "0s",
        "--update-order", "stop-first", "--update-failure-action", "pause",
        "--update-monitor", "500ms", "--update-max-failure-ratio", "0.1",
        "--rollback-parallelism", "2", "--rollback-monitor", "500ms",
        "--rollback-order", "stop-first",
        "--health-cmd", "/bin/healthy", "--health-interval", "1s", "--health-timeout", "2s",
        "--health-retries", "3", "--user", "root", "--workdir", "/tmp", "-q", "web:1",
    )  # fmt: skip
    return "web"


def container_here(docker: Docker, service: str) -> str:
    """Return a running container of `service` on the machine that docker is connected to."""
    wanted = f"label=com.docker.swarm.service.name={service}"
    wait_until(lambda: bool(docker("ps", "-q", "--filter", wanted)), "a container is here", 20)
    return docker("ps", "-q", "--filter", wanted).splitlines()[0]


def test_docker_info_and_version_describe_the_swarm(docker: Docker) -> None:
    info = json.loads(docker("info", "--format", "{{json .}}"))
    assert info["Swarm"]["LocalNodeState"] == "active"
    assert info["Swarm"]["Nodes"] == 3
    assert info["Swarm"]["Managers"] == 2
    assert "Server: Shoal" in docker("version")
    assert "Swarm: active" in docker("info")
    assert docker("swarm", "ca").startswith("-----BEGIN CERTIFICATE-----")


def test_nodes_can_be_listed_labelled_and_paused(docker_on: Callable[[int], Docker]) -> None:
    docker = docker_on(3)  # a manager that may have to forward requests to the leader
    assert len(docker("node", "ls", "-q").splitlines()) == 3
    assert "Leader" in docker("node", "ls")
    docker("node", "update", "--label-add", "zone=a", "m2")
    assert json.loads(docker("node", "inspect", "m2"))[0]["Spec"]["Labels"] == {"zone": "a"}
    docker("node", "update", "--availability", "pause", "m2")
    docker("node", "update", "--availability", "active", "m2")
    assert docker("node", "ls", "--filter", "name=m2", "--format", "{{.Availability}}") == "Active"
    assert docker("node", "ps", "self") != ""


def test_a_node_is_promoted_and_demoted(docker_on: Callable[[int], Docker]) -> None:
    docker = docker_on(1)
    docker("node", "promote", "m2")

    def managers() -> int:
        info = json.loads(docker_on(1)("info", "--format", "{{json .Swarm}}"))
        return int(info["Managers"])

    def is_manager() -> bool:
        return "Reachable" in docker("node", "ls", "--filter", "name=m2")

    wait_until(is_manager, "promoted", 30)
    assert managers() == 3
    docker("node", "demote", "m2")
    wait_until(
        lambda: "Reachable" not in docker("node", "ls", "--filter", "name=m2"), "demoted", 30
    )
    refusal = "node is not a swarm manager"
    wait_until(lambda: refusal in docker_on(2).run("node", "ls").stderr, "m2 is a worker", 30)


def test_a_service_is_listed_and_inspected(docker: Docker, service: str) -> None:
    assert docker("service", "ls", "--format", "{{.Name}} {{.Mode}} {{.Replicas}} {{.Image}}") == (
        "web replicated 3/3 web:1"
    )
    assert "*:8081->80/tcp" in docker("service", "ls")
    assert "CurrentState" not in docker("service", "ps", service)
    assert (
        docker("service", "ps", "--filter", "desired-state=running", "-q", service).count("\n") == 2
    )
    found = json.loads(docker("service", "inspect", service))[0]
    container = found["Spec"]["TaskTemplate"]["ContainerSpec"]
    assert container["Env"] == ["COLOUR=blue"]
    assert found["Endpoint"]["VirtualIPs"]
    assert "UpdateConfig" in docker("service", "inspect", "--pretty", service)


def test_a_service_answers_at_its_ipv6_address(docker: Docker, service: str) -> None:
    """On a network with --ipv6, tasks and the virtual IP have IPv4 and IPv6 addresses."""
    vips = json.loads(docker("service", "inspect", service))[0]["Endpoint"]["VirtualIPs"]
    address = next(vip["Addr"] for vip in vips if ":" in vip["Addr"]).partition("/")[0]
    container = container_here(docker, service)
    assert address in docker("exec", container, "nslookup", "web")
    ask = f"for i in $(seq 30); do wget -qO- http://[{address}]; done | sort | uniq -c"
    assert docker("exec", container, "sh", "-c", ask).count("web-") == 3


def test_the_flags_of_a_service_apply_in_its_containers(docker: Docker, service: str) -> None:
    container = container_here(docker, service)
    assert docker("exec", container, "sh", "-c", "echo $COLOUR; pwd").split() == ["blue", "/tmp"]
    assert docker("exec", container, "hostname").startswith("web-")
    script = ("sh", "-c", "echo $A$PWD$HOME")
    assert docker("exec", "-w", "/", "-e", "A=1", "-e", "HOME=", container, *script) == "1//"
    assert docker("exec", "-i", container, "cat", data=b"through and back") == "through and back"
    assert docker.run("exec", container, "sh", "-c", "exit 7").returncode == 7
    found = json.loads(docker("inspect", container))[0]
    assert found["HostConfig"]["Memory"] == 64 << 20
    assert found["State"]["Health"]["Status"] == "healthy"
    assert found["Config"]["Labels"]["kind"] == "test"
    assert {mount["Destination"] for mount in found["Mounts"]} >= {"/data"}


def test_logs_of_services_and_containers_can_be_read(docker: Docker, service: str) -> None:
    """The logs of a service come from all its tasks, and each line appears once."""
    container = container_here(docker, service)
    docker("exec", container, "sh", "-c", "echo said by hand >/proc/1/fd/1")
    wait_until(lambda: "said by hand" in docker("logs", container), "the log has it", 10)
    lines = docker("service", "logs", service).splitlines()
    assert any("said by hand" in line and line.startswith("web.") for line in lines), lines
    docker("exec", container, "sh", "-c", "echo said later >/proc/1/fd/1")
    wait_until(lambda: "said later" in docker("logs", container), "the log has it", 10)
    task = docker(
        "inspect", "--format", '{{index .Config.Labels "com.docker.swarm.task.id"}}', container
    )
    last = docker("service", "logs", "--raw", "--tail", "1", "--timestamps", task)
    assert last.endswith(" said later"), last
    moment = last.split()[0]
    assert docker("service", "logs", "--raw", "--since", moment, task) == "said later"
    detailed = docker("service", "logs", "--raw", "--details", "--tail", "1", task)
    assert f"com.docker.swarm.task.id={task}" in detailed


def test_a_service_is_scaled_updated_and_rolled_back(docker: Docker, service: str) -> None:
    """An update replaces all tasks, and a rollback returns to the previous spec."""
    docker("service", "scale", "web=4")
    docker("service", "update", "--image", "web:2", "--env-add", "SIZE=xl", "-q", service)
    assert docker("service", "ls", "--format", "{{.Replicas}} {{.Image}}") == "4/4 web:2"
    docker("service", "rollback", "-q", service)
    assert docker("service", "ls", "--format", "{{.Replicas}} {{.Image}}") == "4/4 web:1"
    api = docker.machine.api
    found = api.get(f"/services/{service}/history")
    assert [item["Cause"] for item in found] == ["rollback", "update", "create"]
    assert found[1]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] == "web:2"


def test_a_global_service_has_one_task_on_each_node(docker: Docker) -> None:
    docker("service", "create", "--name", "everywhere", "--mode", "global", "-q", *WATCHED, "web:1")
    nodes = docker("service", "ps", "--format", "{{.Node}}", "everywhere").splitlines()
    assert sorted(nodes) == ["m1", "m2", "m3"]
    docker("service", "rm", "everywhere")


def test_a_service_gets_its_requested_gpu_and_device(docker: Docker) -> None:
    """The task gets the device files and variables that the node's configuration lists for them."""
    docker(
        "service", "create", "-d", "-q", "--name", "gpu", "--generic-resource", "gpu=1",
        "--label", "shoal.devices=/dev/null:/dev/own", "--constraint", "node.hostname==m1", "web:1",
    )  # fmt: skip
    container = container_here(docker, "gpu")
    assert "DOCKER_RESOURCE_GPU=GPU-1" in docker("exec", container, "env")
    docker("exec", container, "sh", "-c", "test -c /dev/gpu0 -a -c /dev/own")
    docker("service", "rm", "gpu")


def test_replicated_and_global_jobs_run_to_completion(docker: Docker) -> None:
    """After an update, they run again.

    The docker command itself waits until all tasks have completed.
    """
    docker(
        "service", "create", "--name", "job", "--mode", "replicated-job", "--replicas", "4",
        "--max-concurrent", "2", "--no-healthcheck", "--entrypoint", "/bin/true", "-q", "web:1",
    )  # fmt: skip
    listed = ("service", "ls", "--filter", "name=job", "--format", "{{.Mode}} {{.Replicas}}")
    assert docker(*listed) == "replicated job 0/2 (4/4 completed)"
    states = docker("service", "ps", "--format", "{{.DesiredState}} {{.CurrentState}}", "job")
    assert states.count("Complete Complete") == 4
    docker("service", "update", "--force", "-q", "job")
    assert docker(*listed) == "replicated job 0/2 (4/4 completed)"
    docker("service", "rm", "job")
    docker(
        "service", "create", "--name", "each", "--mode", "global-job", "--no-healthcheck",
        "--entrypoint", "/bin/true", "-q", "web:1",
    )  # fmt: skip
    nodes = docker("service", "ps", "--format", "{{.Node}}", "each").splitlines()
    assert sorted(nodes) == ["m1", "m2", "m3"]
    docker("service", "rm", "each")


def test_tasks_get_secrets_and_configs_as_files(
    docker: Docker, docker_on: Callable[[int], Docker], tmp_path: Path
) -> None:
    """Secrets exist only in memory. A service update replaces a secret by a new one."""
    file = tmp_path / "app.conf"
    file.write_text("{{.Service.Name}} on {{.Node.Hostname}}\n")
    docker("secret", "create", "--label", "tier=web", "key-1", "-", data=b"sesame")
    docker("config", "create", "--template-driver", "golang", "app.conf", str(file))
    docker(
        "service", "create", "--name", "safe", "--mode", "global", "--no-healthcheck", "-q",
        *WATCHED, "--secret", "source=key-1,target=key,uid=33,gid=44,mode=0440",
        "--config", "source=app.conf,target=/etc/app.conf", "web:1",
    )  # fmt: skip
    for number in (1, 2, 3):
        client = docker_on(number)
        container = container_here(client, "safe")
        inside = functools.partial(client, "exec", container)
        assert inside("cat", "/run/secrets/key") == "sesame"
        assert inside("stat", "-c", "%u:%g %a", "/run/secrets/key") == "33:44 440"
        assert inside("cat", "/etc/app.conf") == f"safe on {client.machine.name}"
        assert client.run("exec", container, "sh", "-c", "echo x > /etc/app.conf").returncode
        assert "tmpfs" in inside("grep", "/run/secrets/key", "/proc/self/mounts")
        found = subprocess.run(
            ["grep", "-rlaF", "sesame", client.machine.state_dir], capture_output=True, check=False
        )
        assert not found.stdout, "a secret is on disk in clear"
    shown = docker("secret", "inspect", "key-1") + docker("service", "inspect", "safe")
    assert not re.search("sesame|c2VzYW1l", shown)
    assert "on {{.Node" in docker("config", "inspect", "--pretty", "app.conf")
    assert "key-1" in docker("secret", "ls", "--filter", "label=tier=web")
    assert "in use by the following service: safe" in docker.refused("secret", "rm", "key-1")
    docker("secret", "create", "key-2", "-", data=b"open")
    docker(
        "service", "update", "-q", "--secret-rm", "key-1",
        "--secret-add", "source=key-2,target=key,uid=33,gid=44,mode=0440", "safe",
    )  # fmt: skip
    # For a global service, docker counts only the nodes that have a new task already. So it can
    # return between two nodes' updates.
    state = ("service", "inspect", "--format", "{{.UpdateStatus.State}}", "safe")
    wait_until(lambda: docker(*state) == "completed", "all nodes are updated", 60)
    assert docker("exec", container_here(docker, "safe"), "cat", "/run/secrets/key") == "open"
    docker("secret", "rm", "key-1")
    docker("service", "rm", "safe")
    docker("secret", "rm", "key-2")
    docker("config", "rm", "app.conf")


STACK = """
version: "3.8"
services:
  web:
    image: web:1
    ports: ["8089:80"]
    networks: [front]
    secrets: [key]
    configs: [{source: app, target: /etc/app.conf}]
    volumes: ["data:/data"]
    healthcheck: {disable: true}
    deploy:
      replicas: 2
      labels: {tier: web}
      update_config: {parallelism: 2, order: start-first}
      restart_policy: {condition: on-failure}
      placement:
        constraints: ["node.role == manager"]
        preferences: [{spread: node.labels.zone}]
      resources: {limits: {cpus: "0.5", memory: 50M}, reservations: {memory: 10M}}
  late:
    image: web:1
    healthcheck: {disable: true}
    deploy:
      labels: {shoal.depends_on: "web:healthy,never"}
networks: {front: {driver: overlay, attachable: true}}
volumes: {data: {}}
secrets: {key: {file: ./key.txt}}
configs: {app: {file: ./app.conf}}
"""


def test_a_stack_is_deployed_changed_and_removed(docker: Docker, tmp_path: Path) -> None:
    (tmp_path / "key.txt").write_text("sesame")
    (tmp_path / "app.conf").write_text("colour=blue")
    file = tmp_path / "stack.yml"
    file.write_text(STACK)
    docker("stack", "deploy", "-c", str(file), "shop")
    replicas = ("stack", "services", "--format", "{{.Name}} {{.Replicas}} {{.Ports}}", "shop")
    wanted = "shop_web 2/2 *:8089->80/tcp"
    wait_until(lambda: wanted in docker(*replicas).splitlines(), "the stack runs", 30)
    waits = (
        "service",
        "ps",
        "--no-trunc",
        "--format",
        "{{.CurrentState}}: {{.Error}}",
        "shop_late",
    )
    why = "waits for service never, which does not exist"
    wait_until(lambda: why in docker(*waits), "what is to come later says why", 10)
    assert docker(*waits).startswith("New ")
    docker("service", "update", "-d", "--label-add", "shoal.depends_on=web", "shop_late")
    wait_until(lambda: "shop_late 1/1" in docker(*replicas), "the order is kept", 30)
    container = container_here(docker, "shop_web")
    assert docker("exec", container, "cat", "/run/secrets/key") == "sesame"
    assert docker("exec", container, "cat", "/etc/app.conf") == "colour=blue"
    assert "shop" in docker("stack", "ls")
    file.write_text(STACK.replace("replicas: 2", "replicas: 3"))
    docker("stack", "deploy", "-c", str(file), "shop")
    wait_until(lambda: "3/3" in docker(*replicas), "the stack has grown", 30)
    docker("stack", "rm", "shop")
    for kind in ("service", "secret", "config", "network"):
        assert "shop" not in docker(kind, "ls", "--format", "{{.Name}}")


def test_shoal_and_docker_can_deploy_the_same_stack_file(docker: Docker, tmp_path: Path) -> None:
    """If a secret has changed, `shoal` replaces it, and docker refuses the file."""
    shoal = Docker(str(Path(sys.executable).with_name("shoal")), docker.machine, tmp_path)
    key, file = tmp_path / "key.txt", tmp_path / "compose.yaml"
    key.write_text("one")
    file.write_text(
        "version: '3.8'\nservices: {app: {image: web:1, secrets: [key], healthcheck: "
        "{disable: true}, deploy: {update_config: {monitor: 100ms}}}}\n"
        "secrets: {key: {file: ./key.txt}}\n"
    )
    deploy = ("stack", "deploy", "-c", str(file), "both")
    docker(*deploy)
    key.write_text("two")
    assert "only updates to Labels are allowed" in docker.refused(*deploy)
    assert "update secret both_key" in shoal(*deploy)
    assert shoal("service", "exec", "both_app", "cat", "/run/secrets/key") == "two"
    names = docker("secret", "ls", "--format", "{{.Name}}").splitlines()
    assert names.count("both_key") == 1
    assert "both" in docker("stack", "ls", "--format", "{{.Name}}").splitlines()
    docker(*deploy)
    assert "remove service both_app" in shoal("stack", "rm", "both")


def test_networks_can_be_listed_created_and_removed(docker: Docker, service: str) -> None:
    rows = docker("network", "ls", "--format", "{{.Name}} {{.Driver}} {{.Scope}}").splitlines()
    assert "net overlay swarm" in rows
    assert "ingress overlay swarm" in rows
    # docker asks for a confirmation, and reads "y"
    asked = docker.run("network", "rm", "ingress", data=b"y\n")
    assert "because service" in asked.stderr
    again = docker.refused("network", "create", "-d", "overlay", "--ingress", "more")
    assert "already present" in again
    assert "bridge bridge local" in rows
    found = json.loads(docker("network", "inspect", "net"))[0]
    assert found["IPAM"]["Config"][0]["Subnet"].endswith("/24")
    assert "web" in docker.refused("network", "rm", "net")
    docker("network", "create", "--subnet", "10.99.0.0/24", "own")
    docker("network", "rm", "own")
    docker("network", "create", "-d", "overlay", "--subnet", "10.99.0.0/24", "other")
    shown = ("network", "inspect", "-f", "{{range .IPAM.Config}}{{.Subnet}}{{end}}", "other")
    assert docker(*shown) == "10.99.0.0/24"
    assert "overlap" in docker.refused(
        "network", "create", "-d", "overlay", "--subnet", "10.99.0.0/25", "third"
    )
    docker("network", "rm", "other")
    around = docker.machine.address.network
    refusal = docker.refused("network", "create", "-d", "overlay", "--subnet", str(around), "own")
    assert f"overlaps with {around}, a network of node m" in refusal


def box(docker: Docker, name: str, *arguments: str) -> str:
    """Start a plain container, and return its address on its first network."""
    # no DNS server listens at 127.0.0.1, so queries for outside names fail at once
    quick = ["--dns", "127.0.0.1"]
    docker("run", "-d", "--name", name, *quick, *arguments, "web:1", "sleep", "1000")
    shown = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}"
    return docker("inspect", "-f", shown, name).split()[0]


def resolve(docker: Docker, name: str, asked: str) -> str:
    """Resolve `asked` inside the container `name`. Return its first address; "" if it has none."""
    done = docker.run("exec", name, "nslookup", asked)
    answer = done.stdout.partition("Name:")[2].partition("Address:")[2].split()
    return answer[0] if answer and not done.returncode else ""


def test_plain_containers_reach_services_on_an_attachable_overlay(
    docker_on: Callable[[int], Docker], service: str
) -> None:
    """The containers join with `docker run --network` or `docker network connect`.

    One of them is on a manager, the other one on a worker.
    """
    docker, worker = docker_on(1), docker_on(2)
    there = box(worker, "there", "--network", "net", "--network-alias", "crate")
    box(docker, "here")
    docker("network", "connect", "--alias", "shelf", "net", "here")
    task = container_here(docker, service)
    wait_until(lambda: resolve(worker, "there", "shelf"), "the worker knows the later one", 10)
    for client, name in ((docker, "here"), (worker, "there"), (docker, task)):
        wait_until(lambda: resolve(client, name, "crate") == there, "it is known by its alias", 10)  # noqa: B023
        assert resolve(client, name, "shelf")
        client("exec", name, "ping", "-c1", "-W2", "there")
        client("exec", name, "wget", "-qO-", "http://web/")
    shown = json.loads(docker("network", "inspect", "net"))[0]["Containers"].values()
    assert "here" in {container["Name"] for container in shown}
    docker("network", "disconnect", "net", "here")
    assert resolve(docker, "here", "crate") == ""
    wait_until(lambda: resolve(worker, "there", "here") == "", "it is known no more", 10)
    docker("rm", "-f", "here")
    worker("rm", "-f", "there")


def test_containers_can_join_only_attachable_overlays(docker_on: Callable[[int], Docker]) -> None:
    docker, worker = docker_on(1), docker_on(2)
    docker("network", "create", "-d", "overlay", "closed")
    refusal = worker.refused("run", "--rm", "--network", "closed", "web:1")
    assert "network closed not manually attachable" in refusal
    assert "nosuch not found" in worker.refused("run", "--rm", "--network", "nosuch", "web:1")
    docker("network", "rm", "closed")
    docker("network", "create", "-d", "overlay", "--attachable", "--subnet", "10.98.0.0/24", "lone")
    assert box(worker, "fixed", "--network", "lone", "--ip", "10.98.0.77") == "10.98.0.77"
    taken = ("run", "--rm", "--network", "lone", "--ip", "10.98.0.77", "web:1")
    assert "Address already in use" in docker.refused(*taken)
    assert "in use by container fixed on node m2" in docker.refused("network", "rm", "lone")
    assert "lone" in worker("network", "ls", "--format", "{{.Name}}").splitlines()
    worker("rm", "-f", "fixed")
    wait_until(lambda: not docker.run("network", "rm", "lone").returncode, "it may go", 10)


def test_services_can_use_host_and_bridge_networks_of_nodes(
    docker_on: Callable[[int], Docker],
) -> None:
    """The tasks run on nodes that have the network's configuration."""
    docker = docker_on(1)
    quick = ("--no-healthcheck", "--stop-signal", "KILL", "-d", "-q", "web:1", "sleep", "1000")
    for number in (1, 3):
        subnet = ("--subnet", f"172.30.{number}.0/24")
        docker_on(number)("network", "create", "--config-only", *subnet, "ranges")
    near = ("--scope", "swarm", "--attachable", "--config-from", "ranges", "near")
    docker("network", "create", "-d", "bridge", *near)
    docker("service", "create", "--name", "spread", "--mode", "global", "--network", "near", *quick)
    docker("service", "create", "--name", "outside", "--network", "host", *quick)
    wait_until(lambda: "Running" in [task[1] for task in tasks(docker, "outside")], "it runs", 20)
    docker("service", "rm", "outside")

    def where() -> set[str]:
        return {node for node, state, _ in tasks(docker, "spread") if state == "Running"}

    wait_until(lambda: where() == {"m1", "m3"}, "it runs where it can", 30)
    assert "missing network configuration" in str(tasks(docker, "spread"))
    task = container_here(docker, "spread")
    assert "172.30.1." in docker("exec", task, "ip", "-4", "address")
    assert box(docker, "guest", "--network", "near").startswith("172.30.1.")
    assert resolve(docker, "guest", "spread").startswith("172.30.1.")
    assert "ranges not found on this node" in docker_on(2).refused(
        "run", "--rm", "--network", "near", "web:1"
    )
    docker("rm", "-f", "guest")
    assert "in use by network near" in docker.refused("network", "rm", "ranges")
    docker("service", "rm", "spread")
    wait_until(lambda: not docker.run("network", "rm", "near").returncode, "it may go", 20)
    for number in (1, 3):
        client = docker_on(number)
        wait_until(lambda: not client.run("network", "rm", "ranges").returncode, "unused", 20)  # noqa: B023


def tasks(docker: Docker, service: str) -> list[list[str]]:
    """Return the node, state and error of each task of a service, including ended tasks."""
    shown = "{{.Node}}|{{.CurrentState}}|{{.Error}}"
    rows = docker("service", "ps", "--no-trunc", "--format", shown, service).splitlines()
    return [[node, state.split()[0], error] for node, state, error in (r.split("|") for r in rows)]


def test_a_port_that_another_process_uses_is_reported(docker_on: Callable[[int], Docker]) -> None:
    docker, second = docker_on(1), docker_on(2)
    with process_listening(second.machine, 8090):
        refusal = second.refused("run", "--rm", "-p", "8090:80", "web:1")
        assert "failed to bind host port 0.0.0.0:8090/tcp: address already in use" in refusal
        host = ("--publish", "published=8090,target=80,mode=host")
        docker("service", "create", "-d", "--name", "all", "--mode", "global", *host, "web:1")

        def refused() -> bool:
            return any(
                (node, state) == ("m2", "Rejected") and "address already in use" in error
                for node, state, error in tasks(docker, "all")
            )

        wait_until(refused, "refused with the reason", 30)
        docker("service", "rm", "all")
        two = ("--name", "two", "--replicas", "2", "--restart-delay", "100ms")
        docker("service", "create", "-d", *two, *host, "web:1")

        def elsewhere() -> bool:
            running = {node for node, state, _ in tasks(docker, "two") if state == "Running"}
            return running == {"m1", "m3"}

        wait_until(elsewhere, "placed elsewhere", 30)
        docker("service", "rm", "two")
    with process_listening(second.machine, 8091):
        docker("service", "create", "-d", "--name", "mesh", "--publish", "8091:80", "web:1")
        why = "port 8091/tcp is not answered on this node"
        wait_until(lambda: why in docker("node", "inspect", "--pretty", "m2"), "it is told", 30)
        assert why not in docker("node", "inspect", "--pretty", "m1")
    wait_until(lambda: why not in docker("node", "inspect", "--pretty", "m2"), "it is over", 30)
    docker("service", "rm", "mesh")


def test_images_can_be_imported_inspected_and_removed(docker: Docker, tmp_path: Path) -> None:
    assert "web" in docker("image", "ls")
    busybox = shutil.which("busybox")
    assert busybox
    root = tmp_path / "root"
    (root / "bin").mkdir(parents=True)
    shutil.copy(busybox, root / "bin" / "sh")
    archive = tmp_path / "root.tar"
    subprocess.run(["tar", "-C", str(root), "-cf", str(archive), "."], check=True)
    docker("import", "--change", 'CMD ["/bin/sh"]', str(archive), "small:1")
    assert json.loads(docker("image", "inspect", "small:1"))[0]["Config"]["Cmd"] == ["/bin/sh"]
    assert "small:1" in docker("rmi", "small:1")
    assert "No such image" in docker.refused("image", "inspect", "small:1")


def test_containers_can_be_run_listed_stopped_and_removed(docker: Docker) -> None:
    assert docker("run", "--rm", "web:1", "echo", "hello") == "hello"
    container = docker("run", "-d", "--name", "byhand", "web:1", "sh", "-c", "sleep 100")
    assert docker("ps", "--filter", "name=byhand", "--format", "{{.Names}}") == "byhand"
    assert docker("container", "inspect", "--format", "{{.State.Status}}", "byhand") == "running"
    docker("stop", "-t", "0", "byhand")
    exited = docker("ps", "-aq", "--no-trunc", "--filter", "status=exited")
    assert container in exited.splitlines()
    docker("rm", "byhand")


def test_a_service_without_a_name_gets_a_random_name(docker: Docker) -> None:
    service = docker("service", "create", "--no-healthcheck", "-q", *WATCHED, "web:1")
    name = docker("service", "inspect", "--format", "{{.Spec.Name}}", service)
    assert re.fullmatch(r"[a-z]+-[a-z]+", name)
    docker("service", "rm", name)


def test_docker_events_shows_events_of_containers(docker: Docker) -> None:
    done = docker("run", "--rm", "web:1", "true")
    assert done == ""
    out = docker("events", "--since", "10m", "--until", "0s", "--filter", "type=container")
    assert "container die" in out


@pytest.mark.parametrize(
    ("command", "complaint"),
    [
        (["service", "create", "--replicas", "-1", "web:1"], "replicas|invalid"),
        (["service", "create", "--limit-memory", "1b", "web:1"], "memory|Memory"),
        (["service", "create", "--name", "web", "web:1"], "web"),
        (["service", "create", "--publish", "8081:80", "web:1"], "8081"),
        (["service", "create", "--network", "nowhere", "web:1"], "nowhere"),
        (["service", "create", "--constraint", "node.colour~blue", "web:1"], "constraint"),
        (["service", "inspect", "nothing"], "nothing"),
        (["node", "inspect", "nothing"], "nothing"),
        (["node", "rm", "m2"], "m2|down|force"),
        (["run", "unknown-image-of-nobody:1"], "unknown-image-of-nobody"),
        (["run", "--network", "nowhere", "web:1"], "network nowhere not found"),
        (["run", "--gpus", "2", "web:1"], "2 x gpu requested, but this node has 1"),
        (["exec", "nothing", "true"], "nothing"),
        (["swarm", "init"], "already part"),
        (["plugin", "install", "x"], "not supported"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_a_refused_command_prints_the_reason_in_one_line(
    docker: Docker, service: str, command: list[str], complaint: str
) -> None:
    assert re.search(complaint, docker.refused(*command))


def test_a_removed_service_frees_its_network(docker: Docker) -> None:
    docker("network", "create", "-d", "overlay", "left")
    wanted = ("--name", "leaving", "--network", "left", *WATCHED, "web:1")
    docker("service", "create", "-q", *wanted)  # docker waits until the task runs
    docker("service", "rm", "leaving")
    assert "leaving" not in docker("service", "ls", "--format", "{{.Name}}")
    wait_until(lambda: docker.run("network", "rm", "left").returncode == 0, "it is free", 30)


def test_a_service_can_use_a_cluster_volume(docker: Docker) -> None:
    """A storage plugin creates a volume, publishes it on the task's node, and removes it again."""
    if "--type" not in docker("volume", "create", "--help"):
        pytest.skip("this client is older than cluster volumes")

    def listed() -> list[list[str]]:
        return [line.split() for line in docker("volume", "ls", "--cluster").splitlines()[1:]]

    create = ("volume", "create", "--driver", "fake", "--type", "mount", "disk")
    wait_until(lambda: docker.run(*create).returncode == 0, "the plugin is known", 20)
    docker(
        "service", "create", "-q", "--name", "db", "--mount", "type=cluster,src=disk,dst=/data",
        *WATCHED, "web:1",
    )  # fmt: skip
    assert listed() == [["disk", "fake", "active", "in", "use", "(1", "node)"]]
    container = container_here(docker, "db")
    docker("exec", container, "touch", "/data/kept")
    assert "in use by service db" in docker.refused("volume", "rm", "disk")
    docker("service", "scale", "-d", "db=2")
    wait_until(
        lambda: "volume disk in use" in docker("service", "ps", "--no-trunc", "db"),
        "the second task waits for the volume", 10,
    )  # fmt: skip
    docker("volume", "update", "--availability", "drain", "disk")
    wait_until(lambda: listed()[0][-1] == "created", "no task has the volume", 30)
    docker("service", "rm", "db")
    docker("volume", "rm", "disk")
    wait_until(lambda: not listed(), "the plugin has deleted the volume", 10)
