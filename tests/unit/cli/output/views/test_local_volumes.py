"""Tests the output of `node drain --dry-run` about local volumes."""

import pytest
from click.testing import CliRunner

from cli import main as entry
from cli.client.client import Client
from cli.client.errors import ApiError
from cli.output.views.local_volumes import show_remaining_volumes

DATA = {"Name": "data", "Size": 1_200_000, "Services": ["db"], "Containers": [], "Obstacle": ""}


def test_drain_plan_lists_local_volumes_with_users_and_remedies(
    capsys: pytest.CaptureFixture[str],
) -> None:
    odd = {"Name": "odd", "Size": -1, "Services": [], "Containers": ["sh"], "Obstacle": "it is odd"}
    show_remaining_volumes([DATA, odd], "m1")
    assert capsys.readouterr().out.splitlines() == [
        "",
        "Draining moves no files. These local volumes stay on m1:",
        "VOLUME   SIZE      USED BY        TO MOVE IT",
        "data     1.2MB     db             shoal volume move data NODE",
        "odd      unknown   container sh   copy it by hand: it is odd",
    ]
    show_remaining_volumes([DATA | {"Name": "data.moved-to-m2", "Services": []}], "m1")
    assert "volume move" not in capsys.readouterr().out
    show_remaining_volumes([], "m1")
    assert capsys.readouterr().out == "No local volume stays on m1\n"


def test_drain_plan_is_shown_although_the_node_does_not_answer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def get(self: Client, path: str, **query: object) -> object:
        if path.endswith("/volumes"):
            raise ApiError(503, "node n1 is not connected")
        return {"ID": "n1", "Version": {"Index": 7}, "Spec": {}}

    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(Client, "post", lambda *_, **__: {"Steps": [], "Counts": {}})
    result = CliRunner().invoke(entry.shoal, ["node", "drain", "--dry-run", "n1"])
    assert result.exit_code == 0
    assert result.stdout == "Plan, nothing is changed: no task would change\n"
    assert "volumes of n1 are unknown: node n1 is not connected" in result.stderr
