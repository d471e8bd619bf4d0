"""Compares stacks with the requests of `docker stack deploy` for the same files."""

import base64
import json
from pathlib import Path
from typing import Any

import pytest

from common.compose import project, stack_spec
from tests.support.record_docker_stacks import SENT, STACKS, VARIABLES, files_of, names

_DEFAULTS = (("Protocol", "tcp"), ("PublishMode", "ingress"), ("Mode", "vip"), ("Parallelism", 1))
EXPECTED = json.loads(SENT.read_text())


def load(name: str) -> project.Project:
    files = tuple(STACKS / file for file in files_of(name))
    return project.load_project(
        project.LoadOptions(directory=STACKS, files=files), VARIABLES, Path.read_bytes
    )


def comparable(value: Any) -> Any:
    """Return `value` without empty parts, and without fields that only one client sends."""
    if isinstance(value, dict):
        parts = {key: comparable(part) for key, part in value.items()}
        return {key: part for key, part in parts.items() if not _is_extra(key, part)}
    if isinstance(value, list):
        return [comparable(part) for part in value]
    return value


def _is_extra(key: str, value: Any) -> bool:
    return (
        value in (None, "", 0, False, [], {})
        or key.startswith(("com.docker.stack.", "shoal."))
        or (key, value) in _DEFAULTS
        or key in ("SecretID", "ConfigID")
    )


def services(specs: list[Any]) -> dict[str, Any]:
    """Return the services by name. Lists whose order does not matter are sorted."""
    found = {}
    for spec in comparable(specs):
        template = spec["TaskTemplate"]
        for network in template.get("Networks", ()):
            network.get("Aliases", []).sort()
        template.get("Networks", []).sort(key=lambda each: str(each["Target"]))
        container = template["ContainerSpec"]
        container["Image"] = container["Image"].removesuffix(":latest")
        for kind in ("Secrets", "Configs"):
            container.get(kind, []).sort(key=lambda each: str(each[f"{kind[:-1]}Name"]))
        container.get("Ulimits", []).sort(key=lambda each: str(each["Name"]))
        for kind in ("CapabilityAdd", "CapabilityDrop"):
            if kind in container:
                container[kind] = sorted(
                    each if each == "ALL" else f"CAP_{each.removeprefix('CAP_')}"
                    for each in container[kind]
                )
        ports = spec.get("EndpointSpec", {}).get("Ports", [])
        ports.sort(key=lambda port: json.dumps(port, sort_keys=True))
        found[spec["Name"]] = spec
    return found


@pytest.mark.parametrize("name", names())
def test_a_stack_equals_the_requests_of_docker_stack_deploy(name: str) -> None:
    made, _ = stack_spec.convert_stack_and_builds(load(name), "s")
    text = json.dumps(made).replace(f"{STACKS}/", "./")
    ours, theirs = json.loads(text), EXPECTED[name]
    assert services(ours["Services"]) == services(theirs["services"])
    for kind in ("Networks", "Secrets", "Configs"):
        wanted = {each["Name"]: comparable(each) for each in theirs[kind.lower()]}
        assert {each["Name"]: comparable(each) for each in ours[kind]} == wanted


@pytest.mark.parametrize("name", names())
def test_the_printed_config_gives_the_same_stack(name: str) -> None:
    loaded = load(name)
    text = stack_spec.render_yaml(loaded)

    def read_file(path: Path) -> bytes:
        return text.encode() if path.name == "printed.yaml" else path.read_bytes()

    request = project.LoadOptions(directory=STACKS, files=(Path("printed.yaml"),))
    again = project.load_project(request, VARIABLES, read_file)
    assert stack_spec.convert_stack(again, "s") == stack_spec.convert_stack(loaded, "s")
    assert stack_spec.render_yaml(again) == text


def test_each_stack_file_has_a_recorded_request() -> None:
    assert sorted(EXPECTED) == names()
    assert len(EXPECTED) > 30
    key = EXPECTED["wordpress-mysql"]["secrets"][0]
    assert base64.b64decode(key["Data"]) == b"s3cret\n"
