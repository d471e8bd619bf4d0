"""Upgrades the daemon while the shim of an earlier release continues to run."""

import asyncio
import glob
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import pytest

from common.errors import ShoalError
from common.model.container import ContainerCreate, HostConfig
from common.model.task import HealthConfig
from common.release_versions import FIRST
from lab import release
from tests.integration.engine.shim_program import code_of
from tests.support.fakes.fake_node import EngineNode, engine_node
from tests.support.formats import old_release
from tests.support.inside import begin, inside
from tests.support.lab.matrices import split_cases
from worker.runtime import cgroups, shim_client, shim_version

pytestmark = pytest.mark.root
MS = 1_000_000
needs_crun = pytest.mark.skipif(not shutil.which("crun"), reason="crun is not installed")


class Upgraded(NamedTuple):
    """A node with the new daemon.

    The container `sleeper` has been running since before the upgrade, as a child of the process
    `shim`.
    """

    node: EngineNode
    shim: int
    sleeper: str


@pytest.fixture(params=split_cases(release.COMMITS, in_ci=[FIRST, release.LAST]))
def version(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
async def upgraded(version: str, tmp_path: Path) -> AsyncIterator[Upgraded]:
    """Start a shim of an earlier release, and replace the files of its code by today's.

    The shim still runs its old code, as it does until the new daemon renews or replaces it.
    """
    code = tmp_path / "code"
    old_release.install(version, code)
    with pytest.MonkeyPatch.context() as patch:
        program = "run_keeper.py" if version == FIRST else "shim/run.py"
        patch.setattr(shim_client, "_SHIM", code / "worker/runtime" / program)
        patch.setattr(shim_version, "installed_version", lambda: version)
        patch.setattr(
            shim_version, "choose_upgrade_action", lambda *_: shim_version.UpgradeAction.KEEP
        )
        context = engine_node(tmp_path)
        node = await context.__aenter__()
        sleeper = await begin(node, "echo before; sleep 100")
    shim = node.engine.shim_pid
    old_release.upgrade(code)
    try:
        with pytest.MonkeyPatch.context() as patch:
            if version != FIRST:  # a shim of the first release cannot be renewed
                patch.setattr(
                    shim_version,
                    "choose_upgrade_action",
                    lambda *_: shim_version.UpgradeAction.KEEP,
                )
            await node.restart(orderly=False)
        yield Upgraded(node, shim, sleeper)
    finally:
        await context.__aexit__(None, None, None)


@needs_crun
async def test_an_old_shim_starts_containers_with_crun(upgraded: Upgraded) -> None:
    node, host = upgraded.node, HostConfig(runtime="crun")
    assert await inside(node, "echo out; echo err >&2", host) in ("out\nerr\n", "err\nout\n")
    assert (await inside(node, "tty", host, tty=True)).split() == ["/dev/pts/0"]
    ref = await begin(node, "exit 5", host)
    assert await node.engine.wait(ref) == 5
    assert node.engine.shim_pid == upgraded.shim


@needs_crun
@pytest.mark.built_in  # or the shim loads its own code for other runtimes, before the upgrade
async def test_an_old_shim_ends_a_start_with_crun_that_it_cannot_record(
    upgraded: Upgraded,
) -> None:
    engine = upgraded.node.engine
    host = HostConfig(runtime="crun", network_mode="host")
    ref = await engine.create(
        ContainerCreate(image="busybox", cmd=("sleep", "100"), host_config=host)
    )
    blocker = upgraded.node.config.state_dir / "containers" / ref / ".keeper.json"
    blocker.mkdir()  # the shim process cannot write the record to this path
    with pytest.raises(ShoalError, match="cannot write its record"):
        await engine.start(ref)
    blocker.rmdir()
    await engine.start(ref)
    assert engine.find(ref).state == "running"
    assert engine.shim_pid == upgraded.shim


async def test_a_new_daemon_works_with_an_old_shim(upgraded: Upgraded) -> None:
    engine = upgraded.node.engine
    health = HealthConfig(test=("CMD-SHELL", "test -e /tmp/well"), interval=20 * MS)
    body = ContainerCreate(
        image="busybox",
        cmd=("sh", "-c", "read line; echo got $line; touch /tmp/well; sleep 100"),
        healthcheck=health,
        open_stdin=True,
    )
    ref = await engine.create(body)
    stream = await engine.streams.attach(ref, stdin=True)
    await engine.start(ref)
    await stream.write(b"word\n")
    assert await stream.read() == (1, b"got word\n")
    await stream.close()
    async with asyncio.timeout(10):
        container = await engine.wait_for(ref, lambda c: c.health == "healthy")
    command = ("sh", "-c", "echo in; exit 3")
    assert await engine.execs.run_and_capture(container, command, 10.0, 100) == (3, b"in\n")
    await engine.stop(ref, timeout_s=0)
    assert engine.find(ref).exit_code == 137
    assert [line.data async for line in engine.streams.logs(ref)] == [b"got word\n"]
    assert engine.shim_pid == upgraded.shim


@pytest.mark.parametrize("version", split_cases(list(release.COMMITS)[1:], in_ci=[release.LAST]))
async def test_an_old_shim_loads_the_new_code_and_keeps_its_containers(
    upgraded: Upgraded,
) -> None:
    node = upgraded.node
    process = node.engine.find(upgraded.sleeper).pid
    await node.restart(orderly=False)
    assert (node.engine.shim_pid, code_of(node)) == (upgraded.shim, str(shim_client._SHIM))
    assert node.engine.find(upgraded.sleeper).pid == process
    assert await inside(node, "echo more") == "more\n"
    await node.engine.kill(upgraded.sleeper)
    assert await node.engine.wait(upgraded.sleeper) == 137
    assert [line.data async for line in node.engine.streams.logs(upgraded.sleeper)] == [b"before\n"]


async def test_a_container_of_an_old_shim_is_entered_measured_paused_and_removed(
    upgraded: Upgraded,
) -> None:
    """With cgroup v1, it shares some of its cgroups."""
    await upgraded.node.restart(orderly=False)
    engine, ref = upgraded.node.engine, upgraded.sleeper
    container = engine.find(ref)
    cgroup = engine.freezer.cgroup(container)
    show = "grep -v :name=systemd:"  # only runc and crun use this hierarchy; it has no controller
    script = f'first=$({show} /proc/1/cgroup); test "$first" = "$({show} /proc/self/cgroup)"'
    same = ("sh", "-ec", script)
    assert await engine.execs.run_and_capture(container, same, 10.0, 100) == (0, b"")
    assert (await engine.statistics.stats(ref))["pids_stats"]["current"] >= 1
    await engine.pause(ref)
    assert cgroups.detect().is_frozen(cgroup)
    await engine.unpause(ref)
    assert await engine.execs.run_and_capture(container, same, 10.0, 100) == (0, b"")
    await engine.remove(ref, force=True)
    async with asyncio.timeout(10):
        while glob.glob(f"{cgroups.ROOT}/*/{cgroup}"):  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("version", [FIRST])
@pytest.mark.parametrize("attached", [False, True])
async def test_a_new_shim_replaces_an_old_one_when_no_container_runs(
    upgraded: Upgraded, attached: bool
) -> None:
    engine = upgraded.node.engine
    stream = await engine.streams.attach(upgraded.sleeper) if attached else None
    await engine.kill(upgraded.sleeper)
    if stream is not None:
        await stream.close()
    assert engine.find(upgraded.sleeper).exit_code == 137
    async with asyncio.timeout(20):
        while engine.shim_pid == upgraded.shim:  # noqa: ASYNC110 - it has no event for this
            await asyncio.sleep(0.01)
    assert await inside(upgraded.node, "echo more") == "more\n"
    assert [line.data async for line in engine.streams.logs(upgraded.sleeper)] == [b"before\n"]
