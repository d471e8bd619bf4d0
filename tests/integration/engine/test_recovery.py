"""Kills the daemon, the shim, or both, and checks that containers continue."""

import asyncio
import contextlib
import os
import signal
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from common import linux_calls
from common.errors import Unavailable
from common.fd_ready import wait_fd_ready
from common.model.container import ContainerCreate, HostConfig, RestartPolicy
from common.model.task import HealthConfig
from tests.support.fakes.fake_node import EngineNode, abandon, engine_node
from tests.support.inside import is_expected_exit_code
from worker.engine.engine import Engine
from worker.engine.exec import ExecConfig
from worker.engine.lifecycle import Lifecycle
from worker.engine.logs.container_logs import LogQuery
from worker.runtime import cgroups, ipc, shim_client, shim_version

pytestmark = pytest.mark.root
MS = 1_000_000


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[EngineNode]:
    """Start a node whose run directory is in memory, like /run.

    A killed shim leaves its files there.
    """
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        (tmp_path / "run").symlink_to(memory)
        async with engine_node(tmp_path) as node:
            yield node


def body(script: str, **fields: object) -> ContainerCreate:
    return ContainerCreate(image="busybox", cmd=("sh", "-c", script), **fields)  # type: ignore[arg-type]


async def started(engine: Engine, script: str, **fields: object) -> str:
    ref = await engine.create(body(script, **fields))
    await engine.start(ref)
    return ref


async def printed(engine: Engine, ref: str) -> list[bytes]:
    return [line.data async for line in engine.streams.logs(ref)]


async def wait_ended(pid: int, kill: bool = False) -> None:
    """Wait until a process has ended that is not a child of this one."""
    try:
        pidfd = linux_calls.pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        if kill:
            linux_calls.pidfd_send_signal(pidfd, signal.SIGKILL)
        async with asyncio.timeout(10):
            await wait_fd_ready(pidfd)
    finally:
        os.close(pidfd)


def has_pidfd(pid: int) -> bool:
    for path in Path("/proc/self/fdinfo").iterdir():
        with contextlib.suppress(OSError):
            if f"\nPid:\t{pid}\n" in path.read_text():
                return True
    return False


async def kill_process(pid: int) -> None:
    await wait_ended(pid, kill=True)


@pytest.mark.parametrize("orderly", [True, False])
async def test_containers_outlive_the_daemon(node: EngineNode, orderly: bool) -> None:
    ref = await started(node.engine, "echo before; sleep 100")
    short = await started(node.engine, "read x; exit 6", open_stdin=True)
    pid = node.engine.find(ref).pid
    engine = await node.restart(orderly)
    adopted = engine.find(ref)
    assert (adopted.state, adopted.pid) == ("running", pid)
    assert adopted.bridge_address == "10.192.0.2"
    await engine.kill(short, "SIGKILL")
    assert engine.find(short).exit_code == 137
    await engine.stop(ref, timeout_s=0)
    assert engine.find(ref).exit_code == 137


async def test_a_new_daemon_thaws_containers_that_were_frozen(node: EngineNode) -> None:
    ref = await started(node.engine, "sleep 100")
    hierarchy = cgroups.detect(str(node.config.cgroup_root))
    hierarchy.freeze(f"{node.config.cgroup_parent}/{ref}", True)
    engine = await node.restart(orderly=False)
    assert engine.find(ref).state == "running"
    await engine.kill(ref)
    assert engine.find(ref).exit_code == 137


async def test_an_unpause_that_was_not_recorded_is_completed(node: EngineNode) -> None:
    thawed, paused = [await started(node.engine, "sleep 100") for _ in range(2)]
    await node.engine.pause(thawed)
    await node.engine.pause(paused)
    hierarchy = cgroups.detect(str(node.config.cgroup_root))
    hierarchy.freeze(f"{node.config.cgroup_parent}/{thawed}", False)
    engine = await node.restart(orderly=False)
    assert engine.find(thawed).state == "running"
    assert engine.find(paused).state == "paused"


