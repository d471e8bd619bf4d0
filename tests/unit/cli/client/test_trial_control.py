"""When commands go to the trial cluster, and what they say about it."""

import os
import socket
import sys
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from cli.client import hosts, trial_control
from cli.client.client import Client
from cli.commands.monitoring.why import _with_upgrade_advice
from cli.main import shoal
from cli.waiting.trial_addresses import route_url, show_ports
from common import trial_cluster
from tests.unit.cli.fake_daemon import SHOAL, run, served


@pytest.fixture(autouse=True)
def bare_computer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv("SHOAL_HOST", raising=False)
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    monkeypatch.setattr(hosts, "DEFAULT_HOST", f"unix://{tmp_path}/none")
    monkeypatch.setattr(hosts, "_DAEMON_DIRECTORIES", [tmp_path / "state"])


def error_of(line: str) -> str:
    return str(CliRunner().invoke(shoal, line).exception)


def test_a_host_or_a_stopped_daemon_comes_before_the_trial_cluster(tmp_path, monkeypatch) -> None:
    assert hosts.default_host() == (hosts.DEFAULT_HOST, "")
    os.makedirs(trial_cluster.directory())
    assert hosts.default_host() == (trial_cluster.host(), "")
    monkeypatch.setenv("DOCKER_HOST", "unix:///other")
    assert hosts.default_host() == ("unix:///other", "DOCKER_HOST")
    monkeypatch.delenv("DOCKER_HOST")
    (tmp_path / "state").mkdir()
    assert hosts.default_host() == (hosts.DEFAULT_HOST, "")


def test_only_a_computer_without_a_daemon_is_told_the_first_steps(tmp_path: Path) -> None:
    for step in ("shoal dev up", "SHOAL_HOST=", "shoal node add"):
        assert step in error_of("node ls")
    (tmp_path / "state").mkdir()
    assert "is shoald running?" in error_of("node ls")


def test_commands_for_real_machines_refuse_the_trial_cluster() -> None:
    os.makedirs(trial_cluster.directory())
    assert "cannot join the trial cluster" in error_of("node add root@machine.invalid")
    assert "shoal dev stop" in error_of("node upgrade --dry-run")
    assert "does not work with the trial cluster" in error_of("migrate move shop")


NOTE = "This is the trial cluster on this computer."


@pytest.fixture
def trial_daemon(tmp_path, monkeypatch):
    port = {"Protocol": "tcp", "Port": 80, "LocalPort": 20080}
    ports = [port | {"Owner": "x"}, port | {"Owner": "shoal-proxy", "LocalPort": 20081}]
    monkeypatch.setattr(trial_control, "ask", lambda _: {"Machines": [], "Ports": ports})
    with served(tmp_path, SHOAL) as daemon:
        os.makedirs(trial_cluster.directory())
        Path(trial_cluster.directory(), trial_cluster.API_SOCKET).symlink_to(daemon.server_address)
        yield daemon


@pytest.mark.parametrize("line", ["service rm a b", "secret rm s", "volume rm v", "stop c"])
def test_a_change_names_the_trial_cluster_unless_the_user_has(trial_daemon, line) -> None:
    assert run(line).stderr.splitlines().count(NOTE) == 1
    assert NOTE not in run(line, SHOAL_HOST=trial_cluster.host()).output
    assert NOTE not in run("service inspect s").output


@pytest.mark.parametrize(
    "line", ["create --no-resolve-image box", "update --force s", "rollback s", "scale s=2"]
)
def test_each_change_of_a_service_names_its_addresses(trial_daemon, line) -> None:
    command, _, arguments = line.partition(" ")
    said = run(f"service {command} --detach {arguments}").stderr
    assert said.splitlines() == [NOTE, "x: port 80 is at http://127.0.0.1:20080"]


def test_the_status_names_the_address_of_routes(trial_daemon) -> None:
    assert "routes are at http://HOST.shoal.localhost:20081\n" in run("dev status").output


def test_a_mac_is_told_of_a_virtual_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "there is no trial cluster" in error_of("dev start")
    monkeypatch.setattr(sys, "platform", "darwin")
    assert "virtual machine" in error_of("dev start")


@pytest.mark.parametrize(
    ("name", "url"),
    [
        ("example.com/api", "http://example.com.shoal.localhost:20080/api"),
        ("app.localhost", "http://app.localhost:20080"),
    ],
)
def test_a_route_gets_a_name_that_browsers_resolve(name: str, url: str) -> None:
    ports = [{"Owner": "shoal-proxy", "Port": 80, "LocalPort": 20080}]
    assert route_url("http", name, ports) == url
    assert route_url("http", name, []) == f"http://{name}"


