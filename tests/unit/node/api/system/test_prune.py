"""Tests what the prune commands remove."""

import datetime as dt
import json
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock
from urllib.parse import quote

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from yarl import URL

from common.clock import SystemClock
from common.errors import Invalid, NoLeader
from common.model.mounts import Mount
from common.model.node import NodeDescription
from common.model.task import (
    ContainerSpec,
    NetworkAttachment,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
)
from node.api.server.route import CLIENT_API_VERSION
from node.api.system.prune import PruneRoutes
from node.listeners.leader_proxy import FORWARDED_HEADER
from worker.builder.build_service import BuildCacheEntry
from worker.engine.events import EventBus
from worker.engine.model.container import BUILD
from worker.prune_protection import ResourcesUsedByTasks, resources_used_by_tasks
from worker.volumes.api_json import ANONYMOUS


async def test_image_prune_removes_images_that_have_lost_their_tag() -> None:
    """A pulled image also has a name with its digest. As with Docker, this does not protect it."""

    def image(name: str, *tags: str) -> SimpleNamespace:
        return SimpleNamespace(
            id=name,
            repo_tags=tags,
            repo_digests=(f"web@{name}",),
            created=dt.datetime(2020, 1, 1, tzinfo=dt.UTC),
            config=SimpleNamespace(labels=None),
        )

    async def remove(name: str, **_: object) -> list[dict[str, str]]:
        return [{"Deleted": name}]

    images = SimpleNamespace(
        list=lambda: [image("used"), image("old"), image("new", "web:1")],
        layer_sizes=lambda: {"kept by a build": 1, "gone": 2, "of others": 4},
        multi_platform_image_ids=AsyncMock(return_value=set()),
        has_layer=lambda layer: layer != "gone",
        remove=remove,
    )
    engine = SimpleNamespace(
        references=SimpleNamespace(image_users=lambda name: ["c"] if name == "used" else []),
        events=EventBus(SystemClock()),
    )
    daemon = SimpleNamespace(
        engine=engine,
        images=images,
        clock=SystemClock(),
        manager=None,
        task_references=ResourcesUsedByTasks,
    )
    routes = PruneRoutes(cast(Any, daemon))
    answer = await routes.images(make_mocked_request("POST", "/images/prune"))
    assert isinstance(answer, web.Response)
    told = {"ImagesDeleted": [{"Deleted": "old"}], "SpaceReclaimed": 2}
    assert json.loads(answer.text or "") == told


@pytest.mark.parametrize(
    ("version", "filters", "gone"),
    [
        ("1.41", {}, ["named", "nameless"]),
        ("1.41", {"all": ["false"]}, "invalid filter 'all': use one of label"),
        ("1.42", {}, ["nameless"]),
        ("1.42", {"all": ["1"]}, ["named", "nameless"]),
        ("1.42", {"all": ["false"]}, ["nameless"]),
        ("1.42", {"all": ["some"]}, "write true or false"),
        ("1.42", {"label": ["no"]}, []),
    ],
)
async def test_volume_prune_removes_only_anonymous_volumes_by_default(
    version: str, filters: dict[str, list[str]], gone: list[str] | str
) -> None:
    """Older clients, and those that send the filter `all`, remove all unused volumes."""
    removed = []

    async def size(name: str) -> int:
        return 1

    async def remove(name: str) -> None:
        removed.append(name)

    rows = [
        {"Name": "named", "Labels": None},
        {"Name": "nameless", "Labels": {ANONYMOUS: ""}},
        {"Name": "damaged", "Labels": None, "Status": {"Warning": "its labels are lost"}},
    ]
    volumes = SimpleNamespace(
        list=lambda: rows,
        container_ids=lambda _: [],
        size=size,
        prune=remove,
        is_protected=lambda _: False,
    )
    engine = SimpleNamespace(volumes=volumes, events=EventBus(SystemClock()))
    routes = PruneRoutes(
        cast(Any, SimpleNamespace(engine=engine, task_references=ResourcesUsedByTasks))
    )
    query = quote(json.dumps(filters))
    request = make_mocked_request("POST", f"/v{version}/volumes/prune?filters={query}")
    request[CLIENT_API_VERSION] = tuple(map(int, version.split(".")))
    if isinstance(gone, str):
        with pytest.raises(Invalid, match=gone):
            await routes.volumes(request)
        gone = []
    else:
        answer = await routes.volumes(request)
        assert isinstance(answer, web.Response)
        told = json.loads(answer.text or "")["VolumesDeleted"]
        assert told == gone, "a list also where it is empty, as Docker's"
    assert removed == gone


