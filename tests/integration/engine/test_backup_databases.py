"""Copies the volumes of real databases under writes, and starts a database from each copy.

SHOAL_BACKUPS is the number of copies of each database (default: 2). With SHOAL_BACKUP_PAUSE=0,
the writers are not paused, and the tests can fail. The containers run this computer's programs.
"""

import asyncio
import shutil
from pathlib import Path

import pytest

from common.model.container import HostConfig
from tests.support.backups import databases
from tests.support.backups.databases import BACKUPS, DATABASES, NOBODY, PAUSE_S, SYSTEM
from tests.support.fakes.fake_node import engine_node
from tests.support.inside import begin
from tests.support.lab.matrices import split_cases
from worker.backups.staging import stage_volumes

pytestmark = [pytest.mark.root, pytest.mark.timeout(60 + 30 * BACKUPS)]


@pytest.mark.parametrize("program", split_cases(DATABASES, in_ci=DATABASES.keys() - {"mariadbd"}))
async def test_each_copy_starts_and_has_all_acknowledged_writes(
    tmp_path: Path, program: str
) -> None:
    database, out = DATABASES[program], tmp_path / "out"
    out.mkdir()
    out.chmod(0o777)
    async with engine_node(tmp_path) as node:
        engine = node.engine

        async def run(volume: str, script: str) -> str:
            await engine.volumes.create(volume)
            shutil.chown(engine.volumes.path(volume), NOBODY, NOBODY)
            host = HostConfig(
                binds=(*SYSTEM, f"{volume}:/data", f"{out}:/out"), tmpfs={"/tmp": "mode=1777"}
            )
            return await begin(node, script, host, user=f"{NOBODY}:{NOBODY}")

        async def log(ref: str) -> str:
            return "".join([line.data.decode() async for line in engine.streams.logs(ref)])[-3000:]

        server = await run("data", databases.writing(database))
        written = 0
        for number in range(BACKUPS):
            while (acknowledged := databases.acknowledged(out)) < written + 100:
                assert engine.find(server).has_process, await log(server)
                await asyncio.sleep(0.05)
            await engine.volumes.create("copy")
            async with stage_volumes(engine, ["data"], PAUSE_S) as copy:
                (copy.directory / "data").replace(engine.volumes.path("copy"))
            await engine.pause(server)  # only so that the copy starts sooner
            ref = await run("copy", databases.examining(database))
            assert await engine.wait(ref) == 0, f"copy {number}: {await log(ref)}"
            written = databases.writes_in_copy(database, out)
            assert written >= acknowledged, f"copy {number}"
            await engine.unpause(server)
            await engine.remove(ref)
            await engine.volumes.remove("copy")
