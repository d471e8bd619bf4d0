"""Tests which request bodies and parameters are accepted, and the errors for refused ones."""

import base64

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from common.errors import Invalid, NotSupported
from common.model.container import ContainerCreate
from common.model.node import NodeSpec
from common.model.service import ServiceSpec
from common.protocol import dispatcher
from node.api.cluster.nodes import NodeUpdate
from node.api.images import build, platforms
from node.api.server import params
from tests.support.request_bodies import convert_json, parse_json


def request(query: str) -> web.Request:
    return make_mocked_request("GET", f"/x?{query}")


def test_the_case_of_field_names_in_request_bodies_is_ignored() -> None:
    """Go ignores the case of names, and docker-py relies on that."""
    found = convert_json({"image": "a", "hostConfig": {"MEMORY": 5, "nosuch": 0}}, ContainerCreate)
    assert (found.image, found.host_config.memory) == ("a", 5)
    points = {"EndpointsConfig": {"Net": {"aliases": ["b"]}}}
    spec = convert_json({"NetworkingConfig": points}, ContainerCreate)
    assert spec.networking_config is not None
    assert (spec.networking_config.endpoints_config or {})["Net"].aliases == ("b",)  # type: ignore[union-attr]
    points["EndpointsConfig"]["Net"] = {"EndpointID": "1"}  # type: ignore[dict-item]
    # clients may send what `inspect` returned
    convert_json({"NetworkingConfig": points}, ContainerCreate)
    points["EndpointsConfig"]["Net"] = {"Bogus": 1}  # type: ignore[dict-item]
    with pytest.raises(NotSupported, match=r"EndpointsConfig\.Net\.Bogus = 1"):
        convert_json({"NetworkingConfig": points}, ContainerCreate)


def test_fields_with_null_get_their_default_values() -> None:
    spec = convert_json(
        {"Name": "web", "Labels": None, "TaskTemplate": {"Networks": None}}, ServiceSpec
    )
    assert (spec.name, spec.labels, spec.task_template.networks) == ("web", {}, ())


def test_mapping_keys_with_null_as_value_are_kept() -> None:
    host = {"Tmpfs": {"/run": None}, "PortBindings": {"80/tcp": None}}
    asked = {"Volumes": {"/data": None}, "Labels": {"a": None}, "HostConfig": host}
    asked["NetworkingConfig"] = {"EndpointsConfig": {"net1": None}}
    found = convert_json(asked, ContainerCreate)
    assert list(found.networking_config.endpoints_config) == ["net1"]
    assert (found.volumes, found.labels) == ({"/data": {}}, {"a": ""})
    assert found.host_config.tmpfs == {"/run": ""}
    assert found.host_config.port_bindings == {"80/tcp": ()}


def test_the_error_about_a_wrong_type_names_the_field() -> None:
    with pytest.raises(Invalid, match=r"TaskTemplate.ContainerSpec.Image"):
        convert_json({"TaskTemplate": {"ContainerSpec": {"Image": 3}}}, ServiceSpec)


def test_the_error_about_a_wrong_enum_value_lists_the_valid_values() -> None:
    with pytest.raises(Invalid, match="Availability: invalid enum value 'off'; use active or paus"):
        convert_json({"Availability": "off"}, NodeSpec)


@pytest.mark.parametrize(
    ("sent", "says"),
    [
        ({"Availability": "drain"}, "Role is missing: give manager or worker"),
        ({"Role": None, "Availability": "drain"}, "Role is missing: give manager or worker"),
        ({"Role": "manager"}, "Availability is missing: give active, pause or drain"),
    ],
)
def test_a_node_update_without_role_or_availability_is_refused(
    sent: dict[str, object], says: str
) -> None:
    """With a default role, draining a manager would demote it."""
    with pytest.raises(Invalid, match=says):
        convert_json(sent, NodeUpdate).to_spec()


def test_a_request_body_that_is_a_list_is_refused() -> None:
    with pytest.raises(Invalid, match="the request's body: expected object, got array"):
        convert_json([], ServiceSpec)


@pytest.mark.parametrize(
    ("raw", "words"),
    [
        (b"", "has no body"),
        (b"{garbage", "is not JSON"),
        (b"\xff\xfe{", "is not JSON"),
        (b"[" * 100_000, "nested too deeply"),
    ],
)
def test_request_bodies_that_are_not_json_are_refused(raw: bytes, words: str) -> None:
    with pytest.raises(Invalid, match=words):
        parse_json(raw, ServiceSpec)


