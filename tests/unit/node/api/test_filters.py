"""Checks that filters mean the same on a node and in the cluster's managers."""

import datetime as dt
import json
from types import SimpleNamespace
from typing import Any, cast
from urllib.parse import urlencode

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from common.clock import SystemClock
from common.docker.list_filters import parse_bool
from common.errors import Invalid, NotFound
from common.model.container import ContainerConfig, HostConfig
from common.model.image import ImageConfig
from common.protocol.endpoint_table import OverlayNetwork
from node.api import networks
from node.api.containers import filters as container_filters
from node.api.images import filters as image_filters
from node.api.images import registries
from node.api.images.images import ImageRoutes
from node.api.server.route import CLIENT_API_VERSION
from worker.engine.model.container import Container, ContainerRecord, ContainerState
from worker.images.registry.search import SearchResult
from worker.images.store.image import Image
from worker.network.model import HostPort, Interface, Sandbox
from worker.volumes.api_json import VolumeJson, filter_volumes

NOW = dt.datetime(2026, 1, 2, tzinfo=dt.UTC)


def volume(name: str, **labels: str) -> VolumeJson:
    return {"Name": name, "Driver": "local", "Labels": labels or None}


def volume_names(**filters: list[str]) -> list[str]:
    found = filter_volumes(
        [volume("used"), volume("free", tier="db")], filters, {"used"}.__contains__
    )
    return [each["Name"] for each in found]


@pytest.mark.parametrize("word", ["1", "true"])
def test_boolean_filters_accept_1_and_true(word: str) -> None:
    assert parse_bool("dangling", word)
    assert volume_names(dangling=[word]) == ["free"]


@pytest.mark.parametrize("word", ["0", "false"])
def test_boolean_filters_accept_0_and_false(word: str) -> None:
    assert not parse_bool("dangling", word)
    assert volume_names(dangling=[word]) == ["used"]


@pytest.mark.parametrize("word", ["", "yes", "True", "t", "2"])
def test_other_values_of_boolean_filters_are_refused(word: str) -> None:
    for volumes in ([], [volume("used")]):
        with pytest.raises(Invalid, match=f"'dangling={word}': write true or false"):
            filter_volumes(volumes, {"dangling": [word]}, {"used"}.__contains__)
    daemon: Any = SimpleNamespace()
    with pytest.raises(Invalid, match=f"'is-task={word}'"):
        container_filters.filter_containers(daemon, [], {"is-task": [word]})


@pytest.mark.parametrize(
    ("pattern", "found"),
    [
        ("use", True),
        ("^used$", True),
        ("^use$", False),
        ("^(free|used)$", True),
        ("use(", False),  # this is not a valid pattern, so it is a part of the name
        ("u{99999999999}", False),
    ],
)
def test_the_name_filter_accepts_regular_expressions(pattern: str, found: bool) -> None:
    """Scripts use `^data$`, for example, to check whether a volume exists."""
    assert ("used" in volume_names(name=[pattern])) is found
    row = {"Name": "used", "Scope": "local"}
    assert networks.matches_filters(row, {"name": [pattern]}) is found


def test_volumes_can_be_filtered_by_label() -> None:
    assert volume_names(label=["tier"]) == volume_names(label=["tier=db"]) == ["free"]
    assert volume_names(label=["tier=web"]) == volume_names(label=["tier", "zone"]) == []


def test_networks_can_be_filtered_by_labels_name_type_and_scope() -> None:
    row = {"Name": "net", "Scope": "swarm", "Labels": {"tier": "db", "zone": "a"}}
    assert networks.matches_filters(row, {"label": ["tier=db", "zone"]})
    assert not networks.matches_filters(row, {"label": ["tier=db", "rack"]})
    assert networks.matches_filters(
        row, {"name": ["web", "ne"], "type": ["custom"], "scope": ["swarm"]}
    )
    assert not networks.matches_filters(row, {"type": ["builtin"]})
    with pytest.raises(Invalid, match="'type=own': write custom or builtin"):
        networks.matches_filters(row, {"type": ["own"]})


