"""Tests the errors of the command `shoal`: one line and an exit code, without a traceback."""

from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from cli import main as entry
from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse
from cli.flags import flag_types
from cli.main import shoal
from cli.output.command_helpers import for_each_ref


def test_env_file_that_is_not_text_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "env"
    file.write_bytes(b"\xff\xfe\xb0")
    with pytest.raises(click.BadParameter, match="is not text; write NAME=VALUE"):
        flag_types.parse_environment((), (str(file),), {})


def test_an_option_with_an_unclosed_quote_is_refused() -> None:
    assert flag_types.split_command("--args", "a 'b c'") == ["a", "b c"]
    with pytest.raises(click.BadParameter, match="no closing quotation"):
        flag_types.split_command("--args", "'a b")


@pytest.mark.parametrize("port", ["", "x", "0", "65536", "99999"])
def test_a_daemon_address_with_an_invalid_port_is_refused(port: str) -> None:
    with pytest.raises(CliError, match="no port from 1 to 65535"):
        Client(f"tcp://127.0.0.1:{port}").get("/info")


def test_flags_after_the_image_belong_to_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """As with docker, `service create busybox sh -c …` needs no `--`."""
    sent: list[Any] = []

    def post(self: Client, path: str, body: object = None, **query: object) -> Any:
        sent.append(body)
        return {"ID": "s1"}

    monkeypatch.setattr(Client, "post", post)
    monkeypatch.setattr("cli.flags.resolve_image.resolve_digest", lambda _, image: (image, None))
    line = ["service", "create", "-d", "--name", "a", "busybox", "sh", "-c", "sleep 5", "-d"]
    result = CliRunner().invoke(shoal, ["-H", "unix:///none", *line])
    assert result.exit_code == 0, result.output
    assert sent[0]["TaskTemplate"]["ContainerSpec"]["Args"] == ["sh", "-c", "sleep 5", "-d"]


def test_after_an_error_the_other_objects_are_still_processed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    done: list[str] = []

    def act(ref: str) -> None:
        if ref.startswith("bad"):
            raise ApiError(404, f"{ref} not found")
        done.append(ref)

    with pytest.raises(CliError, match=r"^bad1 not found\nError: bad2 not found$"):
        for_each_ref(("a", "bad1", "b", "bad2", "a"), act)
    assert done == ["a", "b"]
    assert capsys.readouterr().out == "a\nb\n"


@pytest.mark.parametrize(
    "error",
    [ConnectionResetError(), TimeoutError("timed out"), MalformedResponse("connection closed")],
)
def test_a_broken_connection_to_the_daemon_is_reported(
    error: Exception, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(**_: object) -> None:
        raise error

    monkeypatch.setattr(entry.shoal, "main", fail)
    with pytest.raises(SystemExit) as ended:
        entry.main()
    assert ended.value.code == 1
    assert "the connection to the daemon ended" in capsys.readouterr().err


def test_error_names_a_file_without_permission(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(**_: object) -> None:
        raise PermissionError(13, "Permission denied", "/root/.docker")

    monkeypatch.setattr(entry.shoal, "main", fail)
    with pytest.raises(SystemExit) as ended:
        entry.main()
    assert ended.value.code == 1
    assert capsys.readouterr().err == "Error: /root/.docker: Permission denied\n"


def test_permission_error_of_the_socket_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands that take over the connection give the same remedy as all others."""

    def refuse(_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("cli.client.connection.UnixConnection.connect", refuse)
    client = Client("unix:///none/shoal.sock")
    for send in (lambda: client.get("/info"), client.dial):
        with pytest.raises(
            CliError, match=r"permission denied on unix:///none/shoal\.sock: run as"
        ):
            send()


def test_rebalance_succeeds_after_an_earlier_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    """`service rebalance` may look at the tasks before they begin to move."""
    move = {"Service": "web", "ServiceID": "s1", "Slot": 1, "FromNode": "m1", "ToNode": "m2"}
    flags: dict[str, bool] = {}
    monkeypatch.setattr(
        "cli.commands.services.rebalance.wait_converged", lambda *_, **given: flags.update(given)
    )
    monkeypatch.setattr(Client, "post", lambda self, path, **_: [move])
    result = CliRunner().invoke(shoal, ["service", "rebalance", "web"])
    assert (result.exit_code, flags["rollback"]) == (0, True), result.output


def test_no_move_does_not_prove_an_even_spread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "post", lambda self, path, **_: [])
    assert "or cannot move" in CliRunner().invoke(shoal, ["service", "rebalance", "web"]).output


@pytest.mark.parametrize(("words", "code"), [("-q", 0), ("--replicas 5", 2), ("--image a:1", 2)])
def test_a_rollback_refuses_changes_that_it_would_drop(
    monkeypatch: pytest.MonkeyPatch, words: str, code: int
) -> None:
    found = {"ID": "1", "Spec": {}, "Version": {"Index": 1}}
    monkeypatch.setattr(Client, "call", lambda *_, **__: found)
    line = f"-H unix:///none service update -d --rollback {words} web"
    assert CliRunner().invoke(shoal, line).exit_code == code


@pytest.mark.parametrize("line", ["ps", "inspect c", "container inspect c"])
@pytest.mark.parametrize("flags", [(), ("--size",)])
def test_measuring_sizes_has_no_time_limit(monkeypatch, line, flags) -> None:
    asked = []
    monkeypatch.setattr(Client, "call", lambda *_, patient=False, **__: asked.append(patient) or [])
    CliRunner().invoke(shoal, ["-H", "unix:///none", *line.split(), *flags])
    assert asked == [bool(flags)]
