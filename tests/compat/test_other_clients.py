"""Uses other clients of Docker's API on one machine: the SDK for Python, aiodocker, compose."""

import gc
import io
import os
import re
import socket
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiodocker
import compose as compose_package
import docker
import pytest
from docker.types import ContainerSpec, EndpointSpec, ServiceMode, TaskTemplate

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.certificates import Authority
from tests.support.lab.docker_cli import Docker, newest
from tests.support.paths import ROOT

PAGE = ROOT / "docs/compatibility.md"
SECURE = "tcp://127.0.0.1:2376"

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(120),
    # Docker's SDK leaves it to the garbage collector to close its sockets
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a certificate that the daemon and its clients share."""
    return Authority().issue(tmp_path_factory.mktemp("certificates"), "daemon")


@pytest.fixture(scope="module")
def machine(cluster: Cluster, certificates: Path) -> Machine:
    """Start a daemon that also listens with TLS, at a loopback address of its own."""
    files = {"tlscacert": "ca", "tlscert": "cert", "tlskey": "key"}
    cluster.settings |= {name: f"{certificates}/{file}.pem" for name, file in files.items()}
    cluster.settings |= {"tlsverify": True, "hosts": [SECURE]}
    cluster.boot(1)
    return cluster.machines[0]


@pytest.fixture(scope="module")
def client(
    machine: Machine, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[docker.DockerClient]:
    client = docker.DockerClient(base_url=machine.host, version="auto", timeout=30)
    directory = tmp_path_factory.mktemp("images")
    for archive in (
        images.busybox(directory / "box.tar", name="box:1"),
        images.web_archive(directory, 1),
    ):
        (loaded,) = client.images.load(archive.read_bytes())
        assert loaded.tags
    yield client
    client.close()
    gc.collect()


def test_dockers_python_sdk_can_use_containers(client: docker.DockerClient) -> None:
    """The SDK runs containers, reads logs and statistics, and copies files."""
    assert client.containers.run("box:1", ["echo", "hello"], remove=True) == b"hello\n"
    links = client.containers.run(
        "box:1",
        ["ls", "/sys/class/net"],
        network_disabled=True,
        ports={"80/tcp": None},
        remove=True,
    )
    assert links == b"lo\n"
    with pytest.raises(docker.errors.ContainerError, match="non-zero exit status 3"):
        client.containers.run("box:1", ["sh", "-c", "exit 3"], remove=True)
    with pytest.raises(docker.errors.NotFound):
        client.containers.get("nosuch")
    box = client.containers.run(
        "box:1", ["sh", "-c", "echo out; echo err >&2; exec sleep 1000"], name="box", detach=True,
        labels={"a": "1"}, environment=["A=1"], ports={"80/tcp": None}, mem_limit="64m",
    )  # fmt: skip
    wait_until(lambda: box.logs(stderr=False) == b"out\n", "the log has a line", 10)
    assert next(iter(box.logs(stdout=False, stream=True, follow=True))) == b"err\n"
    assert box.exec_run(["sh", "-c", "echo $A; exit 4"]) == (4, b"1\n")
    assert box.exec_run(["sh", "-c", "echo o; echo e >&2"], demux=True).output == (b"o\n", b"e\n")
    _, raw = box.exec_run(["cat"], stdin=True, socket=True, tty=True)
    raw._sock.sendall(b"typed\n")
    assert raw.read(5) == b"typed"
    raw.close()
    assert box.put_archive("/tmp", _tar("note", b"sent"))
    stream, stat = box.get_archive("/tmp/note")
    with tarfile.open(fileobj=io.BytesIO(b"".join(stream))) as tar:
        assert (stat["size"], tar.getnames()) == (4, ["note"])
    assert box.stats(stream=False)["memory_stats"]["limit"] == 64 << 20
    box.reload()
    # programs compare the network mode with their own setting
    assert box.attrs["HostConfig"]["NetworkMode"] == "bridge"
    assert box.ports["80/tcp"][0]["HostPort"].isdecimal()
    assert client.containers.list(filters={"label": "a=1"}) == [box]
    box.stop(timeout=0)
    assert box.wait()["StatusCode"] == 137
    assert client.containers.prune(filters={"label": "a"})["ContainersDeleted"] == [box.id]


def _tar(name: str, data: bytes) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        info = tarfile.TarInfo(name)
        info.size = len(data)
        tar.addfile(info, io.BytesIO(data))
    return out.getvalue()


def test_dockers_python_sdk_can_use_images_volumes_and_networks(
    client: docker.DockerClient,
) -> None:
    """The SDK can also read events and system information."""
    seen: list[dict[str, Any]] = []
    events = client.events(decode=True, filters={"type": "volume"})
    reader = threading.Thread(target=lambda: seen.extend(events))
    reader.start()
    image = client.images.get("box:1")
    assert image.tag("other", "2")
    assert {"box:1", "other:2"} <= set(client.images.get("other:2").tags)
    assert sum(len(piece) for piece in image.save()) > 100_000
    client.images.remove("other:2")
    built, _ = client.images.build(fileobj=io.BytesIO(b"FROM box:1\nRUN echo >/f"), tag="built:1")
    assert built.tags == ["built:1"]
    bare, _ = client.images.build(fileobj=io.BytesIO(b"FROM scratch"), labels={"a": "1"})
    assert bare.labels == {"a": "1"}
    bare.remove()
    for missing in (client.api.inspect_volume, client.api.remove_volume):
        with pytest.raises(docker.errors.NotFound, match="get gone: no such volume"):
            missing("gone")
    volume = client.volumes.create("data", labels={"a": "1"})
    assert volume in client.volumes.list(filters={"label": "a"})
    network = client.networks.create("app", labels={"a": "1"})
    with pytest.raises(docker.errors.APIError, match="already exists"):
        client.networks.create("app")
    box = client.containers.create("box:1", ["sleep", "9"], volumes={"data": {"bind": "/data"}})
    network.connect(box, aliases=["db"])
    box.start()
    network.reload()
    assert network.containers == [box]
    network.disconnect(box, force=True)
    box.remove(force=True)
    network.remove()
    volume.remove()
    assert client.df()["ImageUsage"]["TotalCount"] == len(client.images.list())
    assert client.info()["OSType"] == "linux"
    assert client.version()["MinAPIVersion"] == "1.24"
    wait_until(lambda: "destroy" in {event["Action"] for event in seen}, "events came", 10)
    events.close()
    reader.join(10)
    assert not reader.is_alive()


def test_dockers_python_sdk_can_use_services_and_secrets(
    client: docker.DockerClient, machine: Machine
) -> None:
    """The SDK can also manage the swarm, configs and nodes."""
    client.swarm.init(advertise_addr=machine.ip)
    secret = client.secrets.create(name="key", data=b"sealed")
    config = client.configs.create(name="conf", data=b"text")
    assert client.configs.get(config.id).name == "conf"
    service = client.services.create(
        "web:1", name="web", mode=ServiceMode("replicated", replicas=2), labels={"a": "1"},
        endpoint_spec=EndpointSpec(ports={8080: 80}), env=["A=1"],
    )  # fmt: skip
    wait_until(lambda: _running(service) == 2, "two tasks run", 20)
    assert service.scale(1)
    service.reload()
    assert service.attrs["Spec"]["Mode"]["Replicated"]["Replicas"] == 1
    template = TaskTemplate(ContainerSpec("web:1", env=["A=2"]))
    client.api.update_service(service.id, service.version, template, name="web")
    assert [node.attrs["Spec"]["Role"] for node in client.nodes.list()] == ["manager"]
    service.remove()
    secret.remove()
    config.remove()
    assert client.swarm.leave(force=True)


def _running(service: Any) -> int:
    return sum(task["Status"]["State"] == "running" for task in service.tasks())


async def test_aiodocker_can_use_containers_volumes_and_networks(
    client: docker.DockerClient, machine: Machine
) -> None:
    """aiodocker can also read logs, events and images."""
    async with aiodocker.Docker(url=machine.host) as api:
        assert "box:1" in {tag for image in await api.images.list() for tag in image["RepoTags"]}
        events = api.events.subscribe()
        volume = await api.volumes.create({"Name": "av"})
        network = await api.networks.create({"Name": "an"})
        box = await api.containers.create_or_replace(
            "abox",
            {"Image": "box:1", "Cmd": ["sh", "-c", "echo hi; read a; echo got $a; sleep 9"],
             "OpenStdin": True, "AttachStdin": True, "HostConfig": {"NetworkMode": "an"}},
        )  # fmt: skip
        async with box.attach(stdin=True, stdout=True, stderr=True) as stream:
            await box.start()
            await stream.write_in(b"it\n")
            said = b""
            while b"got it" not in said and (message := await stream.read_out()):
                said += message.data
        assert said == b"hi\ngot it\n"
        execution = await box.exec(["echo", "done"])
        async with execution.start() as stream:
            message = await stream.read_out()
            assert message is not None
            assert message.data == b"done\n"
        assert await box.log(stdout=True) == ["hi\n", "got it\n"]
        await box.delete(force=True)
        seen = []
        while (event := await events.get())["Action"] != "destroy":
            assert event["Type"] in ("container", "network", "volume")
            seen.append(event["Action"])
        execs = [action for action in seen if action.startswith("exec")]
        assert execs == ["exec_create: echo done", "exec_start: echo done", "exec_die"]
        await network.delete()
        await volume.delete()


PROJECT = """
services:
  web:
    image: web:1
    depends_on: {db: {condition: service_healthy}}
    networks: [front, back]
    environment: {COLOUR: blue}
  db:
    image: box:1
    command: sh -c "touch /data/ready; echo ready; exec sleep 1000"
    volumes: ["data:/data"]
    networks: {back: {aliases: [database]}}
    healthcheck: {test: ["CMD", "test", "-e", "/data/ready"], interval: 1s, retries: 20}
    stop_grace_period: 0s
