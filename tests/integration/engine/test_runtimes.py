"""Runs the same container with each OCI runtime, and compares the results."""

import asyncio
import os
import shutil
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from common import linux_calls
from common.errors import Invalid, NotSupported, ShoalError
from common.fd_ready import wait_fd_ready
from common.model.container import ContainerCreate, DeviceMapping, HostConfig
from common.model.task import Ulimit
from tests.integration.engine.runtime_checks import (
    OTHERS,
    check_oom_report,
    check_shared_shm,
    check_sys_mount,
)
from tests.support.fakes import fake_node
from tests.support.fakes.fake_node import EngineNode, abandon, engine_node
from tests.support.inside import begin, inside, is_expected_exit_code, status
from worker.engine.config.oci_runtimes import OciRuntimes
from worker.engine.config.oci_spec import MASKED

pytestmark = pytest.mark.root


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[EngineNode]:
    async with engine_node(tmp_path) as node:
        yield node
        async with asyncio.timeout(10):  # the runtimes need some time to remove ended containers
            while any(_states(node, name) for name in ("crun", "runc")):  # noqa: ASYNC110
                await asyncio.sleep(0.05)


def _states(node: EngineNode, runtime: str) -> list[str]:
    directory = node.config.run_dir / runtime
    found = os.listdir(directory) if directory.exists() else []
    # crun stores compiled seccomp profiles in .cache
    return [name for name in found if name != ".cache"]


LOOK = """
cat /proc/self/status; echo ---; cut -d' ' -f2,3,4 /proc/mounts; echo ---; ls /dev; echo ---
env; pwd; hostname; ulimit -n; cat /proc/self/oom_score_adj; echo ---
(cd /sys/fs/cgroup; cat memory/memory.limit_in_bytes pids/pids.max cpu/cpu.shares \
  memory.max pids.max) 2>/dev/null; echo ---
for n in pid ipc net uts cgroup mnt; do test $(readlink /proc/self/ns/$n) = $(cat /tmp/host/$n) \
  && echo shared $n; done; echo ---
cat /proc/sys/net/ipv4/ip_forward; id; stat -c "%a %u" /dev/shm
grep -v systemd /proc/self/cgroup | cut -d: -f3 | sed s/[0-9a-f]*$//
for d in /dev/fuse /dev/null; do (: < $d) && echo open $d; done
mount -t tmpfs none /mnt; unshare -m true; echo x > /proc/sys/kernel/panic; echo x > /sys/x
"""


async def look(node: EngineNode, runtime: str, host: HostConfig, hidden: Path) -> dict[str, Any]:
    host = msgspec.structs.replace(host, runtime=runtime, binds=(f"{hidden}:/tmp/host:ro",))
    name = "" if host.uts_mode else "same"
    text = await inside(node, LOOK, host, working_dir="/srv", user="0:7", hostname=name)
    parts = [part.strip().splitlines() for part in text.split("---")]
    fields = status("\n".join(parts[0]))
    names = ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs", "Seccomp", "Groups")
    # The cgroup hierarchy of the machine's systemd does not belong to Shoal.
    without = ("/tmp/host", "/sys/fs/cgroup/systemd")
    mounts = sorted(line for line in parts[1] if not line.startswith(without))
    return {
        "rights": {name: fields[name] for name in (*names, "Uid", "Gid")},
        "mounts": [_plain(line) for line in mounts],
        # crun creates the link `core` to /proc/kcore
        "dev": [name for name in parts[2] if name != "core"],
        "process": sorted(parts[3]),
        "limits": parts[4],
        "shared": parts[5],
        "rest": sorted(parts[6]),
    }


def _plain(line: str) -> tuple[str, str, str]:
    """Return a mount's path, type, and whether it is read-only.

    The other mount options differ between runtimes.
    """
    path, kind, options = line.split()
    mode = options.split(",")[0]
    if path in ("/sys/fs/cgroup", *MASKED):
        # runc leaves /sys/fs/cgroup writable; crun hides some of these paths with /dev/null
        return path, "any", "any"
    return path, kind, mode


@pytest.fixture
def hidden(tmp_path: Path) -> Path:
    """Return the machine's namespaces by name, for comparison inside the container."""
    directory = tmp_path / "host"
    directory.mkdir()
    for name in ("pid", "ipc", "net", "uts", "cgroup", "mnt"):
        (directory / name).write_text(os.readlink(f"/proc/self/ns/{name}"))
    return directory


