"""Restarts the daemon while another OCI runtime takes long to start a container."""

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from common.model.container import ContainerCreate, HostConfig
from tests.support.fakes.fake_node import engine_node

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not shutil.which("runc"), reason="runc is missing"),
]


async def test_a_start_that_does_not_end_is_broken_off_and_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrapper, begun = tmp_path / "bin/runc", tmp_path / "begun"
    wrapper.parent.mkdir()
    wrapper.write_text(f"""#!/bin/sh
case "$*" in *" run "*) mkdir {begun} && exec sleep 300;; esac
exec {shutil.which("runc")} "$@"
""")
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{wrapper.parent}:{os.environ['PATH']}")
    async with engine_node(tmp_path) as node:
        host = HostConfig(runtime="runc", network_mode="host")
        body = ContainerCreate(image="busybox", cmd=("sleep", "300"), host_config=host)
        ref = await node.engine.create(body)

        async def restart() -> None:
            while not begun.exists():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await node.restart(orderly=False)

        _, error = await asyncio.gather(node.engine.start(ref), restart(), return_exceptions=True)
        assert error is None
        assert node.engine.find(ref).state == "created"
        await node.engine.start(ref)
        assert node.engine.find(ref).state == "running"
