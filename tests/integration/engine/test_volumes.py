"""Tests volumes with mount options, and mounts of single directories of a volume."""

import asyncio
import os
import shutil
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from common import linux_calls
from common.errors import Conflict, Invalid, ShoalError
from common.fd_ready import wait_fd_ready
from common.model.container import ContainerCreate, HostConfig
from common.model.image import ImageConfig
from common.model.mounts import DriverConfig, ImageOptions, Mount, VolumeOptions
from tests.support.fakes.fake_node import EngineNode, abandon, engine_node
from tests.support.inside import begin, inside
from worker.engine.logs.container_logs import LogQuery
from worker.volumes import mount as mounting

pytestmark = pytest.mark.root
IN_MEMORY = {"type": "tmpfs", "device": "tmpfs", "o": "size=1m,nosuid,mode=755"}


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[EngineNode]:
    try:
        async with engine_node(tmp_path) as node:
            yield node
    finally:
        for place in (tmp_path / "state/volumes").glob("*/_data"):
            mounting.detach(place)


def mounts(name: str, path: str = "/v", subpath: str = "", **opts: str) -> HostConfig:
    options = VolumeOptions(subpath=subpath, driver_config=DriverConfig(options=opts))
    return HostConfig(
        mounts=(Mount(type="volume", source=name, target=path, volume_options=options),)
    )


async def ended(node: EngineNode, ref: str) -> int:
    async with asyncio.timeout(20):
        return await node.engine.wait(ref)


async def test_an_image_can_be_mounted_read_only(node: EngineNode, tmp_path: Path) -> None:
    """The files of an image, or one of its directories, are mounted read-only.

    While a container has this mount, the image cannot be removed.
    """
    layers = tmp_path / "upper", tmp_path / "lower"
    for layer, name in zip(layers, "ul", strict=True):
        (layer / "data").mkdir(parents=True)
        (layer / "data" / name).write_text(f"{name}\n")
    (layers[0] / "data/out").symlink_to(tmp_path)
    node.images.add("files", layers, ImageConfig())
    node.images.add("one", layers[1:], ImageConfig())
    image_id = node.images.get("files").id

    async def seen(source: str, subpath: str, script: str) -> str:
        mount = Mount(
            type="image", source=source, target="/i", image_options=ImageOptions(subpath=subpath)
        )
        host = HostConfig(
            mounts=(mount,), cap_add=("SYS_ADMIN",), security_opt=("apparmor=unconfined",)
        )
        return await inside(node, script, host)

    assert await seen("files", "", "cat /i/data/u /i/data/l") == "u\nl\n"
    assert await seen("files", "data/l", "cat /i") == "l\n"
    change = "mount -o remount,rw /i; echo x >/i/l"
    for source in ("files", "one"):
        assert "Read-only file system" in await seen(source, "data", change)
    assert len(node.engine.references.image_users(image_id)) == 3
    for source, subpath, why in (
        ("files", "data/out", "subpath 'data/out' does not exist in the image"),
        ("files", "../x", "a relative path within"),
        ("nosuch", "", "No such image: nosuch; pull it first"),
    ):
        with pytest.raises(ShoalError, match=why):
            await seen(source, subpath, "true")


async def test_a_volume_stays_mounted_until_its_last_container_ends(node: EngineNode) -> None:
    """The daemon crashes in the meantime."""
    volumes = node.engine.volumes
    made = await volumes.create("mem", opts=IN_MEMORY)
    assert made["Options"] == IN_MEMORY
    assert await volumes.create("mem") == made
    with pytest.raises(Conflict, match="other options"):
        await volumes.create("mem", opts={**IN_MEMORY, "o": "size=2m"})
    place = volumes.path("mem")
    assert not mounting.is_mounted(place)
    first = await begin(node, "echo 1 > /v/f; exec sleep 100", mounts("mem"))
    second = await begin(node, "until cat /v/f; do sleep 0.01; done; exec sleep 100", mounts("mem"))
    async for line in node.engine.streams.logs(second, LogQuery(follow=True)):
        if line.data == b"1\n":
            break
    assert await node.engine.volumes.size("mem") == -1
    assert "size=1024k" in await inside(node, "grep ' /v ' /proc/mounts", mounts("mem"))
    await node.engine.remove(first, force=True)
    third = await begin(node, "exec sleep 100", mounts("mem"))
    pidfd = linux_calls.pidfd_open(node.engine.find(third).pid)
    await abandon(node.engine)  # the third container ends while no daemon runs
    linux_calls.pidfd_send_signal(pidfd, signal.SIGKILL)
    await wait_fd_ready(pidfd)
    os.close(pidfd)
    await node.restart(orderly=False)
    await node.engine.wait(third)  # another runtime may still be deleting it
    assert node.engine.find(third).state == "exited"
    assert mounting.is_mounted(place)
    assert await inside(node, "cat /v/f", mounts("mem")) == "1\n"
    await node.engine.remove(second, force=True)
    assert not mounting.is_mounted(place)
    for left in node.engine.list(all=True):
        await node.engine.remove(left.id)
    await node.engine.volumes.remove("mem")
    assert not place.parent.exists()