async def test_network_prune_lists_local_networks_also_if_another_manager_leads() -> None:
    url = URL()

    async def forward(request: web.Request) -> web.StreamResponse:
        nonlocal url
        url = request.rel_url
        return web.StreamResponse()

    async def remove(_: str) -> None:
        return None

    old = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
    local = SimpleNamespace(id="1", name="own", created=old, labels={})
    spec = SimpleNamespace(name="shared", ingress=False, labels={})
    overlay = SimpleNamespace(id="2", spec=spec, created_at=old)
    overlays = SimpleNamespace(list=lambda: [overlay], remove=remove)
    manager = SimpleNamespace(
        api=SimpleNamespace(networks=overlays), is_leader=True, leader_address="other:1"
    )
    daemon = SimpleNamespace(
        engine=SimpleNamespace(events=EventBus(SystemClock())),
        networks=SimpleNamespace(local=SimpleNamespace(all=lambda: [local]), remove=remove),
        clock=SystemClock(),
        task_references=ResourcesUsedByTasks,
        manager=manager,
        forward=forward,
    )
    routes = PruneRoutes(cast(Any, daemon))
    told = {"NetworksDeleted": ["own", "shared"]}
    answer = await routes.networks(make_mocked_request("POST", "/networks/prune"))
    assert isinstance(answer, web.Response)
    assert json.loads(answer.text or "") == told
    manager.is_leader = False
    await routes.networks(make_mocked_request("POST", "/networks/prune"))
    manager.is_leader = True
    forwarded = make_mocked_request("POST", str(url), headers={FORWARDED_HEADER: "1"})
    answer = await routes.networks(forwarded)
    assert isinstance(answer, web.Response)
    assert json.loads(answer.text or "") == told


async def test_network_prune_without_a_leader_removes_the_networks_of_the_node() -> None:
    """An error would end `system prune` before it has removed images from a full disk."""

    async def remove(_: str) -> None:
        return None

    async def wait_leader(_: float) -> None:
        raise NoLeader

    old = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
    local = SimpleNamespace(id="1", name="own", created=old, labels={})
    daemon = SimpleNamespace(
        engine=SimpleNamespace(events=EventBus(SystemClock())),
        networks=SimpleNamespace(local=SimpleNamespace(all=lambda: [local]), remove=remove),
        clock=SystemClock(),
        task_references=ResourcesUsedByTasks,
        manager=SimpleNamespace(
            is_leader=False,
            leader_address="",
            leader_timeout_s=lambda _: 0.0,
            wait_leader=wait_leader,
        ),
    )
    routes = PruneRoutes(cast(Any, daemon))
    answer = await routes.networks(make_mocked_request("POST", "/networks/prune"))
    assert isinstance(answer, web.Response)
    assert json.loads(answer.text or "") == {"NetworksDeleted": ["own"]}


FILTERS_OF_ALL = ("until", "label", "label!")