@pytest.mark.parametrize("other", OTHERS)
@pytest.mark.parametrize(
    "host",
    [
        HostConfig(),
        HostConfig(
            memory=64 << 20, pids_limit=50, cpu_shares=512, readonly_rootfs=True, oom_score_adj=300,
            ulimits=(Ulimit(name="nofile", soft=64, hard=64),), cap_drop=("ALL",),
            cap_add=("NET_RAW",), security_opt=("no-new-privileges",), group_add=("extra", "77"),
            tmpfs={"/opt": "size=64k"}, sysctls={"net.ipv4.ip_forward": "1"},
            devices=(DeviceMapping(path_on_host="/dev/fuse"),),
        ),
        HostConfig(pid_mode="host", ipc_mode="host", uts_mode="host", cgroupns_mode="host"),
        HostConfig(privileged=True),
    ],
    ids=["default", "limited", "host", "privileged"],
)  # fmt: skip
async def test_the_inside_of_a_container_is_the_same_with_every_runtime(
    node: EngineNode, hidden: Path, host: HostConfig, other: str
) -> None:
    ours = await look(node, "shoal", host, hidden)
    theirs = await look(node, other, host, hidden)
    for part, seen in ours.items():
        assert seen == theirs[part], part


@pytest.mark.parametrize("runtime", OTHERS)
async def test_output_exit_codes_and_execs_work_with_other_runtimes(
    node: EngineNode, runtime: str
) -> None:
    host = HostConfig(runtime=runtime)
    script = "echo out; echo err >&2; read line; echo got $line; exit 6"
    body = ContainerCreate(
        image="busybox",
        cmd=("sh", "-c", script),
        host_config=host,
        open_stdin=True,
        stdin_once=True,
    )
    ref = await node.engine.create(body)
    stream = await node.engine.streams.attach(ref, stdin=True)
    await node.engine.start(ref)
    code, output = await node.engine.execs.run_and_capture(
        node.engine.find(ref), ("sh", "-c", "echo in $(hostname); exit 3"), 10.0, 100
    )
    assert (code, output) == (3, f"in {ref[:12]}\n".encode())
    await stream.write(b"word\n")
    async with asyncio.timeout(10):
        assert await node.engine.wait(ref) == 6
    await stream.close()
    lines = [(line.stream, line.data) async for line in node.engine.streams.logs(ref)]
    assert sorted(lines) == [(1, b"got word\n"), (1, b"out\n"), (2, b"err\n")]
    # a second start, after the runtime has removed the first container
    await node.engine.start(ref)
    await node.engine.kill(ref, "SIGKILL")
    assert node.engine.find(ref).exit_code == 137


@pytest.mark.parametrize("runtime", OTHERS)
async def test_terminals_work_with_other_runtimes(node: EngineNode, runtime: str) -> None:
    host = HostConfig(runtime=runtime)
    text = await inside(node, "tty; test -t 1 && echo yes", host, tty=True)
    assert text.split() == ["/dev/pts/0", "yes"]


@pytest.mark.parametrize("runtime", OTHERS)
async def test_a_failed_start_with_another_runtime_reports_the_reason(
    node: EngineNode, runtime: str
) -> None:
    host = HostConfig(runtime=runtime)
    ref = await node.engine.create(
        ContainerCreate(image="busybox", cmd=("nothing-here",), host_config=host)
    )
    with pytest.raises(Invalid, match="nothing-here"):
        await node.engine.start(ref)
    assert node.engine.find(ref).exit_code == 127
    with pytest.raises(ShoalError, match="unable to find user ghost"):
        await begin(node, "true", host, user="ghost")


@pytest.mark.parametrize("runtime", OTHERS)
async def test_containers_of_other_runtimes_continue_without_the_shim(
    node: EngineNode, runtime: str, tmp_path: Path
) -> None:
    engine = node.engine
    host = HostConfig(runtime=runtime, binds=(f"{tmp_path}:/told",))
    script = "i=0; until [ -e /told/end ]; do i=$((i+1)); echo $i; sleep 0.02; done; exit 4"
    ref = await begin(node, script, host)
    first = engine.shim_pid
    os.kill(first, signal.SIGKILL)
    async with asyncio.timeout(20):
        while engine.shim_pid == first:  # noqa: ASYNC110 - it has no event for this
            await asyncio.sleep(0.01)
        (tmp_path / "end").touch()
        assert is_expected_exit_code(await engine.wait(ref), 4)
    lines = [line.data async for line in engine.streams.logs(ref)]
    assert lines == [b"%d\n" % n for n in range(1, len(lines) + 1)]
    assert lines


