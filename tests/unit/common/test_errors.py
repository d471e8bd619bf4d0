"""Tests the texts of errors."""

from typing import Any

import pytest
from aiohttp import ClientConnectorError

from common.errors import Unavailable, describe_error
from common.wire.rpc import unreachable_error

KEY: Any = None  # the connection's key, which does not matter here


@pytest.mark.parametrize(
    ("error", "expect"),
    [
        (TimeoutError(), "no answer in time"),
        (ConnectionResetError(), "ConnectionResetError"),
        (Unavailable("try again"), "try again"),
        (ClientConnectorError(KEY, OSError(2, "No such file")), "No such file"),
    ],
)
def test_errors_without_a_text_are_described(error: Exception, expect: str) -> None:
    assert describe_error(error) == expect


def test_a_broken_connection_is_reported_with_its_address() -> None:
    error = unreachable_error("m1:2377", ConnectionResetError())
    assert str(error) == "the connection to m1:2377 broke: ConnectionResetError"
