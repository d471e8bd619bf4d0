"""Tests JSON whose field names have another case, which Go's decoder accepts."""

import msgspec
import pytest

from common.docker import go_json_reader


class Inner(msgspec.Struct, rename="pascal"):
    mountpoint: str = ""
    status: dict[str, str] | None = None


class Outer(msgspec.Struct, rename="pascal"):
    volumes: tuple[Inner, ...] | None = None
    value: bytes = b""
    err: str = ""
    number: int = 3


@pytest.mark.parametrize(
    ("text", "expect"),
    [
        ('{"err": "full"}', Outer(err="full")),
        ('{"ERR": "full", "unknown": {"err": 1}}', Outer(err="full")),
        ('{"Err": null, "Number": null, "Volumes": null}', Outer()),
        ('{"volumes": [{"MountPoint": "/a"}]}', Outer(volumes=(Inner(mountpoint="/a"),))),
        ('{"Volumes": [{"status": {"Any": "b"}}]}', Outer(volumes=(Inner(status={"Any": "b"}),))),
        ('{"Value": "aGlk\\nZGVu\\r\\n"}', Outer(value=b"hidden")),
    ],
)
def test_field_names_in_any_case_are_accepted(text: str, expect: Outer) -> None:
    assert go_json_reader.decode(text.encode(), Outer) == expect


@pytest.mark.parametrize("text", ["{", "[]", '{"err": 1}', '{"Value": "?"}', '{"volumes": [1]}'])
def test_json_that_go_refuses_is_refused(text: str) -> None:
    with pytest.raises(msgspec.DecodeError):
        go_json_reader.decode(text.encode(), Outer)
