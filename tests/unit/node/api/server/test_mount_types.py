"""Checks the type of a mount that a client sends without one."""

import pytest

from common.model.task import ContainerSpec
from tests.support.request_bodies import convert_json


@pytest.mark.parametrize(("source", "kind"), [("/srv", "bind"), ("data", "volume"), ("", "volume")])
@pytest.mark.parametrize("fields", [{}, {"Type": ""}])
def test_a_path_is_bound_and_a_name_stays_a_volume(
    source: str, kind: str, fields: dict[str, str]
) -> None:
    mount = {"Source": source, "Target": "/data", **fields}
    assert convert_json({"Image": "a", "Mounts": [mount]}, ContainerSpec).mounts[0].type == kind