networks: {front: {}, back: {}}
volumes: {data: {}}
"""


@pytest.mark.parametrize("source", ["PyPI", "newest"])
def test_docker_compose_can_start_scale_and_stop_a_project(
    source: str, client: docker.DockerClient, machine: Machine, tmp_path: Path
) -> None:
    """The project needs no build."""
    (tmp_path / "compose.yaml").write_text(PROJECT)
    # Start the program itself: the script `docker-compose` of this package always exits with 0.
    program = Path(compose_package.__file__).parent / "docker-compose"
    if source == "newest":
        program = Path(newest()).with_name("cli-plugins") / "docker-compose"

    def compose(*words: str, code: int = 0) -> str:
        done = subprocess.run(
            [program, "-p", "shop", *words], cwd=tmp_path, capture_output=True, text=True,
            env={"PATH": os.environ["PATH"], "HOME": str(tmp_path), "DOCKER_HOST": machine.host},
            timeout=60, check=False,
        )  # fmt: skip
        assert done.returncode == code, f"{words}: {done.stderr}{done.stdout}"
        return done.stdout

    compose("up", "-d")
    assert "ready" in compose("logs", "db")
    assert compose("exec", "-T", "web", "wget", "-q", "-O", "-", "http://127.0.0.1/").endswith(
        "1\n"
    )
    compose("exec", "-T", "web", "ping", "-c", "1", "-W", "2", "database")
    compose("exec", "-T", "web", "sh", "-c", "exit 7", code=7)
    compose("up", "-d", "--scale", "web=2")
    assert len(compose("ps", "-q").split()) == 3
    compose("down", "-v")
    assert client.containers.list(all=True) == []
    assert [network.name for network in client.networks.list(names=["shop"])] == []
    assert client.volumes.list() == []


def test_the_newest_docker_can_build_and_run_an_image_that_exposes_a_range_of_ports(
    client: docker.DockerClient, machine: Machine, tmp_path: Path
) -> None:
    cli = Docker(newest(), machine, tmp_path)
    layers = [images.layer({"empty": images.File(b"")})]
    config = {"ExposedPorts": {"33060-33061/tcp": {}}}
    machine.api.load(images.archive(tmp_path / "range.tar", "range:1", layers, config))
    cli("build", "-t", "range:2", "-", data=b"FROM range:1\nCOPY --from=box:1 /bin /bin\n")
    cli("run", "-d", "-P", "--name", "range", "range:2", "sleep", "1000")
    assert cli("exec", "range", "echo", "in") == "in"
    assert set(re.findall(r"(\S+) ->", cli("port", "range"))) == {"33060/tcp", "33061/tcp"}
    cli("rm", "-f", "range")


def test_the_compatibility_page_names_only_real_commands(program: str, tmp_path: Path) -> None:
    """The page lists exceptions: a command that it does not name counts as supported."""

    def help_of(*words: str) -> str:
        # otherwise, docker would show the help of buildx in place of its own
        env = {"HOME": str(tmp_path), "DOCKER_BUILDKIT": "0"}
        line = [program, *words, "--help"]
        return subprocess.run(line, env=env, capture_output=True, text=True, check=False).stdout

    # Not each release of docker has each group of commands, such as `trust`.
    present = re.findall(r"^  ([a-z-]+) ", help_of(), re.MULTILINE)
    rows = re.findall(r"^\| `([a-z -]+)` \| (?:yes|no) \|", PAGE.read_text(), re.MULTILINE)
    named = [name for name in rows if name.split()[0] in present]
    assert named
    assert [name for name in named if f"docker {name}" not in help_of(*name.split())] == []


def test_the_docker_command_works_over_tls(
    client: docker.DockerClient, debian: str, machine: Machine, certificates: Path
) -> None:
    """A command's input can end before its output. Clients without a certificate are refused."""
    line = ["env", f"HOME={certificates}", f"DOCKER_CERT_PATH={certificates}", debian, "-H", SECURE]
    run = ["run", "--rm", "-i", "box:1", "sh", "-c", "wc -c; echo end"]
    done = machine.run([*line, "--tlsverify", *run], stdin=b"x" * 3_000_000)
    assert done.stdout.split() == [b"3000000", b"end"]
    refused = machine.run([*line, "ps"], check=False)
    assert refused.returncode == 1
    assert b"use --tlsverify" in refused.stderr


def test_unfinished_requests_do_not_disturb_other_clients(machine: Machine) -> None:
    idle = [socket.socket(socket.AF_UNIX) for _ in range(50)]
    for number, raw in enumerate(idle):
        raw.connect(str(machine.api.path))
        raw.sendall(b"POST /containers/create HTTP/1.1\r\nContent-Length: 9\r\n"[: 20 + number])
    assert machine.api.get("/_ping") == "OK"
    for raw in idle:
        raw.close()
    assert machine.api.get("/containers/json") == []