async def test_the_exit_code_is_known_if_no_daemon_ran_at_the_end(node: EngineNode) -> None:
    script = "until [ -e /go ]; do sleep 0.01; done; echo late; exit 6"
    ref = await started(node.engine, script)
    stays = await started(node.engine, "sleep 100")
    pid = node.engine.find(ref).pid
    await abandon(node.engine)
    Path(f"/proc/{pid}/root/go").touch()  # noqa: ASYNC240
    await wait_ended(pid)
    engine = await node.restart(orderly=False)
    await engine.wait(ref)  # another runtime may still be deleting it
    container = engine.find(ref)
    assert (container.state, container.exit_code) == ("exited", 6)
    assert await printed(engine, ref) == [b"late\n"]
    assert list(node.networks.sandboxes()) == [stays]


async def test_a_new_shim_takes_over_without_losing_logs_or_exit_codes(node: EngineNode) -> None:
    engine = node.engine
    ref = await started(
        engine, "i=0; while [ $i -lt 60 ]; do i=$((i+1)); echo $i; sleep 0.02; done; exit 4"
    )
    first = engine.shim_pid
    async for _ in engine.streams.logs(ref, LogQuery(follow=True)):
        break
    os.kill(first, signal.SIGKILL)
    async with asyncio.timeout(20):
        code = await engine.wait(ref)
    assert engine.shim_pid != first
    assert await printed(engine, ref) == [b"%d\n" % n for n in range(1, 61)]
    assert is_expected_exit_code(code, 4)


async def test_an_exec_ends_although_its_shim_has_died(node: EngineNode) -> None:
    engine = node.engine
    ref = await started(engine, "sleep 100")
    config = ExecConfig(cmd=("sh", "-c", "read x; exit 3"), attach_stdin=True, attach_stdout=True)
    exec_id = engine.execs.create(engine.find(ref), config)
    pipes = await engine.execs.start(exec_id)
    assert pipes is not None
    await kill_process(engine.shim_pid)
    # Nobody can learn the exit code of a process that is gone before the daemon watches it.
    async with asyncio.timeout(20):
        while not has_pidfd(engine.execs.find(exec_id).pid):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    await pipes.write(b"go on\n")
    async with asyncio.timeout(20):
        await engine.execs.wait(exec_id)
    shown = engine.execs.inspect(exec_id)
    assert not shown["Running"]
    assert is_expected_exit_code(shown["ExitCode"], 3)
    await pipes.close()
    async with asyncio.timeout(20):
        while not engine._shim.connected:  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.01)


async def test_a_shim_that_starts_too_late_serves_the_next_daemon(tmp_path: Path) -> None:
    """On a machine that boots slowly, a shim may start too late."""
    log, code = tmp_path / "keeper.log", shim_version.installed_version()
    nobody, ready = os.pipe()
    os.close(nobody)
    (tmp_path / "containers").mkdir()
    places = (str(tmp_path), str(tmp_path / "containers"), str(ready), "/sys/fs/cgroup")
    with log.open("wb") as output:
        command = [sys.executable, "-I", "-S", str(shim_client._SHIM), *places, "1024", code]
        process = await asyncio.create_subprocess_exec(*command, pass_fds=(ready,), stderr=output)
    assert await process.wait() == 0
    os.close(ready)
    async with asyncio.timeout(30):
        while not (tmp_path / ipc.SOCKET).exists():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    events: list[object] = []
    client = shim_client.ShimClient(
        tmp_path, tmp_path / "containers", Path("/sys/fs/cgroup"), events.append, lambda: None
    )
    await client.open()
    try:
        assert client.connected
        assert log.read_text() == ""
    finally:
        await wait_ended(client.shim_pid, kill=True)


