"""Tests which registry logins `shoal` sends. They come from the files of the docker command."""

import base64
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.registry_auth import registry_auth_header, registry_config_header, store_login
from cli.commands.images.registry import logout
from cli.main import shoal
from common.docker.image_reference import registry_host

HELPER = """#!/bin/sh
read -r server
[ "$1 $server" = "get r.io" ] && echo '{"Username": "<token>", "Secret": "T"}' || exit 1
"""


def sent(reference: str) -> dict[str, str]:
    header = registry_auth_header(reference)
    if not header:
        return {}
    found: dict[str, str] = json.loads(base64.urlsafe_b64decode(header["X-Registry-Auth"]))
    return found


def test_each_registry_gets_only_its_own_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "new"))
    assert sent("web") == {}
    store_login("docker.io", "me", "hub:word", None)
    store_login("r.io:5000", "you", "ignored", "T")
    hub = {"username": "me", "password": "hub:word"}
    assert sent("web:1") == hub | {"serveraddress": "https://index.docker.io/v1/"}
    assert sent("r.io:5000/x") == {"identitytoken": "T", "serveraddress": "r.io:5000"}
    assert sent("r.io/x") == {}
    assert (tmp_path / "new" / "config.json").stat().st_mode & 0o777 == 0o600


def test_warning_names_a_credential_helper_that_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Without the warning, users would only see that the registry refuses them."""
    helper = tmp_path / "docker-credential-test"
    (tmp_path / "config.json").write_text('{"credsStore": "test"}')
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    for text in ("credentials not found in native keychain", "the keychain is locked"):
        helper.write_text(f"#!/bin/sh\necho {text}; exit 1")
        helper.chmod(0o755)
        assert sent("r.io/x") == {}
    warning = "Warning: `docker-credential-test get` failed: the keychain is locked\n"
    assert capsys.readouterr().err == warning


def test_logins_come_from_the_credential_helper(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper = tmp_path / "docker-credential-test"
    helper.write_text(HELPER)
    helper.chmod(0o755)
    (tmp_path / "config.json").write_text('{"credHelpers": {"r.io": "test"}, "auths": {}}')
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    assert sent("r.io/x") == {"identitytoken": "T", "serveraddress": "r.io"}
    assert sent("web") == {}


@pytest.mark.parametrize(
    ("server", "image"),
    [
        ("r.io", "r.io/x"),
        ("https://r.io", "r.io/x"),
        ("https://r.io:5000/v1/", "r.io:5000/x"),
        ("index.docker.io", "web"),
    ],
)
def test_logins_stored_by_older_docker_commands_are_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, server: str, image: str
) -> None:
    login = {"auth": base64.b64encode(b"me:word").decode()}
    (tmp_path / "config.json").write_text(json.dumps({"auths": {server: login}}))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    assert sent(image)["password"] == "word"
    assert sent("other.io/x") == {}
    assert CliRunner().invoke(logout, [registry_host(server)]).exit_code == 0
    assert sent(image) == {}


@pytest.mark.parametrize("login", ['{"auth": "x"}', '{"auth": "////"}', '{"auth": 5}', "5"])
def test_error_names_the_registry_of_a_damaged_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, login: str
) -> None:
    (tmp_path / "config.json").write_text(f'{{"auths": {{"r.io": {login}}}}}')
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    with pytest.raises(
        CliError, match=r"credentials for r\.io in .*config\.json are damaged: log in"
    ):
        sent("r.io/x")


def test_logins_may_be_null(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Go programs write null for an empty map."""
    (tmp_path / "config.json").write_text('{"auths": null, "credHelpers": null}')
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    assert registry_config_header() == {
        "X-Registry-Config": base64.urlsafe_b64encode(b"{}").decode()
    }
    store_login("r.io", "me", "word", None)
    assert sent("r.io/x")["password"] == "word"


def test_a_file_of_logins_without_an_object_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "config.json").write_text("[]")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    with pytest.raises(CliError, match="contains no JSON object; correct the file"):
        registry_config_header()


