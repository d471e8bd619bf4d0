"""Tests the API for a service's history, and for the return to an earlier spec."""

import json
import random
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from click.testing import CliRunner

from cli import main as entry
from cli.client.client import Client
from common.compose.spec_diff import changed_fields
from common.config import DaemonConfig
from common.errors import Invalid
from common.ids import IdGenerator
from manager.api.services import Services
from node.api.cluster.services import ServiceRoutes
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store


@pytest.fixture
async def services() -> AsyncIterator[Services]:
    store = memory_store()
    yield Services(store, IdGenerator(random.Random(1)), LoopClock())
    await store.close()


def routes(services: Services) -> ServiceRoutes:
    manager = SimpleNamespace(api=SimpleNamespace(services=services), store=services._store)
    return ServiceRoutes(SimpleNamespace(config=DaemonConfig(), manager=manager))  # type: ignore[arg-type]


async def answer(handler: Any, query: str = "", body: object = None) -> Any:
    request = make_mocked_request(
        "POST",
        f"/services/web{query}",
        headers={"Content-Type": "application/json"},
        match_info={"id": "web"},
    )
    request._read_bytes = json.dumps(body).encode()
    response = await handler(request)
    assert isinstance(response, web.Response)
    assert isinstance(response.body, bytes)
    return json.loads(response.body)


async def test_a_service_can_return_to_a_revision_of_its_history(services: Services) -> None:
    one = await services.create(build.service("web", image="web:1").spec)
    two = await services.update("web", one.version.index, build.service("web", image="web:2").spec)
    served = routes(services)
    query = f"?version={two.version.index}&rollbackTo="
    with pytest.raises(Invalid, match="rollbackTo = 'x' is not a whole number"):
        await answer(served.update, query + "x", {"Name": "web"})
    returned = await answer(served.update, query + "1", {"Name": "web"})
    assert returned == {"Warnings": None, "Revision": 3}
    found = await answer(served.list_revisions)
    assert [(item["Revision"], item["Cause"]) for item in found] == [
        (3, "rollback to 1"),
        (2, "update"),
        (1, "create"),
    ]
    assert found[1]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] == "web:2"
    shown = await answer(served.inspect)
    assert not {"Revision", "Revisions"} & set(shown)
    assert not {"Revision", "Revisions"} & set((await answer(served.list_services))[0])


async def test_rollback_none_is_a_plain_update(services: Services) -> None:
    """The docker command sends it with each update, since 29.0."""
    one = await services.create(build.service("web", image="web:1").spec)
    body = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "web:2"}}}
    query = f"?version={one.version.index}&rollback="
    with pytest.raises(Invalid, match="rollback = 'next' is not known; use previous or none"):
        await answer(routes(services).update, query + "next", body)
    await answer(routes(services).update, query + "none", body)
    newest, _ = await answer(routes(services).list_revisions)
    image = newest["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    assert (newest["Cause"], image) == ("update", "web:2")


def test_the_history_names_the_changed_fields_of_a_spec() -> None:
    old = {"Labels": {"a": "1"}, "TaskTemplate": {"ContainerSpec": {"Image": "a", "Env": ["A=1"]}}}
    new = {"Labels": {"a": "1"}, "TaskTemplate": {"ContainerSpec": {"Image": "b"}, "Force": 1}}
    assert list(changed_fields(old, new)) == ["Env", "Image", "Force"]


def test_the_commands_for_history_and_rollback_use_revisions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sent: list[dict[str, object]] = []
    specs = [
        {"TaskTemplate": {"ContainerSpec": {"Image": name, "Env": [name]}}} for name in ("b", "a")
    ]
    history = [
        {"Revision": 2, "CreatedAt": "2020-01-01T00:00:00Z", "Cause": "update", "Spec": specs[0]},
        {"Revision": 1, "CreatedAt": "2020-01-01T00:00:00Z", "Cause": "create", "Spec": specs[1]},
    ]
    history[0]["By"] = "ci"

    def get(self: Client, path: str, **query: object) -> Any:
        if path == "/services/web/history":
            return history
        return {"ID": "s1", "Version": {"Index": 7}, "Spec": specs[0]}

    def post(self: Client, path: str, body: object, headers: object, **query: object) -> Any:
        sent.append(query)
        return {"Warnings": None}

    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(Client, "post", post)
    shown = CliRunner().invoke(entry.shoal, ["service", "history", "web"])
    assert shown.exit_code == 0, shown.output
    first, second, third = (line.split() for line in shown.output.splitlines())
    assert first == ["REVISION", "CREATED", "BY", "CAUSE", "IMAGE", "CHANGED"]
    assert second[-6:] == ["ago", "ci", "update", "b", "Env,", "Image"]
    assert third[-3:] == ["ago", "create", "a"]
    for line in (["--to", "1"], []):
        done = CliRunner().invoke(entry.shoal, ["service", "rollback", "-d", *line, "web"])
        assert done.exit_code == 0, done.output
    assert sent == [
        {"version": 7, "rollback": None, "rollbackTo": 1},
        {"version": 7, "rollback": "previous", "rollbackTo": None},
    ]
