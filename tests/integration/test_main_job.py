"""Runs the steps of the demo as tests.

The tests share one cluster. The last test removes its services.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from common.model.extension_labels import LOSS_GRACE
from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.scenario import CLIENT, PORT, REPLICAS, SERVICE, Answers, Scenario, answers_per_replica
from tests.support.certificates import Authority
from tests.support.paths import TRAEFIK

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def story(cluster: Cluster) -> Scenario:
    cluster.up(3)
    told: list[str] = []
    story = Scenario(cluster, told.append)
    story.load_images()
    story.create()
    story.create_client()
    return story


def assert_even(answers: Answers, responders: int = REPLICAS) -> None:
    """Check that all replicas answered, no request failed, and the replicas' shares are similar."""
    assert answers.failures == {}
    assert answers.responders == responders
    counts = answers_per_replica(answers)
    assert counts[0] >= 0.3 * answers.answered / responders, counts


def test_six_replicas_are_spread_over_three_machines(story: Scenario) -> None:
    """Each of three machines gets two of a service's six tasks."""
    assert story.spread() == {"m1": 2, "m2": 2, "m3": 2}


def test_service_exec_runs_a_command_through_any_manager(story: Scenario) -> None:
    def shoal(machine: Machine, *line: str, data: bytes = b"") -> tuple[int, bytes]:
        command = [sys.executable, "-m", "cli.main", "-H", machine.host, *line]
        done = subprocess.run(command, input=data, capture_output=True, timeout=30, check=False)
        return done.returncode, done.stdout + done.stderr

    api = story.cluster.machines[0].api
    tasks = [task for task in api.get("/tasks") if task["Status"]["State"] == "running"]
    first = next(task for task in tasks if task.get("Slot") == 1)
    name = api.get(f"/services/{first['ServiceID']}")["Spec"]["Name"]
    script = "cat; echo $NUMBER >&2; hostname; exit 9"
    for machine in story.cluster.machines:
        line = ["service", "exec", "-i", "-e", "NUMBER=5", f"{name}.1", "sh", "-c", script]
        code, said = shoal(machine, *line, data=b"x" * 300_000)
        assert code == 9, said[-200:]
        container = first["Status"]["ContainerStatus"]["ContainerID"]
        assert said.count(b"x") == 300_000
        assert b"5\n" in said
        assert container[:12].encode() in said
        code, said = shoal(machine, "service", "exec", f"{name}.99", "true")
        assert (code, b"no task of service" in said) == (1, True)
        assert shoal(machine, "service", "exec", name, "nothing-there")[0] == 127
        code, said = shoal(machine, "node", "drain", "--dry-run", "m3")
        assert code == 0
        assert b"2 to move" in said


def test_all_replicas_answer_equally_often_at_the_virtual_ip(story: Scenario) -> None:
    assert_even(story.ask_virtual_ip())


def test_all_replicas_answer_equally_often_at_published_ports(story: Scenario) -> None:
    for machine in story.cluster.machines:
        assert_even(story.ask_port(machine))
    assert_even(story.ask_port_from_outside(story.cluster.machines[1], 300))


def test_a_rolling_update_loses_no_request(story: Scenario) -> None:
    """No request fails during an update, at the published port and at the virtual IP."""
    _, answers = story.update(2)
    assert answers.failures == {}
    assert answers.answered > 50
    assert {text.split()[-1] for text in answers.answers} == {"1", "2"}
    assert {text.split()[-1] for text in story.ask_virtual_ip().answers} == {"2"}


def test_draining_a_machine_empties_it_and_loses_no_request(story: Scenario) -> None:
    """The tasks of a drained node are replaced on other nodes, and no request fails."""
    machine = story.cluster.machines[2]
    _, answers = story.drain(machine)
    assert answers.failures == {}
    assert machine.name not in story.spread()
    assert_even(story.ask_port(machine))  # a machine without a task answers, too
    story.activate(machine)


