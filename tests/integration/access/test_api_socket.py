"""Uses the socket of the label shoal.api from containers on a worker, with docker and Traefik.

The tests share one cluster, in which m4 is the only worker.
"""

import contextlib
import json
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.api import wait_until
from lab.cluster import Cluster
from lab.images import demo, web_name
from lab.machine import Machine
from lab.scenario import Scenario
from tests.support.certificates import Authority
from tests.support.lab.docker_cli import CLIENTS, Docker
from tests.support.paths import TRAEFIK
from worker.agent.task_api_sockets import CONNECTIONS_MAX

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

# The containers run this computer's programs, which may need their libraries.
_SYSTEM = [at for at in ("/usr", "/lib", "/lib64") if Path(at).exists()]
SYSTEM = [f"--mount=type=bind,src={at},dst={at},ro" for at in _SYSTEM]
# On a slow machine, a daemon may need so long to restart that its tasks would be replaced.
CREATE = "service", "create", "-q", "--no-resolve-image", "--loss-grace=10m"
ON_WORKER = *CREATE, "--constraint=node.role==worker"


@pytest.fixture(scope="module")
def story(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Scenario:
    if not shutil.which("docker"):
        pytest.skip("the docker command is not installed")
    cluster.up(4, managers=3)
    story = Scenario(cluster, lambda _: None)
    cluster.load(*demo(tmp_path_factory.mktemp("images")))
    confined = "--user=65534", "--read-only", "--stop-signal=KILL"
    tool = "--name=tool", "--label=shoal.api=admin", "--update-monitor=1s", *confined, *SYSTEM
    story.shoal(story.manager, *ON_WORKER, *tool, "busybox", "sleep", "9999")
    return story


class Tool:
    """The container of the service `tool`."""

    def __init__(self, worker: Machine, home: Path) -> None:
        self.worker = worker
        self.on_worker = Docker(CLIENTS[0], worker, home)
        self.id = self.on_worker("ps", "-q", "--filter=name=tool")
        self.inside = "exec", "-i", self.id, CLIENTS[0]

    def works(self) -> bool:
        return "tool" in self.on_worker.run(*self.inside, "service", "ls").stdout

    @contextlib.contextmanager
    def connection(self) -> Iterator[socket.socket]:
        [directory] = (self.worker.run_dir / "api").iterdir()
        with socket.socket(socket.AF_UNIX) as client, contextlib.chdir(directory):
            client.connect("docker.sock")
            client.settimeout(120)
            yield client


@pytest.fixture
def tool(story: Scenario, tmp_path: Path) -> Tool:
    return Tool(story.cluster.machines[3], tmp_path)


def ask(client: socket.socket, path: str) -> bytes:
    client.sendall(f"GET {path} HTTP/1.1\r\nHost: docker\r\n\r\n".encode())
    return client.recv(65536)


def test_input_output_and_exit_code_pass_through_the_socket(tool: Tool) -> None:
    text = "0123456789" * 500_000
    run = "run", "-i", "--rm", "--pull=never", "busybox", "sh", "-c", "cat; echo end; exit 7"
    done = tool.on_worker.run(*tool.inside, *run, data=text.encode())
    assert (done.returncode, done.stderr) == (7, "")
    assert done.stdout == f"{text}end\n"


def test_a_task_has_a_limited_number_of_connections(tool: Tool) -> None:
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(tool.connection()) for _ in range(CONNECTIONS_MAX + 1)]
        answers = [ask(client, "/_ping") for client in reversed(clients)]
    assert sum(b" 200 " in answer for answer in answers) <= CONNECTIONS_MAX
    assert b"connections to the API; close some" in answers[0]
    wait_until(tool.works, "closed connections do not count", 30)


