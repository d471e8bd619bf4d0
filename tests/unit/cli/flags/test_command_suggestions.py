"""Tests the suggestions for commands that people type by habit."""

import itertools
import re
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from cli.client import client as client_module
from cli.client.client import Client
from cli.client.errors import ApiError
from cli.main import shoal


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("up -d", "shoal stack deploy -f compose.yaml STACK"),
        ("compose -f app.yml up -d", "shoal stack deploy -f app.yml STACK"),
        ("compose up web", "shoal stack deploy -f compose.yaml STACK"),
        ("compose", "shoal stack deploy -f compose.yaml STACK"),
        ("compose down", "shoal stack rm STACK"),
        ("compose cp a web:/tmp", "shoal stack cp STACK SOURCE TARGET"),
        ("service cp a db:/tmp", "shoal service exec -i db sh -c 'cat > PATH' < FILE"),
        ("service cp db:/tmp/a ./b:c", "shoal service exec db cat FILE"),
        ("services", "shoal service ls"),
        ("stack deploy acme compose.yaml", "shoal stack deploy -f compose.yaml acme"),
        ("stack deploy a.yml", "shoal stack deploy -f a.yml STACK"),
        ("compose logs -f", "shoal stack logs STACK"),
        ("compose start web", "shoal stack start STACK [SERVICE]"),
        ("docker ps -a", "shoal ps -a"),
        ("docker compose down", "shoal stack rm STACK"),
        ("buildx build --push .", "shoal build -t NAME ."),
        ("buildx du", "shoal system df"),
        ("context use m1", "shoal -H ssh://USER@HOST COMMAND"),
        ("join-token worker", "shoal swarm join-token worker"),
        ("service restart web", "shoal service update --force web"),
        ("service stop web", "shoal service scale web=0"),
        ("service start", "shoal service scale SERVICE=1"),
        ("swarm join", "shoal swarm join-token worker"),
        ("swarm join 10.0.0.1:2377", "shoal swarm join-token worker"),
        ("swarm join --token SWMTKN-1-a", "shoal swarm join-token worker"),
    ],
)
def test_error_names_shoal_s_command_for_a_docker_command(line: str, meant: str) -> None:
    result = CliRunner().invoke(shoal, line.split())
    assert result.exit_code == 2
    assert result.output.rstrip().endswith(f": {meant}")


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("plugin install x", "Start plugins yourself; Shoal finds their sockets in"),
        ("docker plugin ls", "Start plugins yourself"),
        ("trust sign web:1", "Shoal does not check the signatures of images"),
        ("manifest inspect web:1", "Use docker's command"),
        ("buildx imagetools inspect web:1", "Use docker's command"),
        ("checkpoint create web first", "Shoal cannot save the state of running containers"),
        ("buildx ls", "Shoal has no builders to choose from"),
        ("builder prune", "Nodes remove old results of builds automatically"),
        ("scout cves web:1", "use a program such as trivy"),
        ("desktop start", "Shoal has nothing like it"),
        ("compose watch", "docker compose works with Shoal, too"),
    ],
)
def test_error_says_why_shoal_lacks_a_docker_command(line: str, reason: str) -> None:
    result = CliRunner().invoke(shoal, line.split())
    assert result.exit_code == 2
    assert "No such command" in result.output
    assert reason in result.output


def test_error_suggests_a_command_with_similar_spelling() -> None:
    result = CliRunner().invoke(shoal, ["servic"])
    assert "service" in result.output
    assert "Use instead" not in result.output


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("--debug ps", "'--debug': leave it out"),
        ("run --kernel-memory 1g web", "'--kernel-memory': leave it out, because --memory"),
        ("image pull --disable-content-trust web", "does not check the signatures"),
        ("container run --isolation default web", "'--isolation': leave it out"),
        ("build --push .", "'--push': use --tag, and then: shoal push"),
        ("service create --memory 1g web", "'--memory': use --limit-memory"),
        ("service create -v data:/data web", "'-v': use --mount\n"),
        ("service update -v data:/data web", "'-v': use --mount-add\n"),
        ("service update --add-host a:10.0.0.1 web", "'--add-host': use --host-add\n"),
        ("service ls -v", "No such option '-v'.\n"),
        ("service create --replica 3 web", "Did you mean '--replicas'?"),
    ],
)
def test_error_says_what_to_use_instead_of_a_docker_option(line: str, says: str) -> None:
    result = CliRunner().invoke(shoal, line.split())
    assert result.exit_code == 2
    assert says in result.output