async def test_on_a_worker_cluster_networks_do_not_count_as_dangling() -> None:
    """A worker knows only those networks of the cluster that its containers use."""
    row = {"Name": "free", "Id": "f", "Scope": "local", "Containers": {}}
    here = SimpleNamespace(
        list=lambda: [row],
        overlays=lambda: [OverlayNetwork(id="n1", name="db", vni=1, subnets=())],
        containers=lambda id: {},
        address_pool="10.1.0.0/16",
    )
    member = SimpleNamespace(state=SimpleNamespace(cluster_id="c1"), ingress="ingress")
    daemon: Any = SimpleNamespace(manager=None, swarm=SimpleNamespace(member=member), networks=here)

    async def listed(*dangling: str) -> list[str]:
        wanted = json.dumps({"dangling": dangling})
        request = make_mocked_request("GET", f"/networks?{urlencode({'filters': wanted})}")
        answer = await networks.NetworkRoutes(daemon).list_networks(request)
        return [row["Name"] for row in json.loads(cast(web.Response, answer).text or "")]

    assert await listed("true") == ["free"]
    assert await listed("false") == ["ingress", "db"]
    assert await listed() == await listed("true", "false") == ["free", "ingress", "db"]


def make_container() -> Container:
    """Return a container on a network, with a published port and exposed ones."""
    exposed: dict[str, dict[str, str]] = {"80/tcp": {}, "70": {}, "8000-8010/udp": {}}
    config = ContainerConfig(image="web", exposed_ports=exposed)
    record = ContainerRecord(
        id="c1", name="box", created_at=NOW, image_id="sha256:1", config=config,
        host_config=HostConfig(), path="true", args=(),
    )  # fmt: skip
    container = Container(record, ContainerState(status="exited", exit_code=3, started_at=NOW))
    container.sandbox = Sandbox(
        id="c1",
        netns="",
        interfaces=(
            Interface(
                name="eth0",
                network_id="ab12" * 16,
                network_name="app",
                address="",
                gateway="10.0.0.1",
            ),
        ),
        host_ports=(HostPort(protocol="tcp", published=8091, target=80),),
    )
    return container


@pytest.mark.parametrize(
    ("name", "value", "passes"),
    [
        ("publish", "8091", True),
        ("publish", "8000-8100/tcp", True),
        ("publish", "8091/udp", False),
        ("publish", "80", False),
        ("expose", "80", True),
        ("expose", "70/tcp", True),
        ("expose", "8005/udp", True),
        ("expose", "8010-9000/udp", True),
        ("expose", "8005", False),
        ("network", "app", True),
        ("network", "ab12ab12ab12", True),  # as `network ls` shows it
        ("network", "ap", False),
        ("name", "^/?box$", True),
        ("name", "b(", False),  # this is not a valid pattern, so it is a part of the name
        ("exited", "3", True),
        ("exited", "0", False),
        ("health", "none", True),
    ],
)
def test_containers_can_be_filtered_by_port_network_name_and_state(
    name: str, value: str, passes: bool
) -> None:
    daemon: Any = SimpleNamespace()
    assert (
        bool(container_filters.filter_containers(daemon, [make_container()], {name: [value]}))
        == passes
    )


def test_search_results_of_repositories_can_be_filtered() -> None:
    """An invalid filter is an error, even if nothing is found."""
    hits = [
        SearchResult(name="web", star_count=5, is_official=True),
        SearchResult(name="x/web", star_count=9),
    ]

    def found(**filters: list[str]) -> list[str]:
        wanted = {name.replace("_", "-"): values for name, values in filters.items()}
        return [hit.name for hit in filter(registries.search_result_filter(wanted), hits)]

    assert found() == found(is_automated=["false"]) == ["web", "x/web"]
    assert found(is_official=["1"]) == found(is_official=["true"], stars=["5"]) == ["web"]
    assert found(is_official=["false"]) == found(stars=["3", "6"]) == ["x/web"]
    for wrong in ({"is_official": ["yes"]}, {"stars": ["many"]}, {"name": ["web"]}):
        with pytest.raises(Invalid, match="invalid filter"):
            found(**wrong)


def pulled(*tags: str) -> Image:
    return Image(
        id="sha256:1", repo_tags=tags, repo_digests=("web@sha256:1", "lan:5000/team/db@sha256:1"),
        config=ImageConfig(), architecture="", os="", variant="", created=NOW, size=0, layers=(),
        raw=b"",
    )  # fmt: skip


@pytest.mark.parametrize(
    ("pattern", "names"),
    [
        ("web", ["web:1", "web:2"]),
        ("w*:[2-9]", ["web:2"]),
        ("docker.io/library/web", ["web:1", "web:2"]),
        ("*:1", ["web:1"]),  # a star does not match a slash
        ("*/*/db", ["lan:5000/team/db:1"]),
        ("lan:5000/team/*:?", ["lan:5000/team/db:1"]),
        ("team/db", []),
    ],
)
def test_the_reference_filter_hides_other_names_of_an_image(pattern: str, names: list[str]) -> None:
    images = SimpleNamespace(list=lambda: [pulled("web:1", "web:2", "lan:5000/team/db:1")])
    daemon: Any = SimpleNamespace(images=images, clock=SystemClock())
    found = image_filters.filter_images(daemon, {"reference": [pattern]})
    assert [name for image in found for name in image.repo_tags] == names
    assert all(len(image.repo_digests) == 1 for image in found)