@pytest.mark.release_check
def test_the_socket_outlasts_daemons_reboots_and_leaders(story: Scenario, tool: Tool) -> None:
    tool.worker.kill_daemon()
    tool.worker.start_daemon()
    wait_until(tool.works, "the new daemon listens", 30)
    tool.worker.reboot()
    wait_until(tool.works, "the container runs again, with a new socket", 60)
    leader = story.cluster.leader()
    leader.kill_daemon()
    try:
        # Only a leader can write.
        write = "node", "update", "--label-add=written=yes", "m4"
        wait_until(lambda: tool.on_worker.run(*tool.inside, *write).returncode == 0, "a write", 60)
    finally:
        leader.start_daemon()
    story.cluster.wait_ready(4)
    wait_until(lambda: bool(leader.api.get("/swarm")), "the former leader is back", 30)


def test_a_change_of_the_label_counts_at_once(story: Scenario, tool: Tool) -> None:
    update = "service", "update", "-q", "--no-resolve-image"
    with tool.connection() as events:
        assert b" 200 " in ask(events, "/events")
        story.shoal(story.manager, *update, "--label-add=shoal.api=view", "tool")
        while events.recv(65536):
            pass
    assert tool.works()
    for forbidden in (("service", "rm", "tool"), ("swarm", "join-token", "worker")):
        assert "tool may only view" in tool.on_worker.refused(*tool.inside, *forbidden)
    story.shoal(story.manager, *update, "--label-rm=shoal.api", "tool")
    new = tool.on_worker("ps", "-q", "--filter=name=tool")
    assert "No such file" in tool.on_worker.refused("exec", new, "ls", "/var/run/docker.sock")
    story.shoal(story.manager, "service", "rm", "tool")
    wait_until(lambda: not any((tool.worker.run_dir / "api").iterdir()), "the socket is gone", 30)


@pytest.mark.skipif(TRAEFIK is None, reason="traefik is not installed")
def test_traefik_on_a_worker_loses_no_request(story: Scenario, tmp_path: Path) -> None:
    manager, worker = story.manager, story.cluster.machines[3]
    story.shoal(manager, "network", "create", "-d", "overlay", "edge")
    labels = "traefik.enable=true", "traefik.http.services.web.loadbalancer.server.port=80"
    web = "--name=web", "--replicas=2", "--network=edge", *(f"--label={one}" for one in labels)
    story.shoal(manager, *CREATE, *web, "--update-monitor=1s", web_name(1))
    Authority().issue(tmp_path, "traefik")  # see `traefik` in test_main_job.py
    default = {"defaultCertificate": {"certFile": "/tls/cert.pem", "keyFile": "/tls/key.pem"}}
    (tmp_path / "tls.yaml").write_text(json.dumps({"tls": {"stores": {"default": default}}}))
    story.shoal(
        manager,
        *(*ON_WORKER, "--name=traefik", "--label=shoal.api=discover", "--network=edge"),
        "--publish=published=8000,target=8000,mode=host",
        *SYSTEM,
        f"--mount=type=bind,src={TRAEFIK},dst=/traefik,ro",
        f"--mount=type=bind,src={tmp_path},dst=/tls,ro",
        *("--stop-signal=KILL", "busybox", "/traefik", "--entryPoints.all.address=:8000"),
        *("--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"),
        "--providers.file.filename=/tls/tls.yaml",
        "--providers.providersThrottleDuration=100ms",
        "--providers.swarm.refreshSeconds=4",  # longer than the notice that other proxies get
        "--providers.swarm.exposedByDefault=false",
        "--providers.swarm.defaultRule=PathPrefix(`/`)",
    )
    url = f"http://{worker.ip}:8000/"
    wait_until(lambda: "version 1" in worker.exec("busybox", "wget", "-qO-", url), "a route", 60)
    with story.load(worker, url, workers=1) as load:
        update = "service", "update", "-q", "--no-resolve-image", f"--image={web_name(2)}", "web"
        story.shoal(manager, *update)
    assert load.answers.failures == {}
    assert {text.split()[-1] for text in load.answers.answers} == {"1", "2"}
