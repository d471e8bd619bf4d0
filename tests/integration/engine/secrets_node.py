"""An engine for containers with secrets, and a reader of their output."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.integration.engine.remapped_node import RemappedNode
from tests.support.fakes.fake_node import EngineNode
from worker.engine.model.container import TmpfsFile

KEY = TmpfsFile("/run/secrets/key", 1000, 2000, 0o440)


@pytest.fixture(params=[EngineNode, RemappedNode], ids=["plain", "remapped"])
async def node(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[EngineNode]:
    node: EngineNode = request.param(tmp_path)
    await node.engine.open()
    try:
        yield node
    finally:
        await node.close()
    assert not (node.config.run_dir / "files").exists(), "the tmpfs goes with the last file"


async def printed(node: EngineNode, ref: str) -> str:
    await node.engine.start(ref)
    await node.engine.wait(ref)
    return "".join([line.data.decode() async for line in node.engine.streams.logs(ref)])
