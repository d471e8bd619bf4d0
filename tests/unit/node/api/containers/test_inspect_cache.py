"""Checks that cached answers about containers are never out of date."""

import datetime as dt
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from common.model.base import to_json
from common.model.container import ContainerConfig, ContainerCreate, HostConfig
from node.api.containers.inspect_cache import CACHED_MAX, InspectCache
from node.api.server.api_versions import CONTAINER, NEWEST, parse_version
from tests.support.request_bodies import convert_json
from worker.engine.config import oci_spec
from worker.engine.inspect import container_summary, inspect_container
from worker.engine.model.container import (
    Container,
    ContainerRecord,
    ContainerState,
    HealthCheckResult,
)
from worker.network.model import Sandbox

NOW = dt.datetime(2026, 1, 2, tzinfo=dt.UTC)
LATEST, OLDER = parse_version(NEWEST), (1, 43)


def shown(container: Container) -> dict[str, Any]:
    return inspect_container(container, Path("/containers") / container.id)


def make_container(id: str = "a" * 64, kind: type[Container] = Container) -> Container:
    config = ContainerConfig(image="web", cmd=("true",))
    record = ContainerRecord(
        id=id, name="web", created_at=NOW, image_id="sha256:1", config=config,
        host_config=HostConfig(), path="true", args=(),
    )  # fmt: skip
    container = kind(record, ContainerState(status="running", pid=7, started_at=NOW))
    container.sandbox = Sandbox(id=id, netns="/run/net/a")
    container.health = "starting"
    return container


def rename(container: Container) -> None:
    container.record = msgspec.structs.replace(container.record, name="other")


def end(container: Container) -> None:
    container.current.status, container.current.exit_code = "exited", 3


def probe(container: Container) -> None:
    container.probes = [HealthCheckResult(start=NOW, end=NOW, exit_code=1, output="no")]


CHANGES: list[Callable[[Container], None]] = [
    rename,
    end,
    probe,
    lambda container: setattr(container, "sandbox", None),
    lambda container: setattr(container, "health", "healthy"),
    lambda container: setattr(container, "failing_streak", 2),
    lambda container: container.exec_ids.append("b" * 64),
]


@pytest.mark.parametrize("change", CHANGES)
def test_inspect_shows_changes_of_a_container_at_once(change: Callable[[Container], None]) -> None:
    container, answers = make_container(), InspectCache(shown)
    before = answers.json(container, LATEST)
    assert answers.json(container, LATEST) is before, "nothing has changed"
    change(container)
    after = answers.json(container, LATEST)
    assert after != before
    assert after == to_json(CONTAINER.adapt_to_version(LATEST, shown(container)))


def test_inspect_answers_depend_on_the_api_version() -> None:
    container, answers = make_container(), InspectCache(shown)
    for version in (LATEST, OLDER, LATEST):
        expected = to_json(CONTAINER.adapt_to_version(version, shown(container)))
        assert answers.json(container, version) == expected


def test_inspect_shows_the_defaults_of_host_options() -> None:
    host = shown(make_container())["HostConfig"]
    assert host["Binds"] is None
    assert (host["Memory"], host["Privileged"], host["IpcMode"]) == (0, False, "private")
    assert "Mounts" not in host, "Docker leaves it out"
    asked = convert_json({"Image": "web", "HostConfig": host}, ContainerCreate)
    expected = msgspec.structs.replace(
        oci_spec.effective_host_config(HostConfig()), runtime="shoal"
    )
    assert asked.host_config == expected, "what is shown can be asked for again"


def test_the_container_list_shows_arguments_with_spaces_in_quotes() -> None:
    container = make_container()
    changed = msgspec.structs.replace(container.record, path="sh", args=("-c", "sleep 1"))
    container.record = changed
    assert container_summary(container, NOW)["Command"] == "sh -c 'sleep 1'"


def test_the_inspect_cache_compares_all_fields_that_inspect_shows() -> None:
    read: set[str] = set()

    class Watched(Container):
        def __getattribute__(self, name: str) -> Any:
            if name in object.__getattribute__(self, "__dict__"):
                read.add(name)
            return object.__getattribute__(self, name)

    container = make_container(kind=Watched)
    read.clear()
    container.inspect_cache_key()
    compared = set(read)
    read.clear()
    shown(container)
    assert read <= compared


def test_the_inspect_cache_drops_its_oldest_answers() -> None:
    made: list[str] = []

    def counted(container: Container) -> dict[str, Any]:
        made.append(container.id)
        return shown(container)

    answers = InspectCache(counted)
    containers = [make_container(f"{number:064x}") for number in range(CACHED_MAX + 1)]
    for container in containers:
        answers.json(container, LATEST)
    answers.json(containers[-1], LATEST)
    assert len(made) == CACHED_MAX + 1, "the latest is kept"
    answers.json(containers[0], LATEST)
    assert len(made) == CACHED_MAX + 2, "the first had to go"
