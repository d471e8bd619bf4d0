"""The other OCI runtimes, and checks that each runtime has to pass."""

import asyncio
import os
import shutil

import pytest

from common.model.container import ContainerCreate, HostConfig
from tests.support.fakes.fake_node import EngineNode
from tests.support.inside import begin, inside
from worker.engine.engine import Engine
from worker.engine.exec import ExecConfig

OTHERS = [
    pytest.param(
        name, marks=pytest.mark.skipif(not shutil.which(name), reason=f"{name} is not installed")
    )
    for name in ("crun", "runc")
]


async def check_sys_mount(node: EngineNode) -> None:
    """Monitoring programs need this: cAdvisor's documentation uses `--volume=/sys:/sys:ro`."""
    script = "ls /sys/class/net; touch /sys/x 2>/dev/null || echo ro; ls /sys/firmware | wc -l"
    text = await inside(node, script, HostConfig(binds=("/sys:/sys:ro",), network_mode="none"))
    assert text.split()[-2:] == ["ro", "0"], "what is masked stays so"
    assert set(os.listdir("/sys/class/net")) <= set(text.split())


async def check_shared_shm(node: EngineNode) -> None:
    """A link in the place of /dev/shm leads to no file of the machine."""
    host = HostConfig(ipc_mode="shareable", cap_add=("SYS_ADMIN",))
    donor = await begin(node, "echo hello > /dev/shm/word; read x", host, open_stdin=True)
    shared = HostConfig(ipc_mode=f"container:{donor}")
    text = await inside(node, "cat /dev/shm/word; echo back > /dev/shm/answer", shared)
    assert text == "hello\n"
    script = "cat /dev/shm/answer; umount /dev/shm && rm -r /dev/shm && ln -s /etc /dev/shm"
    exec_id = node.engine.execs.create(
        node.engine.find(donor), ExecConfig(cmd=("sh", "-c", script))
    )
    await node.engine.execs.start(exec_id, detach=True)
    async with asyncio.timeout(10):
        await node.engine.execs.wait(exec_id)
    assert node.engine.execs.inspect(exec_id)["ExitCode"] == 0
    assert "app:x:1000" in await inside(node, "cat /dev/shm/passwd", shared)


def sh(script: str, **fields: object) -> ContainerCreate:
    return ContainerCreate(image="busybox", cmd=("sh", "-c", script), **fields)  # type: ignore[arg-type]


async def output(engine: Engine, ref: str) -> str:
    return "".join([line.data.decode() async for line in engine.streams.logs(ref)])


async def run(engine: Engine, script: str, **fields: object) -> tuple[int, str]:
    """Run a container, and return its exit code and output."""
    container_id = await engine.create(sh(script, **fields))
    await engine.start(container_id)
    async with asyncio.timeout(20):
        code = await engine.wait(container_id)
    return code, await output(engine, container_id)


async def check_oom_report(engine: Engine) -> None:
    events = engine.events.subscribe(since_ns=1)
    code, _ = await run(
        engine, "tail -c 200m /dev/zero | tail", host_config=HostConfig(memory=16 << 20)
    )
    container = engine.list(all=True)[0]
    assert container.oom_killed
    assert code in (0, 137)
    seen = []
    async for event in events:
        seen.append(event)
        if event["Action"] == "die":
            break
    told = [e["Actor"]["Attributes"] for e in seen if e["Action"] == "oom"]
    assert told
    assert told[0]["process"] == "tail"
    if code:
        name, pid = told[-1]["process"], told[-1]["pid"]
        assert container.error == f"out of memory: process {name} (pid {pid}) was killed"