async def test_a_volume_can_be_a_directory_of_the_machine(node: EngineNode, tmp_path: Path) -> None:
    """The directory stays when the volume is removed."""
    directory = tmp_path / "srv data"
    directory.mkdir()
    opts = {"type": "none", "o": "bind", "device": str(directory)}
    assert await inside(node, "echo x > /v/f; ls /v", mounts("srv", "/v", **opts)) == "f\n"
    assert (directory / "f").read_text() == "x\n"
    (ref,) = [container.id for container in node.engine.list(all=True)]
    size = await node.engine.files.stat(ref, "/v/f")
    assert size.size == 2
    place = node.engine.volumes.path("srv")
    assert not mounting.is_mounted(place)
    # A crash can leave a volume mounted that no container uses.
    wanted = mounting.MountSpec(type="bind", device=str(directory))
    assert mounting.attach(wanted, str(place)) is None
    await node.restart(orderly=False)
    assert not mounting.is_mounted(place)
    assert mounting.attach(wanted, str(place)) is None
    await node.engine.remove(ref)
    await node.engine.volumes.remove("srv")
    assert (directory / "f").read_text() == "x\n"
    assert not place.exists()
    ram = {"type": "ramfs", "device": "ram", "o": "mode=751"}  # a separate process mounts this type
    assert (
        await inside(node, "stat -fc %T /v; stat -c %a /v", mounts("ram", **ram)) == "ramfs\n751\n"
    )
    read_only = {**opts, "o": "bind,ro"}
    assert "Read-only" in await inside(node, "echo y > /v/f", mounts("ro", **read_only))


async def test_an_anonymous_volume_stays_if_another_container_uses_it(node: EngineNode) -> None:
    """The volume also stays if this other container is removed without its volumes."""
    host = HostConfig(binds=("/v",))
    first = await begin(node, "echo 1 >/v/f; exec sleep 100", host)
    other = await begin(node, "exec sleep 100", HostConfig(volumes_from=(first,)))
    (row,) = node.engine.volumes.list()
    await node.engine.remove(first, force=True, volumes=True)
    await node.engine.remove(other, force=True)
    await node.restart()
    assert node.engine.volumes.has(row["Name"])


async def test_a_removed_container_leaves_volumes_from_other_containers(node: EngineNode) -> None:
    """`rm -v` does not remove volumes that come from --volumes-from."""
    host = HostConfig(binds=("/v",))
    lender = await begin(node, "echo 1 >/v/f", host)
    await ended(node, lender)
    borrower = await begin(node, "true", HostConfig(volumes_from=(lender,)))
    await ended(node, borrower)
    (row,) = node.engine.volumes.list()
    await node.engine.remove(borrower, volumes=True)
    await node.engine.remove(lender)
    await node.restart()
    assert node.engine.volumes.has(row["Name"])


async def test_a_volume_stays_mounted_when_its_record_is_damaged(node: EngineNode) -> None:
    """A running container keeps the volume.

    Other containers can use it after the user has given its options again.
    """
    volumes = node.engine.volumes
    await begin(node, "echo 1 >/v/f; exec sleep 100", mounts("mem", **IN_MEMORY))
    assert await inside(node, "until grep 1 /v/f 2>&-; do sleep 0.01; done", mounts("mem")) == "1\n"
    directory = volumes.path("mem").parent
    for name in ("volume.json", "volume.json.copy"):
        (directory / name).write_bytes(b"{")
    await node.restart(orderly=False)
    volumes = node.engine.volumes
    assert mounting.is_mounted(volumes.path("mem"))
    with pytest.raises(Conflict, match="shoal volume create"):
        await begin(node, "true", mounts("mem"))
    with pytest.raises(Conflict, match="containers that run have volume mem"):
        await volumes.create("mem", renew=True)
    await volumes.create("mem", opts=IN_MEMORY, renew=True)
    assert await inside(node, "cat /v/f", mounts("mem")) == "1\n"
    for container in node.engine.list(all=True):
        await node.engine.remove(container.id, force=True)
    assert not mounting.is_mounted(volumes.path("mem"))


