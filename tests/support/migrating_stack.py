"""Builds a stack with a database, a migration and a web server, and checks their order."""

from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from common.model.extension_labels import DEPENDS_ON
from common.model.secret import SecretSpec
from common.model.service import EndpointSpec, ServiceSpec, UpdateConfig
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, FileTarget, PortConfig, SecretReference
from tests.support import build
from tests.support.cluster.shim import Process
from tests.support.deployment_driver import DeploymentDriver


def service(name: str, version: int, needs: str = "", replicas: int = 1) -> ServiceSpec:
    key = SecretReference(secret_id="", secret_name="s_key", file=FileTarget(name="key"))
    container = ContainerSpec(image=f"{name}:{version}", secrets=(key,) * (name != "db"))
    return build.service(
        f"s_{name}",
        replicas=replicas,
        labels={DEPENDS_ON: needs} if needs else {},
        update=UpdateConfig(order="start-first"),
        container_spec=container,
    ).spec


def stack(version: int, db: int = 1, web: str = "web") -> StackSpec:
    services = (
        service("db", db),
        service("migrate", version, "db:healthy"),
        service(web, version, "migrate:completed", 2),
    )
    key = SecretSpec(name="s_key", data=f"key {version}".encode())
    return StackSpec(name="s", services=services, secrets=(key,))


def site(version: int, **fronts: str) -> StackSpec:
    """Return a stack whose services have a host, or "" for port 80. `front` depends on `web`."""
    base, port = stack(version), PortConfig(target_port=80, published_port=80)
    specs = {spec.name: spec for spec in base.services}
    for name, host in fronts.items():
        spec = specs.get(f"s_{name}") or service(name, version, "web:started" * (name == "front"))
        if host:
            spec = replace(spec, labels=spec.labels | {"shoal.route": f"{host}:80"})
        else:
            spec = replace(spec, endpoint_spec=EndpointSpec(ports=(port,)))
        specs[spec.name] = spec
    return replace(base, services=tuple(specs.values()))


def migrations(cluster: DeploymentDriver) -> list[Process]:
    started = cluster.simulation.started
    return [process for process in started if process.image.startswith("migrate:")]


@pytest.fixture(autouse=True)
async def web_follows_its_migration(cluster: DeploymentDriver) -> AsyncIterator[None]:
    """Fail the test if a version of the image `web` has started before its migration completed."""
    yield
    completed = [run for run in migrations(cluster) if run.exit_code == 0]
    for process in cluster.simulation.started:
        repository, _, version = process.image.partition(":")
        if repository == "web":
            earlier = [run.image for run in completed if (run.ended_s or 0) <= process.started_s]
            assert f"migrate:{version}" in earlier, f"{process} has started too early"