def test_invalid_patterns_of_the_reference_filter_are_refused() -> None:
    daemon: Any = SimpleNamespace(images=None, clock=SystemClock())
    with pytest.raises(Invalid, match=r"'reference=\[': syntax error"):
        image_filters.filter_images(daemon, {"reference": ["["]})


def test_the_ancestor_filter_includes_only_child_images_built_here() -> None:
    """The filter `ancestor` finds containers of an image, and of images built from it on this node.

    Scripts remove the containers that they find. So common layers, or a tag that now belongs to
    another image, do not count.
    """
    layers = {
        "base": ("a",), "built": ("a", "b"), "pulled": ("a", "c"), "loaded": ("a", "e"),
        "other": ("d",), "committed and pushed": ("a", "f"), "sibling": ("a",),
        "nephew": ("a", "g"),
    }  # fmt: skip

    def image(ref: str) -> SimpleNamespace:
        if ref not in layers:
            raise NotFound(ref)
        command = "CMD web" if ref in ("sibling", "nephew") else "CMD worker"
        history = [{"created_by": step} for step in (layers[ref][0], command, *layers[ref][1:])]
        return SimpleNamespace(id=ref, layers=layers[ref], raw=json.dumps({"history": history}))

    def record(ref: str) -> SimpleNamespace:
        came = ("sha256:1",) if ref in ("pulled", "committed and pushed") else ()
        parent = "base" if "committed" in ref else ""
        return SimpleNamespace(manifests=came, loaded=ref == "loaded", parent=parent)

    images = SimpleNamespace(get=image, get_record=record)
    daemon: Any = SimpleNamespace(images=images)
    boxes: Any = [
        SimpleNamespace(image_id=id, config=SimpleNamespace(image="base"))
        for id in (*layers, "removed")
    ]
    found = container_filters.filter_containers(daemon, boxes, {"ancestor": ["base"]})
    assert [one.image_id for one in found] == ["base", "built", "committed and pushed"]
    assert container_filters.filter_containers(daemon, boxes, {"ancestor": ["nowhere"]}) == []


@pytest.mark.parametrize("name", ["id", "volume"])
def test_an_empty_id_or_volume_matches_no_container(name: str) -> None:
    bind = SimpleNamespace(type="bind", name="", source="/srv", destination="/data")
    box: Any = SimpleNamespace(id="c1", record=SimpleNamespace(mounts=[bind]))
    assert container_filters.filter_containers(cast(Any, None), [box], {name: [""]}) == []


@pytest.mark.parametrize("pattern", ["web", "web@sha256:1"])
def test_the_reference_filter_finds_images_that_were_pulled_by_digest(pattern: str) -> None:
    images = SimpleNamespace(list=lambda: [pulled()])
    daemon: Any = SimpleNamespace(images=images, clock=SystemClock())
    found = image_filters.filter_images(daemon, {"reference": [pattern]})
    assert [image.repo_digests for image in found] == [("web@sha256:1",)]
    assert image_filters.filter_images(daemon, {"reference": ["*:1"]}) == []


def test_an_image_must_match_all_time_filters() -> None:
    images = SimpleNamespace(list=lambda: [pulled()])
    daemon: Any = SimpleNamespace(images=images, clock=SystemClock())
    assert image_filters.filter_images(daemon, {"until": ["2026-01-03", "2026-01-04"]})
    assert not image_filters.filter_images(daemon, {"until": ["2026-01-01", "2026-01-04"]})


@pytest.mark.parametrize(("version", "count"), [((1, 40), 1), ((1, 41), 2)])
async def test_old_clients_filter_images_by_a_parameter(
    version: tuple[int, int], count: int
) -> None:
    images = SimpleNamespace(list=lambda: [pulled("a:1"), pulled("b:1")])
    engine = SimpleNamespace(list=lambda all: [])
    daemon: Any = SimpleNamespace(images=images, engine=engine, clock=SystemClock())
    request = make_mocked_request("GET", "/images/json?filter=a")
    request[CLIENT_API_VERSION] = version
    answer = cast(web.Response, await ImageRoutes(daemon).list_images(request))
    assert len(json.loads(answer.text or "")) == count