@pytest.mark.parametrize(
    ("options", "sent_text", "error"),
    [((), "word\n", "needs --username"), (("-u", "me"), "\n", "send the password")],
)
def test_a_password_from_standard_input_is_never_taken_for_a_name(
    options: tuple[str, ...], sent_text: str, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Client, "post", lambda *_, **__: pytest.fail("a request was sent"))
    line = ["-H", "unix:///none", "login", "--password-stdin", *options, "r.io"]
    result = CliRunner().invoke(shoal, line, input=sent_text)
    assert result.exit_code == 2
    assert error in result.output


def test_logout_fails_if_the_credential_helper_keeps_the_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper = tmp_path / "docker-credential-test"
    (tmp_path / "config.json").write_text('{"credsStore": "test"}')
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    for text, code in (("credentials not found in native keychain", 0), ("it is locked", 1)):
        helper.write_text(f"#!/bin/sh\necho {text}; exit 1")
        helper.chmod(0o755)
        assert CliRunner().invoke(logout, ["r.io"]).exit_code == code


def test_logout_removes_the_login_from_a_linked_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "real").write_text('{"auths": {"r.io": {}}}')
    (tmp_path / "config.json").symlink_to("real")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    assert CliRunner().invoke(logout, ["r.io"]).exit_code == 0
    assert "r.io" not in (tmp_path / "real").read_text()


def test_a_missing_helper_of_one_registry_stops_no_build(tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "config.json").write_text('{"credHelpers": {"a.io": "gone", "b.io": "gone"}}')
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    store_login("r.io", "me", "word", None)
    assert [
        *json.loads(base64.urlsafe_b64decode(registry_config_header()["X-Registry-Config"]))
    ] == ["r.io"]
    assert capsys.readouterr().err.count("Warning: cannot run docker-credential-gone") == 1


@pytest.mark.parametrize(
    ("text", "password"),
    [
        ("\n", None),
        ('{"auths": {"r.io": {"username": "a", "password": "b"}}}', "b"),
        ('{"auths":{"r.io":{"auth":"YTpi"}},"credsStore":"gone","credHelpers":{"r.io":""}}', "b"),
    ],
)
def test_files_written_by_hand_work_as_in_docker(tmp_path, monkeypatch, text, password) -> None:
    (tmp_path / "config.json").write_text(text)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    assert sent("r.io/x").get("password") == password


def test_a_missing_store_stops_only_login_and_logout(tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "config.json").write_text('{"credsStore": "gone"}')
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    assert sent("nginx") == {}
    assert "Warning: cannot run docker-credential-gone" in capsys.readouterr().err
    assert base64.urlsafe_b64decode(registry_config_header()["X-Registry-Config"]) == b"{}"
    with pytest.raises(CliError, match="cannot run"):
        store_login("r.io", "me", "word", None)
    assert "cannot run" in str(CliRunner().invoke(logout, ["r.io"]).exception)


@pytest.mark.parametrize(
    ("images", "previous", "is_sent"),
    [
        (["other.io/web:2", "r.io/web:1"], 1, True),
        (["r.io/web:2", "other.io/web:1"], 1, False),
        (["r.io/web:2", "r.io/web:1"], 0, True),
        (["r.io/web:2", "other.io/web:1"], 0, False),
    ],
)
def test_a_rollback_gets_the_login_for_the_restored_image(
    images: list[str], previous: int, is_sent: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    store_login("r.io", "me", "word", None)
    specs = [{"TaskTemplate": {"ContainerSpec": {"Image": image}}} for image in images]
    web = {"ID": "s", "Version": {"Index": 1}, "Spec": specs[0], "PreviousSpec": specs[previous]}
    answers = {"/services/web": web, "/services/s/history": [{"Spec": spec} for spec in specs]}
    asked: dict[str, object] = {}
    monkeypatch.setattr(Client, "get", lambda _, path: answers[path])
    monkeypatch.setattr(Client, "post", lambda *_, **given: asked.update(given) or {})
    result = CliRunner().invoke(shoal, "service update -d --rollback --with-registry-auth web")
    assert asked["headers"] == (registry_auth_header("r.io/web") if is_sent else {})
    assert (result.exit_code, "Warning" in result.output) == (0, not is_sent)