def nested_in_an_unknown_field(levels: int, brackets: tuple[bytes, bytes]) -> bytes:
    opening, closing = brackets
    return b'{"Name": "web", "X": %b0%b}' % (opening * (levels - 1), closing * (levels - 1))


@pytest.mark.parametrize("brackets", [(b"[", b"]"), (b'{"a":', b"}")])
@pytest.mark.parametrize("levels", [101, 600, 20_000, 500_000])
def test_a_body_has_at_most_100_levels(levels: int, brackets: tuple[bytes, bytes]) -> None:
    assert parse_json(nested_in_an_unknown_field(100, brackets), ServiceSpec).name == "web"
    with pytest.raises(Invalid, match="nested too deeply; send at most 100 levels"):
        parse_json(nested_in_an_unknown_field(levels, brackets), ServiceSpec)


@pytest.mark.parametrize("number", [2**63, -(2**63) - 1, 10**30, 10**400])
def test_numbers_that_need_more_than_64_bits_are_refused(number: int) -> None:
    limits = {"TaskTemplate": {"Resources": {"Limits": {"MemoryBytes": number}}}}
    with pytest.raises(Invalid, match=r"Limits\.MemoryBytes = .* is out of range"):
        convert_json(limits, ServiceSpec)


@pytest.mark.parametrize("kind", ["text/plain", "application/x-www-form-urlencoded"])
async def test_request_bodies_with_another_content_type_are_refused(kind: str) -> None:
    """Web pages of other sites can send them without permission."""
    sent = make_mocked_request("POST", "/x", headers={"Content-Type": kind})
    with pytest.raises(Invalid, match=r"Content-Type .* must be 'application/json'"):
        await params.read_body(sent, ServiceSpec)


async def test_request_bodies_without_a_content_type_are_refused() -> None:
    """Browsers send a Blob without a type, also to other sites, without permission."""
    sent = make_mocked_request("POST", "/x")
    sent._read_bytes = b'{"Image": "a"}'
    with pytest.raises(Invalid, match="must be 'application/json'"):
        await params.read_body(sent, ContainerCreate)


async def test_parameters_that_are_repeated_in_the_body_are_ignored() -> None:
    """dockerode, Docker's client for Node.js, sends all parameters in both places."""
    sent = make_mocked_request("POST", "/x?name=a", headers={"Content-Type": "application/json"})
    sent._read_bytes = b'{"name": "a", "hijack": true, "image": "b"}'
    assert await params.read_body(sent, ContainerCreate) == ContainerCreate(image="b")


def test_unknown_fields_with_a_value_are_refused() -> None:
    with pytest.raises(NotSupported, match=r"HostConfig\.Colour = .*leave it out"):
        convert_json({"Image": "a", "HostConfig": {"Colour": "red"}}, ContainerCreate)


def test_unknown_fields_inside_lists_are_refused() -> None:
    mounts = [{"Type": "bind", "Target": "/x", "BindOptions": {"Colour": "red"}}]
    with pytest.raises(NotSupported, match=r"HostConfig\.Mounts\[0\]\.BindOptions\.Colour"):
        convert_json({"HostConfig": {"Mounts": mounts}}, ContainerCreate)


@pytest.mark.parametrize("nothing", [None, "", 0, -1, False, [], {}, [0, 0], "default", {"a": ""}])
def test_unknown_fields_with_an_empty_value_are_ignored(nothing: object) -> None:
    """Clients send complete structs, in which most fields are empty."""
    spec = convert_json({"Image": "a", "HostConfig": {"BlkioThing": nothing}}, ContainerCreate)
    assert spec.image == "a"


def test_filters_can_be_written_as_lists_or_mappings() -> None:
    assert params.filters(request('filters={"name":["a","b"]}')) == {"name": ["a", "b"]}
    assert params.filters(request('filters={"name":{"a":true,"b":false}}')) == {"name": ["a", "b"]}
    assert params.filters(request("")) == {}


@pytest.mark.parametrize("text", ["{", "[]", '{"name":3}', "[" * 100_000])
def test_invalid_filters_are_refused(text: str) -> None:
    with pytest.raises(Invalid, match="filters"):
        params.filters(request(f"filters={text}"))