def test_a_machine_that_is_shut_down_loses_no_request(story: Scenario) -> None:
    """At a shutdown, containers stop after the other machines have stopped sending requests."""
    machine, other = story.cluster.machines[:2]
    daemon = machine.daemon
    assert daemon is not None
    with story.load(other, f"http://{other.ip}:{PORT}/") as load:
        daemon.signal(signal.SIGPWR)  # the daemon reacts as when systemd stops the machine
        assert daemon.wait(60)
        story.wait_replaced(machine)
    story.bring_back(machine)
    assert load.answers.failures == {}
    assert load.answers.answered > 50


# HAProxy asks DNS for the tasks' addresses each second, and never repeats a failed request.
HAPROXY = """
defaults
    mode http
    timeout connect 1s
    timeout client 5s
    timeout server 5s
    retries 0
resolvers shoal
    nameserver shoal 127.0.0.11:53
    timeout resolve 1s
    hold valid 1s
    hold refused 5m
    hold timeout 5m
frontend all
    bind 127.0.0.1:8000
    default_backend web
backend web
    http-reuse never
    server-template web 20 tasks.web:80 resolvers shoal init-addr none
"""


def haproxy(host: Machine, directory: Path) -> list[str]:
    """Start HAProxy, which finds the tasks by DNS."""
    config = directory / "haproxy.cfg"
    config.write_text(HAPROXY)
    return ["haproxy", "-db", "-f", str(config)]


def traefik(host: Machine, directory: Path) -> list[str]:
    """Start Traefik, which finds the tasks through a manager's API."""
    assert TRAEFIK is not None
    provider = {
        "endpoint": host.host,
        "refreshSeconds": "3",  # longer than the notice that other proxies get
        "network": "app",
        "exposedByDefault": "false",
        "defaultRule": "PathPrefix(`/`)",
    }
    # Without a default certificate, Traefik generates an RSA key before it uses a new list of
    # tasks. That takes a random time, which has no limit.
    Authority().issue(directory, "traefik")
    certificate = {"certFile": str(directory / "cert.pem"), "keyFile": str(directory / "key.pem")}
    tls = directory / "tls.yaml"
    tls.write_text(
        json.dumps({"tls": {"stores": {"default": {"defaultCertificate": certificate}}}})
    )
    return [
        TRAEFIK,
        f"--providers.file.filename={tls}",
        "--entryPoints.all.address=127.0.0.1:8000",
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
        # By default, Traefik uses an old list of tasks for two more seconds. They may stop by then.
        "--providers.providersThrottleDuration=100ms",
        *(f"--providers.swarm.{name}={value}" for name, value in provider.items()),
    ]


@pytest.mark.extra_programs
@pytest.mark.parametrize(
    ("command", "version"),
    [
        (haproxy, 1),
        pytest.param(
            *(traefik, 2),
            marks=[
                pytest.mark.release_check,  # CI has Traefik in access/test_api_socket.py
                pytest.mark.skipif(TRAEFIK is None, reason="traefik is not installed"),
            ],
        ),
    ],
)
def test_a_proxy_that_chooses_tasks_itself_loses_no_request(
    story: Scenario, tmp_path: Path, command: Callable[[Machine, Path], list[str]], version: int
) -> None:
    """No request fails during updates, scaling down, draining, and restarts of daemons."""
    if story.running()[0]["Spec"]["ContainerSpec"]["Image"] == images.web_name(version):
        story.update(3 - version)  # the test runs alone, and its update would change nothing
    host, inside = story.inside_client()
    labels = ("traefik.enable=true", "traefik.http.services.web.loadbalancer.server.port=80")
    added = [word for label in labels for word in ("--label-add", label)]
    story.shoal(story.manager, "service", "update", "--detach", *added, SERVICE)
    # on a slow machine, a daemon may need so long to restart that its tasks would be replaced
    for service in (SERVICE, CLIENT):
        patient = "service", "update", "--detach", "--loss-grace", "10m", service
        story.shoal(story.manager, *patient)
    process = tmp_path / "process"
    run = "sh", "-c", f'echo $$ >{process}; exec "$@"', "sh", *inside, *command(host, tmp_path)
    # Traefik prefers the user's DOCKER_HOST to its own settings.
    proxy = subprocess.Popen(host.enter(run), env={"PATH": os.environ["PATH"]})
    url = "http://127.0.0.1:8000/"

    def is_ready() -> bool:
        with story.load(host, url, workers=1, within=inside, options=("--seconds", "0.1")) as load:
            pass
        return load.answers.answered > 0

    try:
        wait_until(is_ready, "the proxy knows the tasks", 30)
        with story.load(host, url, workers=2, within=inside) as load:
            story.update(version)
            for replicas in (REPLICAS - 4, REPLICAS):
                scale = "service", "scale", "--detach", f"{SERVICE}={replicas}"
                story.shoal(story.manager, *scale)
                story.wait_running(replicas)
            machine = next(item for item in story.cluster.machines if item is not host)
            story.drain(machine)
            story.activate(machine)
            for item in story.cluster.machines:
                # If the API ends between two requests of Traefik, Traefik forgets all tasks.
                if command is not traefik or item is not host:
                    item.stop_daemon()
                    item.start_daemon()
        assert load.answers.failures == {}
        assert load.answers.responders > REPLICAS
    finally:
        host.exec("kill", process.read_text().strip())
        proxy.wait()
        for service in (SERVICE, CLIENT):
            hasty = "service", "update", "--detach", "--label-rm", LOSS_GRACE, service
            story.shoal(story.manager, *hasty)


