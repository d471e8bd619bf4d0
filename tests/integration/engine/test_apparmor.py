"""Runs containers with AppArmor, on kernels that have it."""

import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from pathlib import Path

import pytest

from common.asyncio_tasks import run_in_thread_shielded
from common.model.container import HostConfig
from tests.support.fakes.fake_node import EngineNode, engine_node
from tests.support.inside import begin, inside
from worker.engine.apparmor import AppArmor
from worker.engine.exec import ExecConfig
from worker.engine.logs.container_logs import LogQuery

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not AppArmor().enabled, reason="this machine's kernel has no AppArmor"),
]
REMOVE = Path("/sys/kernel/security/apparmor/.remove")
WHO = "cat /proc/self/attr/current"


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[EngineNode]:
    async with engine_node(tmp_path) as node:
        yield node


@pytest.mark.parametrize(
    ("host", "profile"),
    [
        (HostConfig(), "shoal-default (enforce)\n"),
        (HostConfig(init=True), "shoal-default (enforce)\n"),
        (HostConfig(security_opt=("no-new-privileges",)), "shoal-default (enforce)\n"),
        (HostConfig(security_opt=("apparmor=unconfined",)), "unconfined\n"),
        (HostConfig(privileged=True), "unconfined\n"),
    ],
)
async def test_a_container_runs_with_the_expected_apparmor_profile(
    node: EngineNode, host: HostConfig, profile: str
) -> None:
    assert await inside(node, WHO, host) == profile


async def test_apparmor_refuses_mounts_and_allows_signals(node: EngineNode) -> None:
    """As with Docker, mounts are refused even if the container's capabilities would allow them."""
    host = HostConfig(cap_add=("SYS_ADMIN",))
    text = await inside(node, "mkdir /m; mount -t tmpfs none /m || echo refused", host)
    assert text.endswith("refused\n")
    ref = await begin(node, "trap 'exit 7' TERM; sleep 100 & kill -0 $! && echo up && wait")
    async with aclosing(node.engine.streams.logs(ref, LogQuery(follow=True))) as lines:
        assert (await anext(lines)).data == b"up\n"  # until the trap is set, TERM is ignored
    await node.engine.stop(ref, 60)
    assert node.engine.find(ref).current.exit_code == 7


@pytest.mark.skipif(
    not os.environ.get("SHOAL_LAB_VM"), reason="would unconfine this computer's own containers"
)
async def test_a_profile_that_the_kernel_has_lost_is_loaded_again(node: EngineNode) -> None:
    await run_in_thread_shielded(REMOVE.write_text, "shoal-default")
    assert await inside(node, WHO) == "shoal-default (enforce)\n"


@pytest.fixture
def deaf_profile() -> Iterator[str]:
    if not os.environ.get("SHOAL_LAB_VM"):
        pytest.skip("it loads a profile, so it runs only in the machine of `make vm-test`")
    text = "profile deaf flags=(attach_disconnected) { file, capability, deny signal (receive), }"
    subprocess.run(["apparmor_parser", "--replace"], input=text, text=True, check=True)
    yield "deaf"
    REMOVE.write_text("deaf")


async def test_a_container_whose_profile_refuses_signals_is_killed_through_its_cgroup(
    deaf_profile: str, node: EngineNode
) -> None:
    host = HostConfig(security_opt=(f"apparmor={deaf_profile}",))
    ref = await begin(node, "exec sleep 1000", host)
    for _ in range(2):  # the kill must not hit the next process in that cgroup
        with pytest.raises(PermissionError):
            os.kill(node.engine.find(ref).current.pid, 0)
        await node.engine.kill(ref)
        assert node.engine.find(ref).current.exit_code == 137
        await node.engine.start(ref)
    await node.engine.kill(ref)


async def test_an_exec_has_the_profile_of_its_container(node: EngineNode) -> None:
    ref = await begin(node, "while ! test -e /tmp/who; do usleep 10000; done; cat /tmp/who")
    command = ("sh", "-c", f"{WHO} > /tmp/new; mv /tmp/new /tmp/who")
    await node.engine.execs.start(
        node.engine.execs.create(node.engine.find(ref), ExecConfig(cmd=command)), detach=True
    )
    await node.engine.wait(ref)
    printed = [line.data async for line in node.engine.streams.logs(ref)]
    assert printed == [b"shoal-default (enforce)\n"]