@pytest.mark.parametrize("runtime", ["shoal", "crun", "runc"])
async def test_a_mounted_volume_is_shared_by_containers_of_any_runtime(
    node: EngineNode, tmp_path: Path, runtime: str
) -> None:
    """Containers of all OCI runtimes can use a mounted volume, whose directory is a link."""
    if runtime != "shoal" and shutil.which(runtime) is None:
        pytest.skip(f"{runtime} is not installed")
    source = tmp_path / "srv"
    source.mkdir()
    opts = {"type": "none", "o": "bind", "device": str(source)}
    lender = await begin(node, "echo 1 >/v/f; exec sleep 100", mounts("srv", **opts))
    host = HostConfig(runtime=runtime, volumes_from=(lender,))
    script = "until grep 1 /v/f 2>/dev/null; do sleep 0.01; done; echo 2 >/v/g"
    assert await inside(node, script, host) == "1\n"
    assert (source / "g").read_text() == "2\n"
    assert node.engine.volumes.path("srv").is_symlink()
    await node.engine.remove(lender, force=True)
    assert not node.engine.volumes.path("srv").is_symlink()
    assert sorted(each.name for each in source.iterdir()) == ["f", "g"]


@pytest.mark.parametrize(
    ("opts", "text"),
    [
        ({"type": "none", "o": "bind", "device": "/nowhere"}, "/nowhere: No such file"),
        ({"type": "tmpfs", "o": "colour=red", "device": "tmpfs"}, "Unknown parameter 'colour'"),
        ({"type": "nosuchfs", "o": "addr=::1", "device": ":/x"}, "no file system 'nosuchfs'"),
    ],
)
async def test_a_volume_that_cannot_be_mounted_reports_the_reason(
    node: EngineNode, opts: dict[str, str], text: str
) -> None:
    with pytest.raises(ShoalError, match=text):
        await begin(node, "true", mounts("bad", **opts))
    options = VolumeOptions(no_copy=True, driver_config=DriverConfig(options=opts))
    mount = Mount(type="volume", source="bad", target="/v", volume_options=options)
    body = ContainerCreate(image="busybox", cmd=("true",), host_config=HostConfig(mounts=(mount,)))
    ref = await node.engine.create(body)
    with pytest.raises(ShoalError, match=text):
        await node.engine.start(ref)
    assert text in node.engine.find(ref).error
    assert not mounting.is_mounted(node.engine.volumes.path("bad"))


async def test_a_container_can_mount_one_directory_of_a_volume(node: EngineNode) -> None:
    """Links that another container created in the volume do not lead out of it."""
    script = (
        "mkdir -p /v/a/b /v/etc; echo own > /v/etc/passwd; echo in > /v/a/b/f; "
        "ln -s /etc /v/out; ln -s ../../../../../../.. /v/up; ln -s a/b /v/good; "
        "ln -s /a/b/f /v/one"
    )
    await inside(node, script, mounts("v"))
    assert await inside(node, "cat /v/f", mounts("v", subpath="a/b")) == "in\n"
    assert await inside(node, "cat /v/f", mounts("v", subpath="good")) == "in\n"
    assert await inside(node, "cat /v/passwd", mounts("v", subpath="out")) == "own\n"
    assert await inside(node, "ls /v", mounts("v", subpath="up")) == "a\netc\ngood\none\nout\nup\n"
    assert await inside(node, "cat /v", mounts("v", subpath="one")) == "in\n"
    with pytest.raises(ShoalError, match="subpath 'nowhere' does not exist"):
        await begin(node, "true", mounts("v", subpath="nowhere"))
    for wrong in ("/etc", "..", "a/../../b"):
        with pytest.raises(Invalid, match="relative path within"):
            await begin(node, "true", mounts("v", subpath=wrong))
    ref = node.engine.list(all=True)[
        1
    ].id  # the container that has the volume's directory a/b at /v
    assert (await node.engine.files.stat(ref, "/v/f")).size == 3
