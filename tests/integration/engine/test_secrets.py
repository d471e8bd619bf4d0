"""Tests files that containers get from a manager, and that exist only in memory."""

import contextlib
import os
from pathlib import Path

import pytest

from common.errors import Conflict
from common.model.container import ContainerCreate
from tests.integration.engine.secrets_node import KEY, node, printed
from tests.support.fakes.fake_node import EngineNode
from worker.engine.model.container import TmpfsFile

__all__ = ["node"]

pytestmark = pytest.mark.root
CONFIG = TmpfsFile("/etc/app.conf")
LOOK = (
    "cat /run/secrets/key /etc/app.conf; stat -c '%u %g %a' /run/secrets/key;"
    " grep -c '^tmpfs .*ro' /proc/self/mounts >/dev/null; echo x > /etc/app.conf; echo end"
)


async def create(node: EngineNode, script: str = LOOK) -> str:
    body = ContainerCreate(image="busybox", cmd=("sh", "-c", script))
    return await node.engine.create(body, files=(KEY, CONFIG), owner="task")


def holders(directory: Path, data: bytes) -> set[str]:
    """Return the names of the files below `directory` that contain `data`."""
    found = set()
    for path in directory.rglob("*"):
        # If a file disappears because it is being renamed, it is found under its new name.
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            if path.is_file() and not path.is_symlink() and data in path.read_bytes():
                found.add(path.name)
    return found


async def test_secrets_and_configs_are_read_only_files_with_their_owner(node: EngineNode) -> None:
    ref = await create(node)
    await node.engine.write_tmpfs_files(ref, [b"sesame\n", b"colour=blue\n"])
    text = await printed(node, ref)
    assert text.split("\n")[:3] == ["sesame", "colour=blue", "1000 2000 440"]
    assert "can't create /etc/app.conf" in text
    assert "end" in text.split("\n")
    assert holders(node.config.state_dir, b"sesame") <= {"container.log"}, "in clear on the disk"


async def test_a_container_does_not_start_without_its_secrets(node: EngineNode) -> None:
    """After a reboot, managers send the secrets again."""
    ref = await create(node)
    with pytest.raises(Conflict, match="not on this node yet"):
        await node.engine.start(ref)
    await node.engine.write_tmpfs_files(ref, [b"a", b"b"])
    assert "ab" in await printed(node, ref)


async def test_secrets_are_deleted_with_their_container_not_with_the_daemon(
    node: EngineNode,
) -> None:
    first, second = await create(node), await create(node)
    for ref in (first, second):
        await node.engine.write_tmpfs_files(ref, [b"old", b"b"])
    await node.engine.remove(first)
    root = node.config.run_dir / "files"
    (root / "of-nobody").mkdir()
    await node.restart(orderly=False)
    assert os.listdir(root) == [second]
    await node.engine.write_tmpfs_files(second, [b"new", b"b"])
    assert "newb" in await printed(node, second)


async def test_a_script_in_a_config_can_be_executed(node: EngineNode) -> None:
    script = TmpfsFile("/start.sh", mode=0o555)
    body = ContainerCreate(image="busybox", entrypoint=("/start.sh",), cmd=("now",))
    ref = await node.engine.create(body, files=(script,), owner="task")
    await node.engine.write_tmpfs_files(ref, [b'#!/bin/sh\necho "started $1"\n'])
    assert await printed(node, ref) == "started now\n"
