"""Tests the image with tools that `shoal debug` uses."""

import struct

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.commands.containers.debug import is_static_binary
from cli.main import shoal


def program(*kinds: int) -> bytes:
    """Return the beginning of an ELF file with program headers of these types."""
    head = b"\x7fELF\x02".ljust(32, b"\0") + struct.pack("<Q", 64)
    head = head.ljust(54, b"\0") + struct.pack("<HH", 56, len(kinds))
    return head.ljust(64, b"\0") + b"".join(
        struct.pack("<I", kind).ljust(56, b"\0") for kind in kinds
    )


def test_only_programs_without_an_interpreter_are_static() -> None:
    assert is_static_binary(program(1, 1))
    assert not is_static_binary(program(1, 3))
    assert not is_static_binary(b"#!/bin/sh\n")


def test_a_missing_image_is_pulled(monkeypatch: pytest.MonkeyPatch) -> None:
    pulled: list[str] = []

    def call(_: Client, method: str, path: str, **__: object) -> object:
        if not pulled and path != "/containers/web/json":
            raise ApiError(404, "No such image: tools")
        return {"Id": "1", "State": {"Running": True}, "HostConfig": {}}

    def objects(*_: object, query: dict[str, str], **__: object) -> list[object]:
        pulled.append(query["fromImage"])
        return []

    monkeypatch.setattr(Client, "call", call)
    monkeypatch.setattr(Client, "stream_json", objects)
    monkeypatch.setattr("cli.commands.containers.debug.start_attached", lambda *_: 0)
    for _ in range(2):
        said = CliRunner().invoke(shoal, "-H unix:///none debug --image tools web")
        assert (said.exit_code, pulled) == (0, ["tools"])


def test_busybox_is_not_sent_to_another_architecture(monkeypatch: pytest.MonkeyPatch) -> None:
    def call(_: Client, method: str, path: str, **__: object) -> object:
        if path.startswith("/images/"):
            raise ApiError(404, "No such image")
        return {"Architecture": "s390x", "State": {"Running": True}}

    monkeypatch.setattr(Client, "call", call)
    said = CliRunner().invoke(shoal, "-H unix:///none debug web")
    assert "--image busybox" in str(said.exception)
