"""Tests the API for older clients, according to the published history of Docker's API."""

from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from common.errors import Invalid
from common.model.container import ContainerCreate
from node.api.server import api_versions
from node.api.server.route import CLIENT_API_VERSION
from node.api.server.streaming import json_stream_content_type, output_content_type


def container() -> dict[str, Any]:
    point = {"IPAddress": "10.0.0.2", "Aliases": ["db"], "DNSNames": ["db"], "GwPriority": 1}
    networks = {"app": point, "bridge": point | {"Aliases": None, "IPPrefixLen": 22}}
    return {
        "Id": "0123456789abcdef",
        "Config": {"Hostname": "web"},
        "HostConfig": {"Annotations": {"a": "1"}},
        "NetworkSettings": {"Ports": {}, "Networks": networks},
    }


def test_fields_of_containers_depend_on_the_api_version() -> None:
    new = api_versions.CONTAINER.adapt_to_version((1, 52), container())
    assert new == container()
    old = api_versions.CONTAINER.adapt_to_version((1, 51), container())["NetworkSettings"]
    assert (old["IPAddress"], old["IPPrefixLen"], old["Bridge"]) == ("10.0.0.2", 22, "")
    older = api_versions.CONTAINER.adapt_to_version((1, 42), container())
    assert older["HostConfig"] == {}
    networks = older["NetworkSettings"]["Networks"]
    assert networks["app"] == {"IPAddress": "10.0.0.2", "Aliases": ["db", "0123456789ab", "web"]}
    assert networks["bridge"]["Aliases"] is None


def test_old_clients_see_only_the_address_on_the_default_bridge() -> None:
    shown = container()
    del shown["NetworkSettings"]["Networks"]["bridge"]
    settings = api_versions.CONTAINER.adapt_to_version((1, 40), shown)["NetworkSettings"]
    assert (settings["IPAddress"], settings["IPPrefixLen"]) == ("", 0)


@pytest.mark.parametrize(
    ("version", "tags", "virtual", "users"),
    [((1, 42), ["<none>:<none>"], True, -1), ((1, 43), [], True, -1), ((1, 44), [], False, -1),
     ((1, 51), [], False, 2)],
)  # fmt: skip
def test_fields_of_untagged_images_depend_on_the_api_version(
    version: api_versions.Version, tags: list[str], virtual: bool, users: int
) -> None:
    image = {"RepoTags": [], "RepoDigests": [], "Size": 1, "VirtualSize": 1, "Containers": 2}
    shown = api_versions.IMAGE_ROW.adapt_to_version(version, image)
    assert (shown["RepoTags"], "VirtualSize" in shown, shown["Containers"]) == (
        tags,
        virtual,
        users,
    )


def test_empty_fields_of_images_depend_on_the_api_version() -> None:
    """Empty fields are left out since version 1.52.

    Until 1.49, images also had fields of containers.
    """
    assert api_versions.IMAGE.adapt_to_version((1, 52), {"Config": {}}) == {"Config": {}}
    shown = api_versions.IMAGE.adapt_to_version((1, 50), {"Config": {"User": "app"}})
    assert (shown["Parent"], shown["Config"]["Env"], shown["Config"]["User"]) == ("", None, "app")
    assert "Tty" not in shown["Config"]
    assert api_versions.IMAGE.adapt_to_version((1, 49), {"Config": {}})["Config"]["Tty"] is False


def test_images_have_container_config_before_api_version_1_45() -> None:
    """docker-compose 1 reads volumes there when it replaces a container."""
    assert "ContainerConfig" not in api_versions.IMAGE.adapt_to_version((1, 45), {"Config": {}})
    older = api_versions.IMAGE.adapt_to_version((1, 44), {"Config": {"Volumes": {"/data": {}}}})
    assert older["ContainerConfig"]["Volumes"] == {"/data": {}}


