"""Changes a node while somebody else changes it, too."""

import copy

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.main import shoal
from common.reason_codes import Reason


@pytest.mark.parametrize(
    ("line", "field", "value"),
    [
        ("update --label-add mine=1", "Labels", {"theirs": "1", "mine": "1"}),
        ("activate", "Availability", "active"),
        ("promote", "Role", "manager"),
    ],
)
def test_both_changes_are_kept(monkeypatch, line, field, value):
    spec = {"Role": "worker", "Availability": "pause", "Labels": {}}
    node = {"ID": "n1", "Version": {"Index": 7}, "Spec": spec}

    def post(_, path, body, version, dryRun=False):
        node["Version"]["Index"] = 8
        spec["Labels"]["theirs"] = "1"
        if version != 8:
            raise ApiError(409, "update out of sequence", Reason.OUT_OF_SEQUENCE.value)
        if not dryRun:
            node["Spec"] = body
        return {"Steps": [], "Counts": {}}

    monkeypatch.setattr(Client, "get", lambda *_, **__: copy.deepcopy(node))
    monkeypatch.setattr(Client, "post", post)

    result = CliRunner().invoke(shoal, ["node", *line.split(), "n1"])

    assert result.exit_code == 0, result.exception
    assert node["Spec"][field] == value
    assert "theirs" in node["Spec"]["Labels"]