@pytest.mark.parametrize(
    ("protocol", "target", "scheme"),
    [("tcp", 80, "http://"), ("tcp", 443, "https://"), ("tcp", 5432, ""), ("udp", 80, "udp://")],
)
def test_only_a_port_for_http_gets_its_scheme(protocol, target, scheme, capsys) -> None:
    port = {"Owner": "x", "Protocol": protocol, "Port": 8080, "LocalPort": 28080}
    show_ports([port | {"TargetPort": target}])
    assert capsys.readouterr().out == f"x: port 8080 is at {scheme}127.0.0.1:28080\n"


@pytest.mark.parametrize("linked", ["m1", "m2"])
def test_a_stop_says_when_the_socket_has_moved(monkeypatch, linked: str) -> None:
    os.makedirs(trial_cluster.directory())
    machines = [{"Name": name, "IsRunning": name == linked} for name in ("m1", "m2")]
    state = {"Machines": machines, "Ports": [], "Socket": linked}
    monkeypatch.setattr(trial_control, "ask", lambda *_, **__: state)
    said = CliRunner().invoke(shoal, ["dev", "stop", "m1" if linked == "m2" else "m2"]).output
    assert ("The socket now leads to" in said) == (linked == "m2")


def test_a_supervisor_that_does_not_name_the_socket_has_not_moved_it(monkeypatch) -> None:
    os.makedirs(trial_cluster.directory())
    machines = [{"Name": name, "IsRunning": name == "m2"} for name in ("m1", "m2")]
    state = {"Machines": machines, "Ports": []}
    monkeypatch.setattr(trial_control, "ask", lambda *_, **__: state)
    said = CliRunner().invoke(shoal, ["dev", "stop", "m1"])
    assert (said.exit_code, "socket" in said.output) == (0, False)


def test_a_silent_daemon_has_its_log_in_its_machines_directory() -> None:
    directory = Path(trial_cluster.directory())
    directory.mkdir(parents=True)
    (directory / trial_cluster.API_SOCKET).symlink_to("cluster/m2/run/shoal.sock")
    said = Client(trial_cluster.host())._no_answer(Mock(), TimeoutError(), "GET")
    assert said.endswith(f"see its log: {directory}/cluster/m2/daemon.log")
    assert "journalctl" in Client(hosts.DEFAULT_HOST)._no_answer(Mock(), TimeoutError(), "GET")


def test_a_restart_ends_a_mix_of_releases() -> None:
    client = Client(trial_cluster.host())
    problem = _with_upgrade_advice(client, {"Kind": "cluster", "Name": "releases"})
    assert problem["Remedy"].endswith("shoal dev stop; shoal dev start")


def test_the_status_names_the_log_of_a_daemon_that_restarts(monkeypatch) -> None:
    os.makedirs(trial_cluster.directory())
    state = {"Machines": [{"Name": "m1", "IsRunning": True, "HasDaemon": False}], "Ports": []}
    monkeypatch.setattr(trial_control, "ask", lambda _: state)
    said = CliRunner().invoke(shoal, "dev status").output
    assert f"see {trial_cluster.directory()}/cluster/m1/daemon.log" in said


@pytest.fixture
def control_socket():
    os.makedirs(trial_cluster.directory())
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{trial_cluster.directory()}/{trial_cluster.CONTROL_SOCKET}")
        yield listener


@pytest.mark.parametrize("queue", [0, 5])
def test_a_stop_ends_a_frozen_supervisor(control_socket, monkeypatch, queue: int) -> None:
    control_socket.listen(queue)
    monkeypatch.setattr(trial_control, "_SILENCE_S", 0.01)
    monkeypatch.setattr("cli.commands.host.dev._run_lab", run_lab := Mock())
    result = CliRunner().invoke(shoal, "dev stop")
    assert result.exit_code == 0
    assert "without a shutdown: the trial cluster does not answer" in result.stderr
    run_lab.assert_called_once_with("kill")


def test_a_slow_stop_goes_on_while_the_supervisor_is_alive(control_socket, monkeypatch) -> None:
    def supervise() -> None:
        with control_socket.accept()[0] as stop:
            stop.recv(1024)
            for _ in range(3):
                with control_socket.accept()[0] as check:
                    assert check.recv(1) == b""
            stop.sendall(b'{"Machines": []}\n')

    control_socket.listen()
    is_readable = [False, False, False, True]
    monkeypatch.setattr("select.select", Mock(side_effect=[[one] for one in is_readable]))
    supervisor = threading.Thread(target=supervise, daemon=True)
    supervisor.start()
    assert trial_control.ask("stop") == {"Machines": []}
    supervisor.join()
