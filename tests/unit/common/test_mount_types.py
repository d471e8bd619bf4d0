"""Checks the type of a mount that a client sends without one."""

import msgspec
import pytest

from common.model.base import to_builtins
from common.model.mounts import Mount


@pytest.mark.parametrize(("source", "kind"), [("/srv", "bind"), ("data", "volume"), ("", "volume")])
@pytest.mark.parametrize("fields", [{}, {"Type": ""}])
def test_a_path_is_bound_and_a_name_stays_a_volume(
    source: str, kind: str, fields: dict[str, str]
) -> None:
    mount = msgspec.convert({"Source": source, "Target": "/data", **fields}, Mount)
    assert to_builtins(mount)["Type"] == kind
