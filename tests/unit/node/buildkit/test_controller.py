"""Tests BuildKit's calls. Clients may send invalid requests, and disconnect at any time."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from grpclib.client import Channel, UnaryUnaryMethod
from grpclib.const import Status
from grpclib.exceptions import GRPCError
from h2.connection import H2Connection

from common.errors import NotSupported, Unavailable
from common.wire.protobuf import NUMBER, TEXT, Codec, Field
from node.buildkit import llb_definitions
from node.buildkit import messages as m
from node.buildkit.controller import BuildKitService, _allow_calls, _handler
from tests.support.fakes.memory_proposer import LoopClock


@pytest.fixture
async def service() -> BuildKitService:
    return BuildKitService(None, LoopClock())  # type: ignore[arg-type]


@pytest.fixture
async def channel(service: BuildKitService, tmp_path: Path) -> AsyncIterator[Channel]:
    server, path = service._server, str(tmp_path / "socket")
    await server.start(path=path)
    async with Channel(path=path, codec=Codec(1000)) as channel:  # type: ignore[arg-type]
        yield channel
    server.close()
    await server.wait_closed()


def call(channel: Channel, path: str, request: m.Table = m.NOTHING) -> Any:
    return UnaryUnaryMethod(channel, path, request, m.NOTHING)  # type: ignore[arg-type, var-annotated]


async def test_the_error_about_an_unsupported_buildkit_call_names_the_call(
    channel: Channel,
) -> None:
    with pytest.raises(GRPCError, match="ListenBuildHistory is not supported") as refused:
        await call(channel, "/moby.buildkit.v1.Control/ListenBuildHistory")({})
    assert refused.value.status is Status.UNIMPLEMENTED


async def test_buildkit_requests_with_wrongly_encoded_fields_are_refused(channel: Channel) -> None:
    other = {"ref": Field(1, NUMBER)}
    with pytest.raises(GRPCError, match="ref is encoded as something else"):
        await call(channel, m.SOLVE.path, other)({"ref": 1})


async def test_only_the_latest_finished_builds_are_remembered(service: BuildKitService) -> None:
    builds = [service._build(f"{number}") for number in range(100)]
    assert service._build("0") is builds[0]
    for build in builds:
        build.is_over = True
    service._build("next")
    assert len(service._known) == 65
    assert service._build("99") is builds[99]


async def test_builds_whose_client_disconnects_before_they_begin_are_forgotten(
    service: BuildKitService, channel: Channel
) -> None:
    for number in range(3):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await call(channel, m.FOLLOW.path, {"ref": Field(1, TEXT)})({"ref": f"{number}"})
    await asyncio.sleep(0.05)
    assert [build.is_over for build in service._known.values()] == [True] * 3


async def test_a_buildkit_client_that_disconnects_causes_no_logged_error(
    service: BuildKitService, channel: Channel, caplog: pytest.LogCaptureFixture
) -> None:
    begun, ended = asyncio.Event(), asyncio.Event()

    async def serve(_: object, __: Mapping[str, Any]) -> AsyncIterator[dict[str, Any]]:
        begun.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise Unavailable("the client that builds has gone") from None
        finally:
            ended.set()
        yield {}

    service._server._mapping[m.PING.path] = _handler(m.PING, serve)
    loop = asyncio.get_running_loop()
    asking = loop.create_task(call(channel, m.PING.path)({}), name="client")
    await begun.wait()
    asking.cancel()
    await ended.wait()
    await asyncio.sleep(0)
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


def test_only_the_results_of_other_builds_are_accepted_as_inputs() -> None:
    image, attrs = f"sha256:{'1' * 64}", {"context:base": "input:0-a", "label:a": "input:0-a"}
    inputs = [{"name": "0-a", "definition": llb_definitions.image_definition(image)}]
    wanted = attrs | {"context:base": f"docker-image://{image}"}
    assert llb_definitions.resolve_input_contexts(attrs, inputs) == wanted
    with pytest.raises(NotSupported, match="named build contexts"):
        llb_definitions.resolve_input_contexts({}, inputs)
    for other in (None, llb_definitions.image_definition("busybox")):
        with pytest.raises(NotSupported, match="anything but a Dockerfile"):
            llb_definitions.resolve_input_contexts(attrs, [{"name": "0-a", "definition": other}])


async def test_one_connection_has_room_for_the_calls_of_many_builds(
    service: BuildKitService,
) -> None:
    client = H2Connection()
    client.initiate_connection()
    http2 = service._server._protocol_factory()
    http2.connection_made(Mock(write=client.receive_data, get_extra_info=lambda _: None))
    _allow_calls(http2)
    http2.connection_lost(None)
    assert client.remote_settings.max_concurrent_streams >= 3 * 150