async def lose_shim(engine: Engine) -> None:
    """Kill the shim, and wait until another one answers."""
    shim = engine.shim_pid
    await kill_process(shim)
    async with asyncio.timeout(60):
        while engine.shim_pid == shim or not engine._shim.connected:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_repeatedly_killed_shims_lose_no_log_lines_or_exit_codes(
    node: EngineNode, tmp_path: Path
) -> None:
    """Twenty containers write output while one shim after the other is killed.

    Each line is in the logs exactly once and in order, each exit code is known, and no process
    remains.
    """
    engine = node.engine
    (tmp_path / "go").mkdir()
    host = HostConfig(binds=(f"{tmp_path}/go:/go",))
    script = "i=0; while [ $i -lt 120 ]; do i=$((i+1)); echo $1 $i; sleep 0.01; done; "
    script += "while [ ! -e /go/on ]; do sleep 0.01; done; exit $1"
    refs = []
    for number in range(20):
        ref = await engine.create(
            ContainerCreate(
                image="busybox", cmd=("sh", "-c", script, "sh", str(number)), host_config=host
            )
        )
        await engine.start(ref)
        refs.append(ref)
    quick = await started(engine, "exit 9")
    for _ in range(3):
        await lose_shim(engine)
    (tmp_path / "go" / "on").touch()
    async with asyncio.timeout(60):
        codes = [await engine.wait(ref) for ref in refs]
    assert all(is_expected_exit_code(code, number) for number, code in enumerate(codes)), codes
    for number, ref in enumerate(refs):
        lines = [tuple(map(int, line.split())) for line in await printed(engine, ref)]
        assert lines == [(number, n) for n in range(1, 121)]
    assert engine.find(quick).exit_code in (9, 255)
    assert bool(engine.find(quick).error) == (engine.find(quick).exit_code == 255)


async def test_an_unknown_exit_code_is_reported_as_255(node: EngineNode) -> None:
    engine = node.engine
    ref = await started(engine, "sleep 100")
    pid = engine.find(ref).pid
    await abandon(engine)
    os.kill(engine.shim_pid, signal.SIGKILL)
    await kill_process(pid)
    engine = await node.restart(orderly=False)
    container = engine.find(ref)
    assert (container.state, container.exit_code) == ("exited", 255)
    assert "it is unknown how" in container.error


async def test_restart_policies_apply_when_the_daemon_starts(node: EngineNode) -> None:
    rule = HostConfig(restart_policy=RestartPolicy(name="unless-stopped"))
    ref = await started(node.engine, "sleep 100", host_config=rule)
    stopped = await started(node.engine, "sleep 100", host_config=rule)
    await node.engine.stop(stopped, timeout_s=0)
    pid = node.engine.find(ref).pid
    await abandon(node.engine)
    os.kill(node.engine.shim_pid, signal.SIGKILL)
    await kill_process(pid)
    engine = await node.restart(orderly=False)
    async with asyncio.timeout(10):
        await engine.wait_for(ref, lambda c: c.state == "running")
    assert engine.find(stopped).state == "exited"


@pytest.mark.parametrize("policy", ["always", "unless-stopped"])
@pytest.mark.parametrize("fails", [False, True])
async def test_a_stop_during_the_start_with_the_daemon_is_not_lost(
    node: EngineNode, monkeypatch: pytest.MonkeyPatch, policy: str, fails: bool
) -> None:
    """A start can wait for a manager, and then succeed or be planned again."""
    rule = HostConfig(restart_policy=RestartPolicy(name=policy))
    ref = await started(node.engine, "sleep 100", host_config=rule, stop_signal="SIGKILL")
    await node.engine.stop_for_shutdown()
    waits, answered, begin = asyncio.Event(), asyncio.Event(), Lifecycle._begin

    async def slowly(*args):
        waits.set()
        await answered.wait()
        if fails:
            raise Unavailable("no manager")
        return await begin(*args)

    monkeypatch.setattr(Lifecycle, "_begin", slowly)
    engine = await node.restart()
    await waits.wait()
    assert engine.find(ref).state == "restarting"
    asyncio.get_running_loop().call_soon(answered.set)
    await engine.stop(ref)
    assert (engine.find(ref).state, engine.find(ref).current.manually_stopped) == ("exited", True)


async def test_a_stop_waits_for_a_start_in_progress(node: EngineNode) -> None:
    ref = await node.engine.create(body("sleep 100", stop_signal="SIGKILL"))
    await asyncio.gather(node.engine.start(ref), node.engine.stop(ref))
    assert node.engine.find(ref).state == "exited"


