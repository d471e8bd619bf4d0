"""Damages files of running containers, and checks that the containers continue."""

import io
import os
import shutil
import signal
import tarfile
import time

import pytest

from common import linux_calls
from common.errors import Conflict
from common.fd_ready import wait_fd_ready
from common.model.container import ContainerCreate, HostConfig
from tests.support.fakes.fake_node import EngineNode, abandon
from tests.support.inside import is_expected_exit_code

pytestmark = pytest.mark.root
SCRIPT = "trap 'exit 5' TERM; echo 42 >/answer; echo begun; while :; do sleep 0.01; done"


@pytest.fixture
async def node(tmp_path):
    """Start a node. Its containers have special ids, because the tests search for cgroups by id."""
    node = EngineNode(tmp_path, seed=time.time_ns())
    directories = node.images.lower_dirs
    # Like the real function, this one raises NotFound for an image that does not exist.
    node.images.lower_dirs = lambda image_id: directories(node.images.get(image_id).id)
    await node.engine.open()
    yield node
    for container in node.engine.list(all=True):
        await node.engine.remove(container.id, force=True, by_user=True)
    await node.close()


async def started(engine, **fields):
    ref = await engine.create(ContainerCreate(image="busybox", cmd=("sh", "-c", SCRIPT), **fields))
    await engine.start(ref)
    return ref


async def content(engine, ref, path):
    data = b"".join([chunk async for chunk in engine.files.get_archive(ref, path)])
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        return tar.extractfile(tar.next()).read()


async def end_shim(pid):
    pidfd = linux_calls.pidfd_open(pid)
    linux_calls.pidfd_send_signal(pidfd, signal.SIGKILL)
    await wait_fd_ready(pidfd)
    os.close(pidfd)


def damage(directory, how, *names):
    for name in names:
        path = directory / name
        data = path.read_bytes()
        if how == "missing":
            path.unlink()
        else:
            path.write_bytes({"cut": data[:40], "empty": b"", "flipped": b"#" + data[1:]}[how])


HOWS = ("cut", "empty", "flipped", "missing")


@pytest.mark.parametrize("how", HOWS)
async def test_a_container_without_a_record_runs_on(node, how):
    """A container without its record can be stopped, inspected and removed, but not started."""
    host = HostConfig(binds=("kept:/data",), auto_remove=True)
    ref = await started(node.engine, host_config=host)
    pid, name = node.engine.find(ref).pid, node.engine.find(ref).name
    directory = node.config.state_dir / "containers" / ref
    await abandon(node.engine)
    damage(directory, how, "container.json", "container.json.copy")
    engine = await node.restart(orderly=False)
    container = engine.find(ref)
    assert (container.state, container.pid) == ("running", pid)
    assert "container.json of this container is damaged" in engine.inspect(ref)["State"]["Error"]
    assert container.name == name
    assert engine.volumes.container_ids("kept") == [ref]
    assert engine.references.image_users(node.images.get("busybox").id) == [ref]
    assert engine.references.image_users("sha256:other") == []
    with pytest.raises(Conflict, match="is damaged"):
        await engine.restart(ref)
    assert container.pid == pid
    await engine.stop(ref)
    assert (container.state, container.exit_code) == ("dead", 5)
    assert [line.data async for line in engine.streams.logs(ref)] == [b"begun\n"]
    with pytest.raises(Conflict, match="is damaged"):
        await engine.start(ref)
    with pytest.raises(Conflict, match="only a user can remove it"):
        await engine.remove(ref)
    engine = await node.restart()
    assert engine.find(ref).state == "dead"
    assert await content(engine, ref, "/answer") == b"42\n"
    assert await content(engine, ref, "/srv/seed") == b"from the image"
    await engine.remove(ref, by_user=True)
    assert not directory.exists()


async def test_a_container_without_records_counts_as_user_of_all_images(node):
    """The same holds for all volumes, because nobody knows which ones the container needs."""
    ref = await started(node.engine)
    await node.engine.stop(ref)
    directory = node.config.state_dir / "containers" / ref
    await abandon(node.engine)
    damage(directory, "missing", "container.json", "container.json.copy", "config.json")
    engine = await node.restart(orderly=False)
    assert (engine.find(ref).state, engine.find(ref).name) == ("dead", ref[:12])
    assert (
        engine.references.image_users("sha256:other")
        == engine.volumes.container_ids("other")
        == [ref]
    )
    assert await content(engine, ref, "/answer") == b"42\n"


async def test_a_task_that_ends_leaves_its_damaged_container_to_the_user(node):
    task = "0123456789abcdefghijklmno"
    body = ContainerCreate(image="busybox", cmd=("sh", "-c", SCRIPT))
    ref = await node.engine.create(body, owner=task, attachments=())
    await node.engine.start(ref)
    directory = node.config.state_dir / "containers" / ref
    await abandon(node.engine)
    damage(directory, "flipped", "container.json", "container.json.copy")
    engine = await node.restart(orderly=False)
    assert engine.find(ref).task_id == task
    for _ in range(2):
        await engine.remove(ref, force=True, volumes=True)
        assert (engine.find(ref).state, engine.find(ref).task_id) == ("dead", "")
        engine = await node.restart()


@pytest.mark.parametrize("how", HOWS)
@pytest.mark.parametrize(
    "names", [("keeper.json",), ("config.json",), ("config.json", "keeper.json")]
)
async def test_a_new_shim_finds_running_containers_with_damaged_files(node, how, names):
    await check_takeover(node, await started(node.engine), how, names)


@pytest.mark.skipif(not shutil.which("crun"), reason="crun is not installed")
@pytest.mark.parametrize("name", ["keeper.json", "config.json"])
async def test_a_new_shim_finds_running_containers_of_other_runtimes(node, name):
    ref = await started(node.engine, host_config=HostConfig(runtime="crun"))
    await check_takeover(node, ref, "flipped", [name])


async def check_takeover(node, ref, how, names):
    pid = node.engine.find(ref).pid
    directory = node.config.state_dir / "containers" / ref
    await abandon(node.engine)
    await end_shim(node.engine.shim_pid)
    damage(directory, how, *names)
    engine = await node.restart(orderly=False)
    container = engine.find(ref)
    assert (container.state, container.pid) == ("running", pid)
    await engine.stop(ref)
    assert is_expected_exit_code(container.exit_code, 5)
    assert container.state == "exited"
    await engine.start(ref)
    assert container.state == "running"


async def test_a_container_whose_directory_is_gone_runs_on(node):
    ref = await started(node.engine)
    pid = node.engine.find(ref).pid
    directory = node.config.state_dir / "containers" / ref
    await abandon(node.engine)
    directory.rename(node.config.state_dir / "elsewhere")
    engine = await node.restart(orderly=False)
    container = engine.find(ref)
    assert (container.state, container.pid) == ("running", pid)
    assert str(directory) in container.error
    await abandon(engine)
    # the directory returns, as if its disk were mounted only now
    (node.config.state_dir / "elsewhere").rename(directory)
    container = (await node.restart(orderly=False)).find(ref)
    assert (container.state, container.pid, container.error) == ("running", pid, "")
