"""Tests the requests of `shoal secret create`."""

import base64
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from cli.client.client import Client
from cli.main import shoal


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    sent: list[Any] = []

    def post(self: Client, path: str, body: Any = None, **_: object) -> Any:
        sent.append(body)
        return {"ID": "s1"}

    monkeypatch.setattr(Client, "post", post)
    return sent


def run(*words: str) -> Result:
    return CliRunner().invoke(shoal, ["-H", "unix:///none", "secret", "create", *words], input="x")


def test_secret_is_read_from_standard_input(sent: list[Any]) -> None:
    assert run("key").output == "s1\n"
    assert base64.b64decode(sent[0]["Data"]) == b"x"
    assert "Driver" not in sent[0]


def test_secret_of_a_driver_is_created_without_content(sent: list[Any], tmp_path: Path) -> None:
    assert run("--driver", "vault", "-l", "path=/db", "key").output == "s1\n"
    assert (sent[0]["Driver"], sent[0]["Data"]) == ({"Name": "vault"}, "")
    (tmp_path / "f").write_text("y")
    refused = run("--driver", "vault", "key", str(tmp_path / "f"))
    assert refused.exit_code == 2
    assert "the driver vault provides the content: leave out FILE" in refused.output
    assert len(sent) == 1