async def test_a_shutdown_sends_stop_signals_to_the_containers(node: EngineNode) -> None:
    """Containers with the restart policy `unless-stopped` start again with the machine."""
    script = "trap 'echo asked; exit 3' USR1; echo begun; while :; do sleep 0.01; done"
    rule = HostConfig(restart_policy=RestartPolicy(name="unless-stopped"))
    again = await started(node.engine, script, stop_signal="SIGUSR1", host_config=rule)
    once = await started(node.engine, script, stop_signal="SIGUSR1")
    for ref in (again, once):
        async with contextlib.aclosing(
            node.engine.streams.logs(ref, LogQuery(follow=True))
        ) as lines:
            assert (await anext(lines)).data == b"begun\n"
    await node.engine.stop_for_shutdown()
    assert node.engine.list() == [node.engine.find(again)]
    assert node.engine.find(again).state == "restarting"
    engine = await node.restart()
    async with asyncio.timeout(10):
        await engine.wait_for(again, lambda c: c.state == "running")
    assert (await printed(engine, again))[:2] == [b"begun\n", b"asked\n"]
    assert (engine.find(once).state, engine.find(once).exit_code) == ("exited", 3)


async def test_directories_of_unfinished_creations_and_removals_are_deleted(
    node: EngineNode,
) -> None:
    await abandon(node.engine)
    containers = node.config.state_dir / "containers"
    (containers / "abc" / "upper").mkdir(parents=True)
    (containers / ".def.removing" / "upper").mkdir(parents=True)
    engine = await node.restart(orderly=False)
    assert engine.list(all=True) == []
    assert os.listdir(containers) == []


async def test_the_health_status_follows_the_results_of_the_check(node: EngineNode) -> None:
    check = HealthConfig(test=("CMD-SHELL", "test -e /tmp/ok"), interval=150 * MS, retries=2)
    ref = await started(node.engine, "touch /tmp/ok; sleep 100", healthcheck=check)
    async with asyncio.timeout(10):
        container = await node.engine.wait_for(ref, lambda c: c.health == "healthy")
        Path(f"/proc/{container.pid}/root/tmp/ok").unlink()  # noqa: ASYNC240
        await node.engine.wait_for(ref, lambda c: c.health == "unhealthy")
    shown = node.engine.inspect(ref)["State"]["Health"]
    assert shown["FailingStreak"] >= 2
    assert shown["Log"][-1]["ExitCode"] == 1
    assert container.has_process


async def test_a_health_check_is_killed_after_its_timeout(node: EngineNode) -> None:
    check = HealthConfig(
        test=("CMD", "sleep", "50"), interval=100 * MS, timeout=100 * MS, retries=1
    )
    ref = await started(node.engine, "sleep 100", healthcheck=check)
    async with asyncio.timeout(10):
        await node.engine.wait_for(ref, lambda c: c.health == "unhealthy")
    await node.engine.pause(ref)
    log = node.engine.inspect(ref)["State"]["Health"]["Log"]
    assert "exceeded timeout" in log[-1]["Output"]
    await node.engine.unpause(ref)


async def test_health_checks_continue_after_a_daemon_restart(node: EngineNode) -> None:
    check = HealthConfig(test=("CMD", "true"), interval=100 * MS)
    ref = await started(node.engine, "sleep 100", healthcheck=check)
    engine = await node.restart(orderly=False)
    async with asyncio.timeout(10):
        await engine.wait_for(ref, lambda c: c.health == "healthy")


async def test_a_container_keeps_its_cgroup_until_it_ends_if_the_parent_changes(
    node: EngineNode,
) -> None:
    ref, before = await started(node.engine, "sleep 100"), node.config
    node.config = replace(before, cgroup_parent=f"{before.cgroup_parent}-new")
    engine = await node.restart()
    try:
        assert [one.id for one in await engine.statistics.container_usages()] == [ref]
    finally:
        await engine.kill(ref)
        await engine.start(ref)
        cgroups.detect(str(before.cgroup_root)).remove_unused_parent(before.cgroup_parent)
    assert engine.freezer.cgroup(engine.find(ref)) == f"{node.config.cgroup_parent}/{ref}"
    assert [one.id for one in await engine.statistics.container_usages()] == [ref]
