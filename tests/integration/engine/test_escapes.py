"""Tries known ways to escape from containers."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from common.errors import Invalid, ShoalError
from common.model.container import ContainerCreate, HostConfig
from common.model.image import ImageConfig
from tests.integration.engine.host_mounts import mount_here
from tests.support.fakes.fake_node import RUNTIME, EngineNode, busybox_root, engine_node
from tests.support.inside import begin, inside
from worker.engine.exec import ExecConfig
from worker.engine.logs.container_logs import LogQuery
from worker.runtime import syscalls as sc
from worker.runtime.init import mounts

pytestmark = pytest.mark.root
BINARY = Path(sys.executable).resolve()


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[EngineNode]:
    async with engine_node(tmp_path) as node:
        yield node


async def run(node: EngineNode, ref: str, *command: str) -> tuple[int | None, str]:
    found = node.engine.find(ref)
    code, output = await node.engine.execs.run_and_capture(found, command, 10.0, 1 << 16)
    return code, output.decode()


WRITES = [
    "/proc/sys/kernel/core_pattern", "/proc/sys/kernel/modprobe", "/proc/sysrq-trigger",
    "/proc/sys/vm/panic_on_oom", "/proc/1/root/proc/sys/kernel/core_pattern",
    "/proc/self/task/1/root/proc/sys/kernel/core_pattern", "/proc/irq/0/smp_affinity",
    "/sys/kernel/uevent_helper", "/sys/kernel/mm/ksm/run", "/sys/module/printk/parameters/time",
    "/sys/fs/cgroup/memory/release_agent", "/sys/fs/cgroup/devices/devices.allow",
    "/sys/fs/cgroup/memory/memory.limit_in_bytes", "/sys/fs/cgroup/pids/cgroup.procs",
    "/proc/self/setgroups", "/proc/sys/net/ipv4/ip_forward", "/proc/fs/ext4",
]  # fmt: skip


async def test_kernel_files_cannot_be_written(node: EngineNode) -> None:
    before = Path("/proc/sys/kernel/core_pattern").read_text()  # noqa: ASYNC240 - one line
    script = "; ".join(
        f"(echo '|/x' > {path}) 2>/dev/null && echo ESCAPED {path}" for path in WRITES
    )
    assert await inside(node, script) == ""
    assert Path("/proc/sys/kernel/core_pattern").read_text() == before  # noqa: ASYNC240


@pytest.mark.parametrize(
    "attempt",
    [
        "mkdir /tmp/c && mount -t cgroup -o memory none /tmp/c",
        "mount -t proc none /tmp",
        "mount -o remount,rw /proc/sys",
        "mount -o remount,rw /sys",
        "umount -l /proc/sys",
        "unshare -C true",
        "unshare -U true",
        'test -n "$(head -c 4 /proc/kcore 2>/dev/null)"',
        "cat /proc/1/root/../../../../../etc/shadow",
        "ls /proc/self/fd/0/../../../../var/lib",
        "test -e /proc/sysvipc/../self/cwd/../var/lib/dpkg",
    ],
)
async def test_a_known_escape_fails(node: EngineNode, attempt: str) -> None:
    text = await inside(
        node, f"if {attempt} >/dev/null 2>&1; then echo ESCAPED; else echo held; fi"
    )
    assert text == "held\n"


async def test_a_starting_exec_shows_nothing_of_the_shim(node: EngineNode) -> None:
    """A process in the container reads all that /proc shows of each new process."""
    spy = (
        "while :; do for p in /proc/[0-9]*; do readlink $p/exe; readlink $p/cwd; "
        "ls -l $p/fd | grep -v pipe; head -c 1 $p/mem; cat $p/environ; done 2>/dev/null; done"
    )
    ref = await begin(node, spy)
    for _ in range(25):
        assert (await run(node, ref, "true"))[0] == 0
    await node.engine.kill(ref, "SIGKILL")
    seen = b"".join([line.data async for line in node.engine.streams.logs(ref)]).decode()
    assert "/bin/sh" in seen
    for secret in (
        "python",
        "keeper",
        "socket:",
        "eventpoll",
        "LC_ALL",
    ):
        assert secret not in seen


async def test_an_exec_cannot_overwrite_the_program_of_the_runtime(
    node: EngineNode, tmp_path: Path
) -> None:
    """CVE-2019-5736.

    The exec starts a script with the interpreter /proc/self/exe. The image's loader then tries to
    overwrite the program that loaded it.
    """
    before = BINARY.stat()
    ref = await begin(node, "sleep 100")
    trap = (
        "for l in /lib64/ld-linux-x86-64.so.2 /lib/ld-linux-aarch64.so.1; do "
        "mkdir -p ${l%/*}; cp /bin/busybox $l; done; "
        "printf '#!/proc/self/exe\\n' > /tmp/trap; chmod 755 /tmp/trap"
    )
    assert (await run(node, ref, "sh", "-c", trap))[0] == 0
    for command in (("/tmp/trap",), ("/proc/self/exe", "--help")):
        try:
            await run(node, ref, *command)
        except (Invalid, ShoalError):
            continue
    code, text = await run(node, ref, "sh", "-c", "for p in /proc/[0-9]*/exe; do : >> $p; done")
    after = BINARY.stat()
    assert (before.st_mtime_ns, before.st_size) == (after.st_mtime_ns, after.st_size), text
    assert node.engine.find(ref).has_process
    assert code is not None


async def test_an_exec_cannot_escape_through_its_working_directory(node: EngineNode) -> None:
    ref = await begin(node, "sleep 100")
    for number in range(12):
        config = ExecConfig(
            cmd=("cat", "../../../etc/shadow"), working_dir=f"/proc/self/fd/{number}"
        )
        with pytest.raises(Invalid):
            await node.engine.execs.start(node.engine.execs.create(node.engine.find(ref), config))
    for place in ("/proc/1/cwd", "/proc/self/root"):
        config = ExecConfig(cmd=("test", "!", "-e", "../var/lib/dpkg"), working_dir=place)
        exec_id = node.engine.execs.create(node.engine.find(ref), config)
        await node.engine.execs.start(exec_id, detach=True)
        await node.engine.execs.wait(exec_id)
        assert node.engine.execs.inspect(exec_id)["ExitCode"] == 0


async def test_signals_do_not_reach_the_shim(node: EngineNode) -> None:
    shim = node.engine.shim_pid
    await inside(node, "kill -9 -1; kill -9 0", HostConfig(cap_add=("KILL",)))
    await inside(node, f"kill -9 {shim}; kill -9 $PPID; kill -TERM -1")
    assert node.engine.shim_pid == shim
    assert os.path.exists(f"/proc/{shim}")  # noqa: ASYNC240


async def test_a_link_in_a_volume_does_not_lead_a_mount_outside(
    node: EngineNode, tmp_path: Path
) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    await inside(
        node, f"ln -s {outside} /data/link; ln -s / /data/top", HostConfig(binds=("v:/data",))
    )
    host = HostConfig(
        binds=("v:/data", "w:/data/link/new", f"{tmp_path}/image-top:/data/top/etc/more:ro"),
    )
    if RUNTIME == "crun":  # it refuses a link to a directory that the container lacks
        with pytest.raises(ShoalError, match="data/link"):
            await inside(node, "true", host)
    else:
        await inside(node, "touch /data/link/new/x", host)
    assert os.listdir(outside) == []


@pytest.mark.built_in
async def test_a_link_does_not_lead_a_mount_to_what_a_container_needs(
    node: EngineNode, tmp_path: Path
) -> None:
    places = {"proc": "/proc", "sys": "/proc/sys/kernel", "dev": "/dev", "top": "/", "ok": "/tmp"}
    links = "; ".join(f"ln -s {place} /data/{name}" for name, place in places.items())
    await inside(node, f"{links}; ln -s /dev/null /data/null", HostConfig(binds=("v:/data",)))
    for name in ("proc", "sys", "dev", "top"):
        with pytest.raises(ShoalError, match=f"/data/{name}: a link leads to /"):
            await inside(node, "true", HostConfig(binds=("v:/data", f"w:/data/{name}")))
    assert await inside(node, "echo ok", HostConfig(binds=("v:/data", "w:/data/ok"))) == "ok\n"
    (tmp_path / "file").touch()
    host = HostConfig(binds=("v:/data", f"{tmp_path}/file:/data/null"), masked_paths=("/bin/ls",))
    with pytest.raises(ShoalError, match="not the null device"):
        await inside(node, "true", host)


@pytest.fixture
def shared(tmp_path: Path) -> Iterator[Path]:
    """Create a shared mount on the machine."""
    directory = tmp_path / "shared"
    directory.mkdir()
    tree = mounts.create_filesystem("tmpfs", (), 0)
    sc.move_mount(tree, sc.AT_FDCWD, str(directory))
    sc.set_propagation(tree, sc.MS_SHARED)
    os.close(tree)
    (directory / "sub").mkdir()
    yield directory
    for path in (directory / "sub", directory):
        if os.path.ismount(path):
            sc.unmount(str(path), sc.MNT_DETACH)


@pytest.mark.parametrize(("kind", "arrives"), [("", False), ("rprivate", False), ("rslave", True)])
async def test_new_mounts_of_the_machine_reach_a_container_only_with_rslave(
    node: EngineNode, shared: Path, kind: str, arrives: bool
) -> None:
    bind = f"{shared}:/mnt" + (f":{kind}" if kind else "")
    ref = await begin(node, "read x; grep -c /mnt/sub /proc/mounts", HostConfig(binds=(bind,)),
                      open_stdin=True)  # fmt: skip
    mount_here(shared / "sub")
    stream = await node.engine.streams.attach(ref, stdin=True)
    await stream.write(b"\n")
    async with asyncio.timeout(10):
        await node.engine.wait(ref)
    await stream.close()
    lines = [line.data async for line in node.engine.streams.logs(ref)]
    assert lines == [b"1\n" if arrives else b"0\n"]


@pytest.mark.parametrize(("mode", "kept"), [("ro", b"0\n"), ("rprivate", b"1\n")])
async def test_a_bind_around_the_state_directory_follows_the_unmounts_of_the_machine(
    node: EngineNode, tmp_path: Path, shared: Path, mode: str, kept: bytes
) -> None:
    mount_here(shared / "sub")
    host = HostConfig(binds=(f"{tmp_path}:/mnt:{mode}",))
    ref = await begin(node, "read x; grep -c /mnt/shared/sub /proc/mounts", host, open_stdin=True)
    sc.unmount(str(shared / "sub"), sc.MNT_DETACH)
    stream = await node.engine.streams.attach(ref, stdin=True)
    await stream.write(b"\n")
    await node.engine.wait(ref)
    await stream.close()
    assert [line.data async for line in node.engine.streams.logs(ref)] == [kept]


@pytest.mark.parametrize(("kind", "arrives"), [("", False), ("rslave", False), ("rshared", True)])
async def test_mounts_of_a_container_reach_the_machine_only_with_rshared(
    node: EngineNode, shared: Path, kind: str, arrives: bool
) -> None:
    bind = f"{shared}:/mnt" + (f":{kind}" if kind else "")
    host = HostConfig(binds=(bind,), cap_add=("SYS_ADMIN",), security_opt=("apparmor=unconfined",))
    ref = await begin(node, "mount -t tmpfs none /mnt/sub && echo up; sleep 100", host)
    async for line in node.engine.streams.logs(ref, LogQuery(follow=True)):
        assert line.data == b"up\n"
        break
    assert os.path.ismount(shared / "sub") is arrives  # noqa: ASYNC240


async def test_shared_propagation_is_refused_for_a_private_mount(
    node: EngineNode, tmp_path: Path
) -> None:
    private = tmp_path / "private"
    private.mkdir()
    mount_here(private, sc.MS_PRIVATE)
    try:
        for kind in ("shared", "rslave"):
            with pytest.raises(Invalid, match="needs a shared mount"):
                await begin(node, "true", HostConfig(binds=(f"{private}:/mnt:{kind}",)))
    finally:
        sc.unmount(str(private), sc.MNT_DETACH)


async def test_a_device_file_of_the_image_cannot_be_opened(
    node: EngineNode, tmp_path: Path
) -> None:
    root = busybox_root(tmp_path / "evil")
    os.mknod(root / "disk", 0o60666, os.makedev(7, 7))
    os.chmod(root / "disk", 0o666)
    node.images.add("evil", (root,), ImageConfig(env=("PATH=/bin",)))
    body = ContainerCreate(
        image="evil", cmd=("sh", "-c", "(: < /disk) && echo ESCAPED"), user="app"
    )
    ref = await node.engine.create(body)
    await node.engine.start(ref)
    await node.engine.wait(ref)
    text = b"".join([line.data async for line in node.engine.streams.logs(ref)])
    assert b"Operation not permitted" in text
