"""Tests the secrets of RUN commands."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from common.errors import Invalid
from worker.builder.run_secrets import fetch_secrets
from worker.dockerfile.run_mount import Mount


def client(value: bytes | None) -> Any:
    async def secret(_: str) -> bytes | None:
        return value

    return cast(Any, SimpleNamespace(secret=secret))


async def test_a_secret_can_be_a_variable_or_a_file() -> None:
    variable = Mount("secret", {"id": "a", "env": "A"})
    file = Mount("secret", {"id": "a", "target": "/a"})
    found = await fetch_secrets([variable, file], client("é".encode()))
    assert (found.variables, found.contents) == ({"A": "é"}, ("é".encode(),))


@pytest.mark.parametrize("value", [b"\xff", b"a\0b"])
async def test_a_secret_that_is_not_a_text_is_refused_as_a_variable(value: bytes) -> None:
    with pytest.raises(Invalid, match="secret a: its value is not a text; mount it as a file"):
        await fetch_secrets([Mount("secret", {"id": "a", "env": "A"})], client(value))


async def test_a_missing_optional_secret_is_an_empty_variable_and_no_file() -> None:
    found = await fetch_secrets(
        [Mount("secret", {"id": "a", "env": "A", "target": "/a"})], client(None)
    )
    assert (found.variables, found.files) == ({"A": ""}, ())
