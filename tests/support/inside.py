"""Runs scripts in real containers."""

import asyncio
from pathlib import Path

from common.model.container import ContainerCreate, HostConfig
from tests.support.fakes.fake_node import EngineNode
from worker.runtime.seccomp import default


async def inside(
    node: EngineNode, script: str, host: HostConfig | None = None, **fields: object
) -> str:
    """Run `script` in a container, and return its output and error output."""
    ref = await begin(node, script, host, **fields)
    async with asyncio.timeout(20):
        await node.engine.wait(ref)
    return "".join([line.data.decode() async for line in node.engine.streams.logs(ref)])


async def begin(
    node: EngineNode, script: str, host: HostConfig | None = None, **fields: object
) -> str:
    """Start a container that runs `script`, and return its id."""
    body = ContainerCreate(
        image=str(fields.pop("image", "busybox")),
        cmd=("sh", "-c", script),
        host_config=host or HostConfig(),
        **fields,  # type: ignore[arg-type]
    )
    ref = await node.engine.create(body)
    await node.engine.start(ref)
    return ref


def status(text: str) -> dict[str, str]:
    """Return the fields of /proc/self/status as a dict."""
    pairs = (line.partition(":") for line in text.splitlines())
    return {name: value.strip() for name, _, value in pairs}


def is_expected_exit_code(code: int | None, exited: int) -> bool:
    """Whether `code` is right for a process that ended with `exited` while no shim ran.

    Before Linux 6.15, only the parent process could learn the exit code. Then it may be 255.
    """
    return code == exited or (code == 255 and default.kernel_version() < (6, 15))


def path_through_descriptors(directory: Path) -> str:
    """Create the program `outside` in a directory of the machine.

    Return a variable PATH that finds it if a directory of the same mount is still open.
    """
    (directory / "outside").write_text("#!/bin/echo\n")
    (directory / "outside").chmod(0o755)
    top = next(path for path in directory.parents if path.is_mount())
    way = "../" * 20 + str(directory.relative_to(top))
    return "PATH=" + ":".join(f"/proc/self/fd/{number}/{way}" for number in range(3, 64))
