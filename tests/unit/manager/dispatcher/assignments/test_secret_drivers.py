"""Tests the requests to plugins for secrets, and how their answers are checked."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.docker import docker_plugins
from common.docker.docker_plugins import DockerPlugins, PluginError
from common.errors import Unavailable
from common.model.secret import Driver, Secret, SecretSpec
from common.model.service import Endpoint, EndpointSpec
from common.model.task import ContainerSpec, PortConfig
from manager.dispatcher.assignments.driver_secrets import SecretRequest
from manager.dispatcher.assignments.secret_fetcher import FetchSecret, SecretFetcher, SecretValue
from manager.dispatcher.assignments.secret_plugin_client import plugin_secret_fetcher
from tests.support import build
from tests.support.fakes.fake_plugin import FakePlugin, running
from tests.support.fakes.memory_proposer import memory_store

METHOD = "SecretProvider.GetSecret"
KEY = Secret(id="s1", spec=SecretSpec(name="key", labels={"path": "/a"}, driver=Driver(name="v")))
PORT = PortConfig(target_port=53, published_port=30053, protocol="udp", publish_mode="host")
WEB = replace(
    build.service(container_spec=ContainerSpec(image="web:1", hostname="w")),
    endpoint=Endpoint(spec=EndpointSpec(mode="dnsrr"), ports=(PORT,)),
)
WANT = SecretRequest(KEY, build.task(WEB, id="t1", node="n1"))


@pytest.fixture
async def plugin(tmp_path: Path) -> AsyncIterator[FakePlugin]:
    async with running(FakePlugin(tmp_path), tmp_path / "run/v.sock") as plugin:
        yield plugin


@pytest.fixture
async def ask(tmp_path: Path) -> FetchSecret:
    store = memory_store()
    await store.update(lambda tx: tx.put(WEB))
    return plugin_secret_fetcher(DockerPlugins((tmp_path / "run",)), store)


@pytest.mark.real_time
async def test_a_secret_driver_gets_the_same_fields_as_from_swarmkit(
    plugin: FakePlugin, ask: FetchSecret
) -> None:
    assert await ask(WANT) == SecretValue(b"key of web.1.t1", single=True)
    assert plugin.named("GetSecret") == [
        {
            "SecretName": "key",
            "SecretLabels": {"path": "/a"},
            "ServiceHostname": "w",
            "ServiceID": "service-web",
            "ServiceName": "web",
            "TaskID": "t1",
            "TaskName": "web.1.t1",
            "TaskImage": "web:1",
            "NodeID": "n1",
            "ServiceEndpointSpec": {
                "Mode": 1,
                "Ports": [
                    {"Protocol": 1, "TargetPort": 53, "PublishedPort": 30053, "PublishMode": 1}
                ],
            },
        }
    ]


@pytest.mark.real_time
async def test_errors_do_not_repeat_invalid_answers_of_a_secret_driver(
    plugin: FakePlugin, ask: FetchSecret
) -> None:
    """The answer may contain the secret."""
    for said in (
        b'{"Value": "sesame!"}',
        '{"Value": "sesam\u00e9 sesame"}'.encode(),
        b'{"Value": ["sesame"]}',
        b'"sesame"',
    ):
        plugin.answers[METHOD] = said
        with pytest.raises(Unavailable) as caught:
            await ask(WANT)
        assert "sesame" not in str(caught.value)
    plugin.status = 201
    plugin.answers[METHOD] = b'{"Value": "c2VzYW1l"}'
    with pytest.raises(PluginError, match="status 201"):
        await ask(WANT)
    plugin.status = 200
    plugin.answers[METHOD] = b"{}"
    assert await ask(WANT) == SecretValue(b"")
    plugin.answers[METHOD] = b'{"Err": "no such secret"}'
    with pytest.raises(PluginError, match="no such secret"):
        await ask(WANT)


async def test_a_task_waits_a_minute_for_a_missing_plugin(monkeypatch: pytest.MonkeyPatch) -> None:
    """The manual promises this time. The clock is virtual, and does not wait for threads."""

    async def at_once(*_: object) -> dict[str, docker_plugins.PluginAddress]:
        return {}

    monkeypatch.setattr(asyncio, "to_thread", at_once)
    loop = asyncio.get_running_loop()
    began, reason = loop.time(), loop.create_future()
    providers = SecretFetcher(
        plugin_secret_fetcher(DockerPlugins(()), memory_store()),
        lambda _, why: reason.set_result(why),
    )
    providers.request(WANT)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(providers.run())
        assert "plugin 'v' not found" in await reason
        running.cancel()
    assert loop.time() - began == pytest.approx(60, abs=1)
