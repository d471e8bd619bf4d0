"""Checks the exit codes of `route maintenance` when a proxy has not confirmed the change."""

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import ServicesNotReady
from cli.main import shoal


@pytest.mark.parametrize(
    ("word", "unconfirmed", "has_worked"),
    [("off", ["m3"], True), ("off", ["m1", "m3"], False), ("on", ["m3"], False)],
)
def test_a_node_that_is_down_matters_only_for_the_start(monkeypatch, word, unconfirmed, has_worked):
    answer = {"Host": "shop.test", "Proxies": 3, "Unconfirmed": unconfirmed, "Down": ["m3"]}
    for method in ("post", "delete"):
        monkeypatch.setattr(Client, method, lambda *_, **__: answer)

    result = CliRunner().invoke(shoal, ["route", "maintenance", word, "shop.test"])

    if has_worked:
        assert result.exit_code == 0
        assert "follow when they are back: m3" in result.output
    else:
        assert isinstance(result.exception, ServicesNotReady)
        assert f"not confirmed by {unconfirmed[0]};" in str(result.exception)
