"""Tests requests to storage plugins by real gRPC, and how their errors are handled."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from grpclib.const import Cardinality, Handler

from common.csi.client import CSIPlugins, PluginFailed
from common.csi.messages import METHODS
from common.errors import NotFound
from common.model.volume import (
    AccessMode,
    CapacityRange,
    ClusterVolume,
    ClusterVolumeSpec,
    MountVolume,
    VolumeInfo,
)
from manager.csi.csi_controller import CSIController
from tests.support.fakes.fake_csi import FakePlugin, serve

pytestmark = pytest.mark.real_time

VOLUME = ClusterVolume(
    id="v1",
    name="data",
    driver="fake",
    spec=ClusterVolumeSpec(
        access_mode=AccessMode(mount_volume=MountVolume(fs_type="ext4")),
        capacity_range=CapacityRange(required_bytes=1 << 30),
    ),
)


Work = Callable[[CSIPlugins, FakePlugin], Awaitable[None]]


async def while_served(directory: Path, work: Work) -> None:
    plugin, sockets = FakePlugin(directory / "data"), directory / "csi"
    await serve(plugin, sockets / "fake.sock", lambda: work(CSIPlugins(sockets), plugin))


async def test_volumes_are_created_and_published_by_csi_requests(tmp_path: Path) -> None:
    async def work(plugins: CSIPlugins, plugin: FakePlugin) -> None:
        assert plugins.names() == ["fake"]
        controller = CSIController(plugins)
        info = await controller.create(VOLUME, {"password": "x"}, None)
        assert info == VolumeInfo(volume_id="fake-shoal-v1", volume_context={"made": "yes"})
        made = ClusterVolume(id="v1", name="data", driver="fake", spec=VOLUME.spec, info=info)
        assert await controller.publish(made, "fake-1", {}) == {"node": "fake-1"}
        await controller.unpublish(made, "fake-1", {})
        await controller.delete(made, {})
        assert [line.split()[0] for line in plugin.calls] == [
            "CreateVolume",
            "ControllerPublishVolume",
            "ControllerUnpublishVolume",
            "DeleteVolume",
        ]

    await while_served(tmp_path, work)


async def test_a_refusal_is_final_and_an_unreachable_plugin_is_not(tmp_path: Path) -> None:
    async def work(plugins: CSIPlugins, plugin: FakePlugin) -> None:
        plugin.fail("CreateVolume")
        with pytest.raises(PluginFailed, match="as you like it") as caught:
            await CSIController(plugins).create(VOLUME, {}, None)
        assert caught.value.final

    await while_served(tmp_path, work)
    (tmp_path / "csi" / "fake.sock").touch()  # a plugin that was killed leaves its socket's file
    with pytest.raises(PluginFailed) as caught:
        await CSIController(CSIPlugins(tmp_path / "csi")).create(VOLUME, {}, None)
    assert not caught.value.final


async def test_a_missing_storage_plugin_is_reported(tmp_path: Path) -> None:
    plugins = CSIPlugins(tmp_path)
    assert plugins.names() == []
    for name in ("fake", "../fake", ""):
        with pytest.raises(NotFound, match="is not here"):
            async with plugins.connect(name):
                pass


@pytest.mark.parametrize(
    "said",
    [
        b"",  # the server closes the connection without an answer
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        bytes(100),
        bytes.fromhex("000000040000000000"),  # the server sends only its settings
    ],
)
async def test_a_server_that_does_not_speak_grpc_is_a_failed_plugin(
    tmp_path: Path, said: bytes
) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(said)
        await reader.read(1000)
        writer.close()

    server = await asyncio.start_unix_server(answer, tmp_path / "odd.sock")
    async with server, CSIPlugins(tmp_path).connect("odd") as plugin:
        with pytest.raises(PluginFailed):
            await plugin.call("Node/NodeGetInfo")


class Odd:
    """A plugin that sends the bytes `said` with a successful status."""

    def __init__(self, said: bytes) -> None:
        self._said = said

    def __mapping__(self) -> dict[str, Handler]:
        async def hear(stream: Any) -> None:
            await stream.recv_message()
            await stream.send_initial_metadata()
            await stream._stream.send_data(self._said)

        tables: Any = METHODS["Node/NodeGetInfo"]
        return {"/csi.v1.Node/NodeGetInfo": Handler(hear, Cardinality.UNARY_STREAM, *tables)}


@pytest.mark.parametrize(
    ("said", "words"),
    [
        (b"", "there was no answer"),
        (b"\1\0\0\0\0", "Compression"),
        (b"\0\0\0\0\7abc", "NodeGetInfo"),  # the message is too short
        (b"\0\0\2\0\0" + bytes(1 << 17), "the most is"),
    ],
)
async def test_invalid_answers_of_a_storage_plugin_are_errors(
    tmp_path: Path, said: bytes, words: str
) -> None:
    async def work() -> None:
        async with CSIPlugins(tmp_path).connect("fake") as plugin:
            with pytest.raises(PluginFailed, match=words):
                await plugin.call("Node/NodeGetInfo")

    await serve(Odd(said), tmp_path / "fake.sock", work)


async def test_a_volume_is_not_unpublished_without_a_node_id(tmp_path: Path) -> None:
    """In CSI, a request without a node id means all nodes."""

    async def work(plugins: CSIPlugins, plugin: FakePlugin) -> None:
        with pytest.raises(PluginFailed, match="has not reported its id for the node"):
            await CSIController(plugins).publish(VOLUME, "", {})
        await CSIController(plugins).unpublish(VOLUME, "", {})
        assert plugin.calls == []

    await while_served(tmp_path, work)
