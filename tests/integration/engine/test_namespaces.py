"""Tests namespaces that containers share with each other or with the machine, and their devices."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from common import linux_calls
from common.errors import Conflict, Invalid, ShoalError
from common.fd_ready import wait_fd_ready
from common.model.container import ContainerCreate, DeviceMapping, HostConfig
from tests.integration.engine.runtime_checks import check_shared_shm
from tests.support.fakes.fake_node import EngineNode, engine_node
from tests.support.inside import begin, inside
from worker.runtime import cgroups

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("loop_disks")]
ALL = ("pid", "ipc", "net", "uts", "cgroup", "mnt")
SHOW = "for n in " + " ".join(ALL) + "; do readlink /proc/self/ns/$n; done"


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[EngineNode]:
    async with engine_node(tmp_path) as node:
        yield node


def namespaces_of(pid: int | str) -> dict[str, str]:
    return {name: os.readlink(f"/proc/{pid}/ns/{name}") for name in ALL}


async def namespaces(node: EngineNode, host: HostConfig) -> dict[str, str]:
    return dict(zip(ALL, (await inside(node, SHOW, host)).split(), strict=True))


def same(one: dict[str, str], other: dict[str, str]) -> set[str]:
    return {name for name in ALL if one[name] == other[name]}


async def test_a_container_has_its_own_namespaces_by_default(node: EngineNode) -> None:
    first, second = [await namespaces(node, HostConfig()) for _ in range(2)]
    assert same(first, namespaces_of("self")) == same(second, namespaces_of("self")) == set()


@pytest.mark.parametrize(
    ("host", "shared"),
    [
        (HostConfig(pid_mode="host"), "pid"),
        (HostConfig(ipc_mode="host"), "ipc"),
        (HostConfig(uts_mode="host"), "uts"),
        (HostConfig(network_mode="host"), "net"),
        (HostConfig(cgroupns_mode="host"), "cgroup"),
    ],
)
async def test_host_mode_shares_one_namespace_of_the_machine(
    node: EngineNode, host: HostConfig, shared: str
) -> None:
    assert same(await namespaces(node, host), namespaces_of("self")) == {shared}


async def test_a_container_can_share_namespaces_of_another_container(node: EngineNode) -> None:
    donor = await begin(node, "sleep 100", HostConfig(ipc_mode="shareable"), hostname="giver")
    pid = node.engine.find(donor).pid
    mode = f"container:{node.engine.find(donor).name}"
    for field, kind in (("pid_mode", "pid"), ("ipc_mode", "ipc"), ("network_mode", "net")):
        found = await namespaces(node, HostConfig(**{field: mode}))  # type: ignore[arg-type]
        assert same(found, namespaces_of(pid)) == {kind}
        assert (f"share {donor}" in node.networks.log) is (kind == "net")
    text = await inside(node, "hostname; cat /etc/hostname", HostConfig(network_mode=mode))
    assert text.split() == ["giver", "giver"]
    text = await inside(node, "ps -o args", HostConfig(pid_mode=mode))
    assert "sleep 100" in text
    assert node.engine.find(donor).has_process


async def test_containers_can_share_dev_shm(node: EngineNode) -> None:
    await check_shared_shm(node)


async def test_namespaces_of_private_or_ended_containers_are_not_shared(node: EngineNode) -> None:
    private = await begin(node, "sleep 100")
    with pytest.raises(Conflict, match="private"):
        await begin(node, "true", HostConfig(ipc_mode=f"container:{private}"))
    waiting = await begin(node, "sleep 100", HostConfig(pid_mode=f"container:{private}"))
    await node.engine.kill(private, "SIGKILL")
    async with asyncio.timeout(10):
        assert await node.engine.wait(waiting) == 137
    with pytest.raises(Conflict, match="does not run"):
        await node.engine.start(waiting)
    with pytest.raises(Invalid, match="No such container"):
        await begin(node, "true", HostConfig(network_mode="container:nobody"))


async def test_the_pid_namespace_of_a_reused_process_id_is_not_shared(node: EngineNode) -> None:
    """The kernel can give the id of an ended process to a new one."""
    donor = await begin(node, "sleep 100")
    ref = await node.engine.create(
        ContainerCreate(
            image="busybox", cmd=("true",), host_config=HostConfig(pid_mode=f"container:{donor}")
        )
    )
    state = node.engine.find(donor).current
    pid = state.pid
    # as if the other container's process id now belonged to another process
    state.pid = os.getpid()
    with pytest.raises(ShoalError, match="its container has ended or restarted"):
        await node.engine.start(ref)
    state.pid = pid


async def test_processes_in_the_hosts_pid_namespace_end_with_their_container(
    node: EngineNode,
) -> None:
    script = "for i in 1 2 3; do sleep 1000 & done; echo $!"
    pid = int(await inside(node, script, HostConfig(pid_mode="host")))
    try:
        fd = linux_calls.pidfd_open(pid)
    except ProcessLookupError:
        return
    async with asyncio.timeout(10):
        await wait_fd_ready(fd)
    os.close(fd)


async def test_uts_mode_host_gives_the_hostname_of_the_machine(node: EngineNode) -> None:
    text = await inside(node, "hostname; cat /etc/hostname", HostConfig(uts_mode="host"))
    assert text.split() == [socket.gethostname()] * 2


async def test_ipc_mode_none_mounts_no_dev_shm(node: EngineNode) -> None:
    text = await inside(node, "grep -c shm /proc/mounts", HostConfig(ipc_mode="none"))
    assert text.strip() == "0"


def groups_of(pid: int) -> str:
    return Path(f"/proc/{pid}/cgroup").read_text()


def block_devices() -> set[str]:
    return {name for name in os.listdir("/dev") if Path(f"/dev/{name}").is_block_device()}


async def test_the_parent_cgroup_of_a_container_can_be_chosen(node: EngineNode) -> None:
    parent = f"{node.config.cgroup_parent}/mine"
    ref = await begin(node, "sleep 100", HostConfig(cgroup_parent=f"/{parent}"))
    pid = node.engine.find(ref).pid
    assert f"/{parent}/{ref}" in groups_of(pid)
    await node.engine.remove(ref, force=True)
    assert cgroups.detect().remove(parent)


DISK = "/dev/loop7"  # an empty block device


async def test_a_container_can_use_only_its_devices_and_as_permitted(node: EngineNode) -> None:
    tries = f"(: < {DISK}) && echo read; (: >> {DISK}) && echo write"
    denied = await inside(node, f"mknod {DISK} b 7 7; {tries}")
    assert denied.count("Operation not permitted") == 2
    one = DeviceMapping(path_on_host=DISK, cgroup_permissions="r")
    text = await inside(node, tries, HostConfig(devices=(one,)))
    assert "read" in text.split()
    assert "write" not in text.split()
    moved = DeviceMapping(path_on_host="/dev/kmsg", path_in_container="/dev/other/log")
    text = await inside(node, "stat -c %t:%T /dev/other/log", HostConfig(devices=(moved,)))
    assert text.strip() == "1:b"
    make = "mknod /tmp/d b 7 7; (: < /tmp/d) && echo read"
    assert "read" not in (await inside(node, make)).split()
    host = HostConfig(device_cgroup_rules=("b 7:7 rm",))
    assert (await inside(node, make, host)).split() == ["read"]


async def test_a_privileged_container_has_all_devices(node: EngineNode) -> None:
    text = await inside(node, "ls /dev; touch /sys/x 2>&1", HostConfig(privileged=True))
    assert block_devices() <= set(text.split())
    assert "Read-only" not in text
    hidden = await inside(node, "ls /sys/firmware | wc -l", HostConfig(privileged=True))
    assert int(hidden) == len(os.listdir("/sys/firmware"))


async def test_systempaths_unconfined_hides_no_files_of_proc(node: EngineNode) -> None:
    """For `--security-opt systempaths=unconfined`, the docker command sends two empty lists."""
    host = HostConfig(masked_paths=(), readonly_paths=())
    text = await inside(node, "grep -c '/proc/' /proc/mounts; echo", host)
    assert text.split() == ["0"]
    assert int((await inside(node, "grep -c '/proc/' /proc/mounts")).split()[0]) > 3