@pytest.mark.parametrize("kind", ["containers", "images", "networks", "build_cache"])
@pytest.mark.parametrize("name", FILTERS_OF_ALL)
async def test_all_prune_requests_accept_the_filters_of_system_prune(kind: str, name: str) -> None:
    """`docker system prune` sends the same filters for all kinds of objects."""
    asked = []

    async def prune(wanted: Any, keep: int) -> tuple[list[str], int]:
        asked.append(
            wanted(BuildCacheEntry(key="a", kind="regular", told="", size=1, created=0, used=0))
        )
        return [], 0

    engine = SimpleNamespace(list=lambda all: [], events=EventBus(SystemClock()))
    daemon = SimpleNamespace(
        engine=engine,
        images=SimpleNamespace(
            list=list, layer_sizes=dict, multi_platform_image_ids=AsyncMock(return_value=set())
        ),
        networks=SimpleNamespace(local=SimpleNamespace(all=list)),
        builds=SimpleNamespace(prune_cache=prune),
        clock=SystemClock(),
        manager=None,
        task_references=ResourcesUsedByTasks,
    )
    filters = quote(json.dumps({name: ["24h"]}))
    request = make_mocked_request("POST", f"/{kind}/prune?all=1&filters={filters}")
    answer = await getattr(PruneRoutes(cast(Any, daemon)), kind)(request)
    assert answer.status == 200
    # Entries of the build cache have no labels, so none of them matches this filter.
    assert asked == ([name != "label"] if kind == "build_cache" else [])


@pytest.mark.parametrize(
    ("kind", "gone"),
    [
        ("containers", ["ended", "of a user"]),
        ("images", ["web:1"]),
        ("volumes", ["d-1"]),
        ("networks", ["other"]),
    ],
)
async def test_pruning_keeps_what_a_task_references_that_does_not_run_yet(kind, gone) -> None:
    spec = ContainerSpec(image="web:2", mounts=(Mount(type="volume", source="d-{{.Task.Slot}}"),))
    attached = (NetworkAttachment(network_id="lan"),)
    task = Task(
        id="t",
        slot=2,
        status=TaskStatus(state=TaskState.READY),
        desired_state=TaskState.READY,
        spec=TaskSpec(container_spec=spec),
        networks_attachments=attached,
    )
    removed = []

    async def remove(name, **_):
        removed.append(name)
        return []

    async def size(_):
        return 0

    def named(*names, **fields):
        plain = SimpleNamespace(labels={})
        fields = {"owner": fields.get("task"), "restarted_by_user": False} | fields
        return [SimpleNamespace(id=name, name=name, config=plain, **fields) for name in names]

    containers = [
        *named("waits", task_id="t", state="created"),
        *named("starts after a reboot", task_id="t", state="exited"),
        *named("ended", task_id="old", state="exited"),
        *named("becomes a layer", task_id="", owner=BUILD, state="exited"),
        *named("restarts", task_id="", restarted_by_user=True, state="exited"),
        *named("of a user", task_id="", state="created"),
    ]
    volumes = [{"Name": name, "Labels": {ANONYMOUS: ""}} for name in ("d-1", "d-2")]
    daemon = SimpleNamespace(
        engine=SimpleNamespace(
            list=lambda all: containers,
            remove=remove,
            files=SimpleNamespace(writable_layer_size=size),
            references=SimpleNamespace(image_users=lambda _: []),
            volumes=SimpleNamespace(
                list=lambda: volumes,
                container_ids=lambda _: [],
                size=size,
                prune=remove,
                is_protected=lambda _: False,
            ),
            events=EventBus(SystemClock()),
        ),
        images=SimpleNamespace(
            list=lambda: named("web:1", "web:2", repo_tags=()),
            get=lambda ref: named(ref)[0],
            layer_sizes=dict,
            multi_platform_image_ids=AsyncMock(return_value=set()),
            remove=remove,
        ),
        networks=SimpleNamespace(
            local=SimpleNamespace(all=lambda: named("lan", "other", labels={})), remove=remove
        ),
        clock=SystemClock(),
        manager=None,
        task_references=lambda: resources_used_by_tasks([task], NodeDescription()),
    )
    request = make_mocked_request("POST", f"/{kind}/prune")
    request[CLIENT_API_VERSION] = (1, 44)
    await getattr(PruneRoutes(cast(Any, daemon)), kind)(request)
    assert removed == gone


def test_all_tasks_count_as_unfinished_until_the_agent_has_read_its_database() -> None:
    needs = resources_used_by_tasks(None, NodeDescription())
    assert (needs.has_task("any"), needs.has_task("")) == (True, False)
