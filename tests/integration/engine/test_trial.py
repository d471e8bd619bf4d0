"""Tries starts with a user namespace and with another runtime, and then starts for real."""

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from common.errors import Invalid
from common.model.container import ContainerCreate, HostConfig
from lab.api import wait_until
from tests.integration.engine.secrets_node import KEY, node, printed
from tests.support.fakes.fake_node import EngineNode
from worker.engine import start_preflight

__all__ = ["node"]

pytestmark = pytest.mark.root


async def test_a_trial_runs_nothing_and_changes_nothing(node: EngineNode, tmp_path: Path) -> None:
    """Each kind of `node` uses runc, too, if it can."""
    is_plain = type(node) is EngineNode
    for runtime in ("", "runc") if is_plain and shutil.which("runc") else ("",):
        host = HostConfig(runtime=runtime, binds=(f"data{runtime}:/srv",))
        body = ContainerCreate(
            image="busybox",
            cmd=("sh", "-c", "echo ran >> /srv/seed; cat /srv/seed"),
            user="app",
            working_dir="/new",
            host_config=host,
        )
        ref = await node.engine.create(body, owner="task")
        await node.engine.dry_run_start(ref)
        assert "new" not in os.listdir(tmp_path / "state/containers" / ref / "upper")
        assert await printed(node, ref) == "from the imageran\n"
        wrong = ContainerCreate(image="busybox", cmd=("/srv/seed",), host_config=host)
        with pytest.raises(Invalid, match="permission denied"):
            await node.engine.dry_run_start(await node.engine.create(wrong, owner="task"))


async def test_a_trial_that_fails_itself_refuses_nothing(node: EngineNode, caplog) -> None:
    shim = node.engine._shim
    await start_preflight.dry_run_process(shim, {"process": "not an object"}, [])
    assert "cannot try the start of a container" in caplog.text
    pid = node.engine.shim_pid
    children = Path(f"/proc/{pid}/task/{pid}/children")
    await asyncio.to_thread(wait_until, lambda: not children.read_text(), "it is reaped", 30)  # noqa: TID251


async def test_a_trial_creates_no_file_for_a_secret_in_a_bind(node, tmp_path: Path) -> None:
    (tmp_path / "live").mkdir()
    host = HostConfig(binds=(f"{tmp_path}/live:/run/secrets",))
    body = ContainerCreate(image="busybox", cmd=("true",), host_config=host)
    ref = await node.engine.create(body, files=(KEY,), owner="task")
    await node.engine.write_tmpfs_files(ref, [b"sesame"])
    await node.engine.dry_run_start(ref)
    assert os.listdir(tmp_path / "live") == []