def test_disk_usage_lacks_fields_that_the_api_version_has_removed() -> None:
    """`VirtualSize` of `Images` was removed in version 1.44, and `Images` in 1.53."""
    usage = {"Images": [{"Size": 1, "VirtualSize": 1}], "ImageUsage": {}}
    assert api_versions.USAGE.adapt_to_version((1, 52), usage) == {
        "Images": [{"Size": 1}],
        "ImageUsage": {},
    }
    assert api_versions.USAGE.adapt_to_version((1, 53), usage) == {"ImageUsage": {}}
    usage = {"ImageUsage": {"Items": [{"Size": 1, "VirtualSize": 1}]}}
    assert api_versions.USAGE.adapt_to_version((1, 53), usage) == {
        "ImageUsage": {"Items": [{"Size": 1}]}
    }


def test_events_have_status_id_and_from_for_old_clients() -> None:
    actor = {"ID": "c1", "Attributes": {"image": "web:1"}}
    event = {"Type": "container", "Action": "start", "Actor": actor}
    assert api_versions.EVENT.adapt_to_version((1, 52), dict(event)) == event
    older = api_versions.EVENT.adapt_to_version((1, 51), dict(event))
    assert (older["status"], older["id"], older["from"]) == ("start", "c1", "web:1")
    made = {"Type": "image", "Action": "create"}
    assert [api_versions.supports_event((1, minor), made) for minor in (45, 46)] == [False, True]


def test_body_fields_newer_than_the_api_version_are_ignored() -> None:
    def read(version: api_versions.Version) -> object:
        host = {"Annotations": {"a": "1"}, "KernelMemory": 1}
        body = api_versions.drop_unsupported_fields(
            version, ContainerCreate, {"Image": "a", "HostConfig": host}
        )
        return body["HostConfig"]  # type: ignore[index]

    assert read((1, 41)) == {"KernelMemory": 1}  # the API then refuses this field by its name
    assert read((1, 42)) == {}
    assert read((1, 43)) == {"Annotations": {"a": "1"}}
    for odd in (None, [], {"HostConfig": 1}, {"HostConfig": {"Mounts": [1, None]}}):
        assert api_versions.drop_unsupported_fields((1, 24), ContainerCreate, odd) == odd


async def test_parameters_newer_than_the_api_version_are_ignored() -> None:
    async def handler(request: web.Request) -> web.StreamResponse:
        return web.Response(text=request.query_string)

    read = api_versions.ignore_unsupported_params("/images/json", handler)
    for version, seen in (((1, 41), "all=1"), ((1, 42), "all=1&shared-size=1")):
        request = make_mocked_request("GET", "/images/json?all=1&shared-size=1")
        request[CLIENT_API_VERSION] = version
        answer = await read(request)
        assert isinstance(answer, web.Response)
        assert answer.text == seen


def test_api_versions_outside_1_24_to_1_56_are_refused() -> None:
    assert (
        api_versions.parse_path_version("")
        == api_versions.parse_version(api_versions.NEWEST)
        == api_versions.parse_path_version("1.56")
    )
    assert api_versions.parse_path_version("1.24") == (1, 24)
    with pytest.raises(Invalid, match=r"client version 1\.57 is too new"):
        api_versions.parse_path_version("1.57")
    with pytest.raises(Invalid, match=r"client version 1\.23 is too old"):
        api_versions.parse_path_version("1.23")


def test_the_content_type_depends_on_api_version_and_accept_header() -> None:
    request = make_mocked_request("GET", "/", {"Accept": "text/*, application/json-seq;q=0.5"})
    request[CLIENT_API_VERSION] = (1, 41)
    assert output_content_type(request, tty=False) == "application/vnd.docker.raw-stream"
    request[CLIENT_API_VERSION] = (1, 42)
    assert output_content_type(request, tty=False) == "application/vnd.docker.multiplexed-stream"
    assert output_content_type(request, tty=True) == "application/vnd.docker.raw-stream"
    assert json_stream_content_type(request) == "application/json-seq"
    assert json_stream_content_type(make_mocked_request("GET", "/")) == "application/json"