@pytest.mark.parametrize("runtime", OTHERS)
async def test_a_container_can_be_removed_if_the_shim_died_at_its_start(
    node: EngineNode, runtime: str
) -> None:
    engine = node.engine
    for delay in (0.0, 0.01, 0.03, 0.06):
        body = ContainerCreate(
            image="busybox", cmd=("sleep", "100"), host_config=HostConfig(runtime=runtime)
        )
        ref = await engine.create(body)
        starting = asyncio.get_running_loop().create_task(engine.start(ref))
        await asyncio.sleep(delay)
        shim = linux_calls.pidfd_open(engine.shim_pid)
        linux_calls.pidfd_send_signal(shim, signal.SIGKILL)
        await wait_fd_ready(shim)
        os.close(shim)
        await asyncio.gather(starting, return_exceptions=True)
        async with asyncio.timeout(20):
            while not engine._shim.connected:  # noqa: ASYNC110 - it has no event for this
                await asyncio.sleep(0.01)
        await engine.remove(ref, force=True)


@pytest.mark.parametrize("runtime", ["shoal", *OTHERS])
async def test_the_program_of_a_container_waits_for_its_network(
    node: EngineNode, runtime: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connected: list[int] = []
    opened = node.networks.open_sandbox

    async def slow(spec: Any, early: Any = None) -> Any:
        sandbox = await opened(spec)
        await early(sandbox)
        await asyncio.sleep(0.15)  # creating a bridge or an overlay takes as long as this
        connected.append(time.time_ns())
        return sandbox

    monkeypatch.setattr(node.networks, "open_sandbox", slow)
    ref = await begin(node, "echo up", HostConfig(runtime=runtime))
    await node.engine.wait(ref)
    [line] = [line async for line in node.engine.streams.logs(ref)]
    assert line.time_ns > connected[0]


@pytest.mark.skipif(not shutil.which("crun"), reason="crun is not installed")
async def test_the_init_process_works_with_crun(node: EngineNode) -> None:
    host = HostConfig(runtime="crun", init=True)
    assert "docker-init" in await inside(node, "cat /proc/1/cmdline | tr '\\000' ' '", host)


@pytest.mark.parametrize("runtime", OTHERS)
@pytest.mark.parametrize(
    "test",
    [
        check_sys_mount,
        check_shared_shm,
        lambda node: check_oom_report(node.engine),
    ],
    ids=["sys", "shm", "oom"],
)
async def test_what_once_differed_works_with_other_runtimes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, runtime: str, test: Any
) -> None:
    """`make runtime-test` runs all tests of containers in this way."""
    monkeypatch.setattr(fake_node, "RUNTIME", runtime)
    async with engine_node(tmp_path) as node:
        await test(node)


def test_other_runtimes_are_refused_with_other_cgroups(tmp_path: Path) -> None:
    runtimes = OciRuntimes(
        configured={"other": "/bin/other"}, default="shoal", cgroup_root=tmp_path
    )
    assert runtimes.path_for_new_container("") == ""
    with pytest.raises(NotSupported, match="cgroup_root needs the built-in runtime"):
        runtimes.path_for_new_container("other")


async def test_an_unknown_runtime_is_refused(node: EngineNode) -> None:
    with pytest.raises(Invalid, match="unknown or invalid runtime name: nothing; this node has"):
        await begin(node, "true", HostConfig(runtime="nothing"))
    await abandon(node.engine)
    await node.restart()


@pytest.mark.parametrize("runtime", OTHERS)
async def test_a_container_gets_its_domain_name(node: EngineNode, runtime: str) -> None:
    script, host = "cat /proc/sys/kernel/domainname", HostConfig(runtime=runtime)
    assert (await inside(node, script, host, domainname="a.test")).strip() == "a.test"


@pytest.mark.parametrize("runtime", ["shoal", *OTHERS])
async def test_file_locks_can_be_limited(node: EngineNode, runtime: str) -> None:
    host = HostConfig(runtime=runtime, ulimits=(Ulimit(name="locks", soft=5, hard=6),))
    assert (await inside(node, "grep locks /proc/self/limits", host)).split()[3:5] == ["5", "6"]


@pytest.mark.parametrize("runtime", OTHERS)
async def test_no_signal_of_the_shim_stays_ignored(node: EngineNode, runtime: str) -> None:
    script = "exec grep SigIgn /proc/self/status"
    assert await inside(node, script, HostConfig(runtime=runtime)) == await inside(node, script)