def test_all_suggested_commands_exist() -> None:
    from cli.flags import command_suggestions

    for form in (
        *command_suggestions._COMPOSE.values(),
        *command_suggestions._OTHERS.values(),
        *command_suggestions._IN_SERVICE.values(),
    ):
        words = list(
            itertools.takewhile(lambda word: re.fullmatch("[a-z][a-z-]+", word), form.split())
        )
        result = CliRunner().invoke(shoal, [*words, "--help"])
        assert result.exit_code == 0, form


def test_logs_of_a_service_suggests_service_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    def get(self: Client, path: str, **query: object) -> Any:
        if path.startswith("/containers"):
            raise ApiError(404, "No such container: web")
        return {"ID": "s1", "Spec": {"Name": "web"}}

    monkeypatch.setattr(Client, "get", get)
    result = CliRunner().invoke(shoal, ["logs", "web"])
    assert str(result.exception) == "web is a service; run: shoal service logs web"


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("restart web", "web is a service; run: shoal service update --force web"),
        ("container stop web", "web is a service; run: shoal service scale web=0"),
        ("exec web sh", "web is a service; run: shoal service exec web COMMAND"),
        (
            "rm gone web",
            "No such container: gone\nError: web is a service; run: shoal service rm web",
        ),
        ("rm s1", "No such container: s1"),
    ],
)
def test_container_commands_suggest_the_command_for_a_service(
    monkeypatch: pytest.MonkeyPatch, line: str, says: str
) -> None:
    def call(self: Client, method: str, path: str, **query: object) -> Any:
        kind, name = path.split("/")[1:3]
        if kind == "services" and name in ("web", "s1"):
            return {"ID": "s1", "Spec": {"Name": "web"}}
        raise ApiError(404, f"No such container: {name}")

    monkeypatch.setattr(Client, "call", call)
    result = CliRunner().invoke(shoal, line.split())
    assert str(result.exception) == says


def test_options_after_the_image_cause_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    """Options after the image belong to the container.

    There is a warning if `shoal` has the same options.
    """
    monkeypatch.setattr(Client, "post", lambda *_, **__: {"ID": "s1"})
    create = ["service", "create", "--no-resolve-image", "-d", "web:1"]
    result = CliRunner().invoke(shoal, [*create, "--replicas", "3", "--tty", "serve"])
    assert result.stderr == (
        "Warning: --replicas comes after the image, so the container gets it. "
        "As an option: shoal service create … --replicas 3 --tty web:1 serve\n"
    )
    for arguments in (["--own", "3"], ["serve", "--replicas", "3"], ["-p", "80"]):
        assert not CliRunner().invoke(shoal, [*create, *arguments]).stderr


def test_scale_with_a_space_says_how_to_write_the_number() -> None:
    result = CliRunner().invoke(shoal, ["service", "scale", "web", "3"])
    assert "write web=3, without a space" in result.output


def test_scale_checks_all_services_before_the_first_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "get", lambda *_, **__: pytest.fail("a request was sent"))
    result = CliRunner().invoke(shoal, ["service", "scale", "web=3", "api"])
    assert "'api': write SERVICE=REPLICAS" in result.output


def test_permission_error_names_the_group_of_the_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    found = SimpleNamespace(st_gid=1)
    monkeypatch.setattr(client_module, "os", SimpleNamespace(stat=lambda _: found))
    assert client_module._join_group("api.sock").startswith("join the group daemon, ")
    found.st_gid = 0
    assert "socket_group in shoald.toml" in client_module._join_group("api.sock")


def test_node_activate_ends_a_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[Any] = []
    found = {
        "ID": "n1",
        "Spec": {"Role": "worker", "Availability": "drain"},
        "Version": {"Index": 7},
    }
    monkeypatch.setattr(Client, "get", lambda self, path, **query: found)
    monkeypatch.setattr(Client, "post", lambda self, path, body, **query: sent.append(body))
    result = CliRunner().invoke(shoal, ["node", "activate", "n1"])
    assert (result.exit_code, sent) == (0, [{"Role": "worker", "Availability": "active"}])


@pytest.mark.parametrize("option", ["-m", "--message", "-qf", "-c"])
def test_the_value_of_an_option_is_no_misplaced_compose_file(option: str) -> None:
    result = CliRunner().invoke(shoal, ["stack", "deploy", option, "new compose.yaml", "--help"])
    assert result.exit_code == 0, result.output
