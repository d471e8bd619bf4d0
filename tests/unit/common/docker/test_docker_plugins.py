"""Tests how Docker plugins that run as processes of their own are found and called."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from common.docker import docker_plugins
from common.docker.docker_plugins import VOLUME_DRIVER, DockerPlugins, PluginError, discover_plugins
from common.errors import Invalid, Unavailable
from tests.support.fakes.fake_plugin import FakePlugin, running

pytestmark = pytest.mark.real_time


class Answer(msgspec.Struct, rename="pascal"):
    mountpoint: str | None = None


@pytest.fixture
async def plugin(tmp_path: Path) -> AsyncIterator[FakePlugin]:
    async with running(FakePlugin(tmp_path), tmp_path / "run/disks.sock") as plugin:
        yield plugin


@pytest.fixture
def plugins(tmp_path: Path) -> DockerPlugins:
    return DockerPlugins((tmp_path / "run", tmp_path / "etc"))


async def mount(plugins: DockerPlugins, name: str = "disks", deadline_s: float = 5.0) -> str | None:
    asked = {"Name": "a", "ID": "1"}
    method = "VolumeDriver.Mount"
    answer = await plugins.call(name, VOLUME_DRIVER, method, asked, Answer, deadline_s)
    return answer.mountpoint


async def test_a_plugin_is_found_by_its_socket_and_activated_once(
    plugin: FakePlugin, plugins: DockerPlugins
) -> None:
    (plugin.data / "a").mkdir()
    assert await mount(plugins) == str(plugin.data / "a")
    assert await mount(plugins, "disks:latest") == str(plugin.data / "a")
    assert [name for name, _ in plugin.calls] == ["Activate", "Mount", "Mount"]


async def test_plugins_are_found_by_their_spec_and_json_files(
    plugin: FakePlugin, plugins: DockerPlugins, tmp_path: Path
) -> None:
    """The first directory has priority.

    In a directory, sockets come before other files. A plugin may have a subdirectory.
    """
    etc, socket = tmp_path / "etc", tmp_path / "run/disks.sock"
    (etc / "far").mkdir(parents=True)
    (etc / "far/far.spec").write_text(f"unix://{socket}\n")
    (etc / "far/other.spec").write_text("unix:///nowhere")
    (etc / "near.json").write_text(f'{{"Name": "x", "Addr": "unix://{socket}"}}')
    (etc / "near.spec").write_text("tcp://127.0.0.1:1")
    (etc / "disks.spec").write_text("tcp://127.0.0.1:1")
    (etc / "notes.txt").write_text("nothing")
    found = discover_plugins((tmp_path / "run", etc, tmp_path / "missing"))
    assert {name: place.address for name, place in found.items()} == {
        "disks": f"unix://{socket}",
        "far": f"unix://{socket}",
        "near": "tcp://127.0.0.1:1",
    }
    (etc / "near.spec").unlink()
    (plugin.data / "a").mkdir()
    for name in ("far", "near"):
        assert await mount(plugins, name) == str(plugin.data / "a")


def test_a_plugin_file_with_nested_lists_does_not_hide_other_plugins(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text("[" * 60_000)
    (tmp_path / "b.spec").write_text("unix:///b.sock")
    found = discover_plugins((tmp_path,))
    assert found["a"].problem  # its words depend on the version of Python
    assert found["b"].address == "unix:///b.sock"


async def test_other_files_in_the_plugin_directories_are_ignored(
    plugin: FakePlugin, plugins: DockerPlugins, tmp_path: Path
) -> None:
    """Pipes cause no delay, and managers never get names that are not valid text."""
    run = tmp_path / "run"
    os.mkfifo(run / "pipe.spec")
    (run / ("x" * 255)).mkdir()
    os.link(os.fsencode(run / "disks.sock"), os.fsencode(run) + b"/\xff.sock")
    async with asyncio.timeout(5):
        assert await plugins.names(VOLUME_DRIVER) == ["disks"]


@pytest.mark.parametrize(
    ("file", "text", "complaint"),
    [
        ("a.sock", "", "is not a socket"),
        ("a.spec", "somewhere", "must be unix://PATH"),
        ("a.spec", "ftp://x", "must be unix://PATH"),
        ("a.json", "{", "truncated"),
        ("a.json", "{}", "required field `Addr`"),
        ("a.spec", "unix:///nowhere", "is it running"),
        ("b.spec", "unix:///nowhere", "'a' not found: no a.sock, .spec or .json in"),
    ],
)
async def test_an_unreachable_plugin_is_reported_with_the_reason(
    plugins: DockerPlugins,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    file: str,
    text: str,
    complaint: str,
) -> None:
    monkeypatch.setattr(docker_plugins, "START_S", 0)
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / file).write_text(text)
    with pytest.raises(Unavailable, match=complaint):
        await mount(plugins, "a")
    assert await plugins.names(VOLUME_DRIVER) == []


async def test_a_missing_plugin_is_reported_after_the_wait(
    plugins: DockerPlugins, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(docker_plugins, "START_S", 0.3)
    call = asyncio.wait_for(mount(plugins, "nfs"), 10)
    [result] = await asyncio.gather(call, return_exceptions=True)
    assert isinstance(result, Unavailable)
    assert "plugin 'nfs' not found" in str(result)


async def test_a_plugin_of_another_type_is_refused(
    plugin: FakePlugin, plugins: DockerPlugins
) -> None:
    plugin.implements = ["authz"]
    with pytest.raises(Invalid, match="'disks' does not implement VolumeDriver, but authz"):
        await mount(plugins)
    assert await plugins.names(VOLUME_DRIVER) == []


@pytest.mark.parametrize(
    ("answer", "complaint"),
    [
        (b'{"Mountpoint": 7}', "gave an invalid answer to VolumeDriver.Mount"),
        (b"<html>", "gave an invalid answer to VolumeDriver.Mount"),
        (b"\xff", "gave an invalid answer to VolumeDriver.Mount"),
        (b'{"x":' + b"[" * 100_000, "gave an invalid answer to VolumeDriver.Mount"),
        (b'"' + b"x" * (5 << 20) + b'"', "an answer of more than"),
    ],
)
async def test_invalid_answers_of_a_plugin_are_errors(
    plugin: FakePlugin, plugins: DockerPlugins, answer: bytes, complaint: str
) -> None:
    plugin.answers["VolumeDriver.Mount"] = answer
    with pytest.raises(Unavailable, match=complaint):
        await mount(plugins)


async def test_the_error_text_of_a_plugin_is_shown(
    plugin: FakePlugin, plugins: DockerPlugins
) -> None:
    """The HTTP status does not matter."""
    plugin.errors["VolumeDriver.Mount"] = "the disk is elsewhere"
    with pytest.raises(PluginError, match="'disks': the disk is elsewhere"):
        await mount(plugins)
    plugin.answers["VolumeDriver.Mount"] = b'{"Err": "busy"}'
    with pytest.raises(PluginError, match="'disks': busy"):
        await mount(plugins)
    for nothing in (b"", b"\n", b"null\n", b"{}", b'{"Err": null, "Mountpoint": null}'):
        plugin.answers["VolumeDriver.Mount"] = nothing
        assert await mount(plugins) is None


@pytest.mark.parametrize("is_left_over", [True, False])
async def test_a_call_waits_for_a_plugin_that_is_starting(
    plugins: DockerPlugins, tmp_path: Path, is_left_over: bool
) -> None:
    """After a boot, plugins may start later than the daemon."""
    (tmp_path / "run").mkdir()
    (tmp_path / "data/a").mkdir(parents=True)
    place = tmp_path / "run/disks.sock"
    if is_left_over:
        with socket.socket(socket.AF_UNIX) as old:
            old.bind(str(place))
    asking = asyncio.get_running_loop().create_task(mount(plugins))
    await asyncio.sleep(0)
    assert not asking.done()
    place.unlink(missing_ok=True)
    async with running(FakePlugin(tmp_path), place):
        async with asyncio.timeout(20):
            assert await asking is not None


async def test_answers_of_plugins_are_read_as_tolerantly_as_by_docker(
    plugin: FakePlugin, plugins: DockerPlugins
) -> None:
    plugin.answers["Plugin.Activate"] = b'{"implements": ["VolumeDriver"]}'
    plugin.answers["VolumeDriver.Mount"] = b'{"MountPoint": "/a"}'
    assert await mount(plugins) == "/a"
    plugin.answers["VolumeDriver.Mount"] = b'{"err": "disk full"}'
    with pytest.raises(PluginError, match="disk full"):
        await mount(plugins)
    plugin.answers["VolumeDriver.Mount"] = (
        b' {"Err": "Datentr\xe4ger voll"}\n{"Mountpoint": "/a"}\n'
    )
    # the plugin answers in Latin-1, and adds a second JSON object, which is ignored
    with pytest.raises(PluginError, match=r"Datentr.ger voll"):
        await mount(plugins)


async def test_a_plugin_that_did_not_answer_is_skipped_for_a_while(
    plugin: FakePlugin, plugins: DockerPlugins
) -> None:
    """Only requests to all plugins skip it. It is still listed."""
    plugin.silent.add("VolumeDriver.Mount")
    assert await plugins.names(VOLUME_DRIVER, awake=True) == ["disks"]
    with pytest.raises(Unavailable, match=r"'disks' did not answer VolumeDriver.Mount in 0\.05 s"):
        await mount(plugins, deadline_s=0.05)
    assert await plugins.names(VOLUME_DRIVER) == ["disks"]
    assert await plugins.names(VOLUME_DRIVER, awake=True) == []


async def test_a_restarted_plugin_is_asked_again_for_its_type(
    plugin: FakePlugin, plugins: DockerPlugins, tmp_path: Path
) -> None:
    assert await plugins.names(VOLUME_DRIVER) == ["disks"]
    plugin.implements = None
    assert await plugins.names(VOLUME_DRIVER) == ["disks"]
    os.utime(tmp_path / "run/disks.sock", ns=(1, 1))
    assert await plugins.names(VOLUME_DRIVER) == []
    (tmp_path / "run/disks.sock").rename(tmp_path / "gone")
    assert discover_plugins((tmp_path / "run",)) == {}