@pytest.mark.parametrize(
    ("text", "value"), [("", False), ("0", False), ("false", False), ("1", True), ("True", True)]
)
def test_boolean_parameters_are_read_as_in_docker(text: str, value: bool) -> None:
    assert params.flag(request(f"all={text}"), "all") is value


def test_unclear_values_of_dangerous_parameters_are_refused() -> None:
    """A wrong guess could do harm: for example, a new join token makes the old one invalid."""
    values = {
        text: params.strict_flag(request(f"x={text}"), "x") for text in ("1", "True", "0", "")
    }
    assert values == {"1": True, "True": True, "0": False, "": False}
    with pytest.raises(Invalid, match="invalid value for x: 'nonsense'; write true or false"):
        params.strict_flag(request("x=nonsense"), "x")


def test_time_parameters_keep_their_nanoseconds() -> None:
    assert params.time_ns(request("since=1714561200.000000001"), "since") == 1714561200000000001
    assert params.time_ns(request("since=0"), "since") == 0
    with pytest.raises(Invalid, match="since = 'soon'"):
        params.time_ns(request("since=soon"), "since")


def test_an_update_needs_a_version() -> None:
    assert params.object_version(request("version=7")) == 7
    with pytest.raises(Invalid, match=r"Version\.Index"):
        params.object_version(request(""))
    with pytest.raises(Invalid, match="version = 'x'"):
        params.object_version(request("version=x"))


@pytest.mark.parametrize("query", ["", "size=0", "size=false", "other=1"])
def test_unsupported_parameters_with_an_empty_value_are_ignored(query: str) -> None:
    params.reject_unsupported(request(query), "size")


def test_unsupported_parameters_with_a_value_are_refused() -> None:
    with pytest.raises(NotSupported, match=r"size = .1. is not supported.*leave it out"):
        params.reject_unsupported(request("size=1"), "signal", "size")


@pytest.mark.parametrize(
    "text",
    ["", "placeholder", "!", "\xe4", *(base64.b64encode(t).decode() for t in (b"null", b"["))],
)
def test_an_invalid_registry_login_is_ignored(text: str) -> None:
    """aiodocker sends one with each push."""
    sent = make_mocked_request("POST", "/x", headers={"X-Registry-Auth": text})
    assert params.registry_auth(sent) is None


def test_registry_logins_can_use_both_alphabets_of_base64() -> None:
    for encode in (base64.urlsafe_b64encode, base64.b64encode):
        text = encode(b'{"username": "a", "password": "??>"}').decode()
        sent = make_mocked_request("POST", "/x", headers={"X-Registry-Auth": text})
        found = params.registry_auth(sent)
        assert found is not None
        assert found.password == "??>"


def test_json_in_headers_and_parameters_may_not_be_nested_deeply() -> None:
    deep = '{"x": ' + "[" * 5000
    header = {"X-Registry-Config": base64.urlsafe_b64encode(f'{{"a": {deep}'.encode()).decode()}
    with pytest.raises(Invalid, match="X-Registry-Config"):
        build.parse_build_request(make_mocked_request("POST", "/build", headers=header))
    with pytest.raises(Invalid, match="platform"):
        platforms.parse_oci_platform(deep)


@pytest.mark.parametrize(
    "login",
    [
        b'{"ServerAddress": "Lan", "Username": "a", "Password": "b"}',
        b'{"username": "a", "password": "b", "email": "c", "serveraddress": null}',
    ],
    ids=["credential helper", "login at Docker Hub"],
)
def test_the_registry_logins_of_docker_py_are_read(login: bytes) -> None:
    plain = {"X-Registry-Auth": login, "X-Registry-Config": b'{"Lan": %s}' % login}
    headers = {name: base64.urlsafe_b64encode(text).decode() for name, text in plain.items()}
    sent = make_mocked_request("POST", "/x", headers=headers)
    for found in (params.registry_auth(sent), build._credentials(sent)["Lan"]):
        assert found is not None
        assert (found.username, found.password) == ("a", "b")


def test_a_time_in_the_far_future_can_be_sent_to_nodes():
    """A log request that cannot be encoded would end the node's session."""
    until_ns = params.time_ns(request("until=99999999999"), "until")
    asked = dispatcher.LogRequest(request_id="r", task_ids=(), until_ns=until_ns)
    assert dispatcher.decode_to_agent(dispatcher.encode(asked)).until_ns > 9 * 10**18
