"""Tests which values of a merged compose file are written as numbers and flags.

The schema of compose files demands these types.
"""

import pytest
import yaml

from common.compose import stack_spec
from tests.unit.common.compose.conftest import Directory


@pytest.mark.parametrize(
    "field",
    [
        "networks: {n: {priority: 1000, gw_priority: 1}}",
        "use_api_socket: true",
        "develop: {watch: [{path: ., initial_sync: true}]}",
        "ports: [{target: 80, published: 8080}]",
        "ulimits: {nofile: 5}",
        "labels: {number: '1000', flag: 'true'}",
    ],
)
def test_values_keep_the_type_that_the_schema_demands(directory: Directory, field: str) -> None:
    directory.write({"c.yaml": f"services: {{web: {{image: web, {field}}}}}"})
    text = stack_spec.render_yaml(directory.project("c.yaml"))
    wanted = yaml.safe_load(f"{{image: web, {field}}}")
    assert yaml.safe_load(text)["services"]["web"] == wanted
