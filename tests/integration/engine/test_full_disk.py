"""Starts containers while the shim process cannot write their records, as on a full disk."""

import os
import shutil
from pathlib import Path

import pytest

from common.errors import ShoalError
from common.model.container import ContainerCreate, HostConfig
from tests.integration.engine.runtime_checks import OTHERS
from tests.support.fakes.fake_node import engine_node

pytestmark = pytest.mark.root


@pytest.mark.parametrize("runtime", ["shoal", *OTHERS])
async def test_a_start_without_a_record_fails_and_harms_no_other_container(
    tmp_path: Path, runtime: str
) -> None:
    async with engine_node(tmp_path) as node:
        host = HostConfig(runtime=runtime, network_mode="host")
        body = ContainerCreate(image="busybox", cmd=("sleep", "100"), host_config=host)
        ref = await node.engine.create(body)
        shim = node.engine.shim_pid
        blocker = node.config.state_dir / "containers" / ref / ".keeper.json"
        blocker.mkdir()  # the shim process cannot write the record to this path
        with pytest.raises(ShoalError, match="cannot write its record"):
            await node.engine.start(ref)
        blocker.rmdir()
        await node.engine.start(ref)
        assert node.engine.find(ref).state == "running"
        assert node.engine.shim_pid == shim


@pytest.mark.parametrize("runtime", OTHERS)
async def test_a_start_fails_if_only_the_record_of_the_running_container_cannot_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, runtime: str
) -> None:
    """The shim stores a first record before it executes the runtime."""
    wrapper = tmp_path / "bin" / runtime
    wrapper.parent.mkdir()
    # From its start on, the shim process cannot replace the record.
    wrapper.write_text(f"""#!/bin/sh
for id; do :; done
case "$*" in *" run "*) mkdir {tmp_path}/state/containers/$id/.keeper.json;; esac
exec {shutil.which(runtime)} "$@"
""")
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{wrapper.parent}:{os.environ['PATH']}")
    async with engine_node(tmp_path) as node:
        host = HostConfig(runtime=runtime, network_mode="host")
        body = ContainerCreate(image="busybox", cmd=("sleep", "100"), host_config=host)
        ref = await node.engine.create(body)
        with pytest.raises(ShoalError, match="cannot write its record"):
            await node.engine.start(ref)
        assert node.engine.find(ref).state == "created"
