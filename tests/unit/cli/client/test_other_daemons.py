"""Checks that `shoal` changes nothing in daemons of other programs, such as Docker's."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.client import client as client_module
from cli.client import hosts
from cli.client.client import ApiError, Client, CliError
from tests.unit.cli.fake_daemon import CHANGES, SHOAL, FakeDaemon, run, served

DOCKER = {"Platform": {"Name": "Docker Engine - Community"}, "Components": [{"Name": "Engine"}]}
PODMAN = {"Platform": {"Name": "linux/amd64"}, "Components": [{"Name": "Podman Engine"}]}


@pytest.fixture
def docker(tmp_path: Path) -> Iterator[FakeDaemon]:
    with served(tmp_path, DOCKER) as daemon:
        yield daemon


@pytest.mark.parametrize("line", CHANGES)
def test_commands_that_change_something_refuse_docker_s_daemon(
    line: str, docker: FakeDaemon, tmp_path: Path
) -> None:
    (tmp_path / "file").write_text("x")
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    (tmp_path / "stack.yaml").write_text("services: {web: {image: box}}\n")
    result = run(f"-H {docker.host} {line.format(directory=tmp_path)}", "word\n")
    assert result.exception or result.return_value
    told = f"{result.output}{result.exception}"
    assert f"{docker.host} (address from -H) is Docker Engine - Community, not Shoal" in told
    assert docker.changes == []
    assert docker.asked.count(("GET", "/version")) == 1


@pytest.mark.parametrize("variable", ["SHOAL_HOST", "DOCKER_HOST"])
def test_the_error_names_the_variable_with_the_address(variable: str, docker: FakeDaemon) -> None:
    others = {"SHOAL_HOST": "", "DOCKER_HOST": ""}
    result = run("rm -f c", **others | {variable: docker.host})
    assert f"{docker.host} (address from {variable}) is Docker" in str(result.exception)
    assert "shoal -H unix:///run/shoal/shoal.sock" in str(result.exception)


@pytest.mark.parametrize(
    ("version", "found"),
    [
        (PODMAN, "is Podman, not Shoal"),
        (DOCKER | {"Platform": {"Name": ""}}, "is Docker, not Shoal"),
        ({}, "does not say that it is Shoal"),
        (b"<html>", "does not say that it is Shoal"),
        (None, "does not say that it is Shoal"),
    ],
)
def test_a_daemon_must_say_that_it_is_shoal(version: object, found: str, tmp_path: Path) -> None:
    with served(tmp_path, version) as daemon:
        client = Client(daemon.host, source="-H")
        for _ in range(2):
            with pytest.raises(CliError, match=found) as refusal:
                client.delete("/containers/c")
            # Callers treat an ApiError as the answer about one object, and continue with the next.
            assert not isinstance(refusal.value, ApiError)
        assert daemon.asked == [("GET", "/version")]


def test_reading_commands_do_not_check_for_shoal_s_daemon(docker: FakeDaemon) -> None:
    assert run(f"-H {docker.host} inspect c").exception is None
    assert docker.asked
    assert {method for method, _ in docker.asked} == {"GET"}
    assert ("GET", "/version") not in docker.asked


def test_a_command_checks_only_once_that_the_daemon_is_shoal(tmp_path: Path) -> None:
    with served(tmp_path, SHOAL) as daemon:
        assert run(f"-H {daemon.host} rm a b").exception is None
        removals = [("DELETE", "/containers/a"), ("DELETE", "/containers/b")]
        assert daemon.asked == [("GET", "/version"), *removals]


def test_the_daemon_at_the_default_socket_is_not_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with served(tmp_path, SHOAL) as daemon:
        monkeypatch.setattr(hosts, "DEFAULT_HOST", daemon.host)
        assert run("rm a", SHOAL_HOST="", DOCKER_HOST="").exception is None
        assert run(f"-H {daemon.host} rm b").exception is None
        assert daemon.asked == [("DELETE", "/containers/a"), ("DELETE", "/containers/b")]


def test_no_command_connects_without_the_check() -> None:
    """All commands use the client that `main` created, which refuses changes in other daemons.

    The console's server opens its own connections, so its command checks the daemon first.
    """
    connecting = re.compile(
        r"(HTTPS?|Tcp|Tls|Unix|Ssh)Connection|_connection\(|create_connection|socket\.socket\("
        r"|urllib\.request|aiohttp|\bClient\((?!DEFAULT_HOST)"
    )
    directory = Path(client_module.__file__).parents[1]
    found = {
        str(file.relative_to(directory))
        for file in directory.rglob("*.py")
        if connecting.search(file.read_text())
    }
    console = {"commands/console.py", "console/websocket_channels.py", "console/server.py"}
    console.add("console/daemon_client.py")
    agent = {"commands/images/build_session.py"}  # connects to the user's SSH agent
    agent.add("client/ssh_askpass.py")  # brings the questions of ssh to the command
    uninstall = {"commands/host/uninstall.py"}  # only checks whether a daemon listens
    of_client = {"client/client.py", "client/ssh.py", "client/tls.py", "main.py"}
    of_client |= {"client/connection.py", "client/failover.py", "client/watchdog.py"}
    migrate = {"commands/stacks/migrate.py"}  # changes Docker, and checks that it is Docker
    recover = {"machines/old_machine.py"}  # changes only the daemon that has the node's id
    trial = {"client/trial_control.py"}  # connects to the supervisor of `shoal dev`
    early = {"start.py", "fast_start.py"}  # only log in, or relay bytes for another command
    assert found - console - agent - uninstall - migrate - recover - trial - early == of_client


def test_the_console_does_not_open_for_another_daemon(tmp_path: Path) -> None:
    with served(tmp_path, DOCKER) as daemon:
        result = run(f"-H {daemon.host} console --no-open")
        assert isinstance(result.exception, CliError)
        assert "is Docker Engine - Community, not Shoal" in str(result.exception)
