"""Checks which requests for `/tasks` the dispatcher learns of, as polls of a proxy."""

import json
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlencode

import pytest
from aiohttp.test_utils import make_mocked_request
from msgspec.structs import replace

from common.model.access_control import AccessRole, Caller
from common.model.caller_context import acting_as
from node.api.cluster.tasks import TaskRoutes
from tests.support import build


@pytest.mark.parametrize(
    ("client", "label", "leads", "counts"),
    [
        ("Traefik 3.7.1", "traefik.enable", True, True),
        ("Traefik 3.7.1", "team", True, False),
        ("Traefik 3.7.1", "traefik.enable", False, False),
        ("Docker-Client/29.0.0", "traefik.enable", True, False),
    ],
)
async def test_only_traefik_delays_stops_and_only_of_its_services(
    client: str, label: str, *, leads: bool, counts: bool
) -> None:
    service = build.service()
    service = replace(service, spec=replace(service.spec, labels={label: "true"}))
    polls: list[tuple[str, ...]] = []
    manager = SimpleNamespace(
        is_leader=leads,
        api=SimpleNamespace(
            tasks=SimpleNamespace(list=lambda _: [], network_attachments=lambda _: [])
        ),
        store=SimpleNamespace(
            view=lambda: SimpleNamespace(count=lambda _: 0, get=lambda *_: service)
        ),
        dispatcher=SimpleNamespace(
            stops=SimpleNamespace(on_proxy_polled=lambda *poll: polls.append(poll))
        ),
    )
    daemon: Any = SimpleNamespace(manager=manager)
    query = urlencode({"filters": json.dumps({"service": [service.id]})})
    request = make_mocked_request("GET", f"/tasks?{query}", headers={"User-Agent": client})
    # Instances of a proxy with the label shoal.api differ only by their tasks.
    proxy = Caller(name="edge", via="service", role=AccessRole.DISCOVER, stacks=("*",), task="t1")
    with acting_as(proxy):
        await TaskRoutes(daemon).list_tasks(request)
    assert polls == [(service.id, "t1")] * counts