def test_lost_tasks_are_replaced_when_the_machine_of_the_leader_fails(story: Scenario) -> None:
    dead, _ = story.kill_leader()
    story.wait_replaced(dead)
    story.bring_back(dead)
    wait_until(lambda: len(story.running()) == REPLICAS, "all replicas run", 30)


def test_a_disconnected_machine_is_used_again_when_it_returns(story: Scenario) -> None:
    """The node keeps its id, and stops the tasks that were replaced in the meantime."""
    # The failures before may have moved all tasks to the leader. This gives one to another machine,
    # because a service grows on its emptiest node and shrinks on its fullest.
    story.cluster.wait_ready(3)
    for replicas in (REPLICAS + 1, REPLICAS):
        story.shoal(story.manager, "service", "scale", "--detach", f"{SERVICE}={replicas}")
        story.wait_running(replicas)
    leader = story.cluster.leader()
    places = story.spread()
    machine = next(
        item for item in story.cluster.machines if item is not leader and item.name in places
    )
    ids = {node["ID"] for node in story.cluster.nodes()}
    story.cut(machine)
    assert machine.name not in story.spread()
    story.bring_back(machine)
    # Until the machine knows the leader, its API shows the nodes' old states and refuses changes.
    wait_until(lambda: story.write(machine), f"{machine.name} accepts changes", 30)
    assert {node["ID"] for node in story.cluster.nodes()} == ids
    story.use_again(machine, REPLICAS + 3)
    wait_until(lambda: story.ask_port(machine, 90).responders == REPLICAS + 3, "it knows all", 30)
    assert_even(story.ask_port(machine, 400), REPLICAS + 3)


def test_containers_outlive_a_killed_daemon(story: Scenario) -> None:
    """If the daemon is killed, its containers continue to run, and the next daemon adopts them."""
    machine = story.cluster.machines[1]

    def containers() -> set[str]:
        return {row["Id"] for row in machine.api.get("/containers/json")}

    for service in (
        SERVICE,
        CLIENT,
    ):  # on a slow machine, the restart can take many seconds
        story.shoal(story.manager, "service", "update", "--detach", "--loss-grace", "10m", service)
    before, tasks = containers(), len(story.running())
    assert before
    machine.kill_daemon()
    machine.start_daemon()
    assert containers() == before
    wait_until(lambda: len(story.running()) == tasks, "all tasks still run", 30)
    assert containers() == before


def test_removed_services_leave_no_containers(story: Scenario) -> None:
    story.remove()
    for machine in story.cluster.machines:
        wait_until(
            lambda machine=machine: machine.api.get("/containers/json", all=1) == [],  # type: ignore[misc]
            f"{machine.name} has no container",
            20,
        )
