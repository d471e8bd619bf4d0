"""Tests that the code of earlier releases runs with this Python."""

import subprocess
import sys

from lab import release

RUN_A_CHILD = """
import asyncio, sys, common

async def main():
    child = await asyncio.create_subprocess_exec("sh", "-c", "exit 7")
    return await child.wait()

sys.exit(asyncio.run(main()))
"""


def test_asyncio_waits_for_a_child_beside_the_added_calls(tmp_path):
    (tmp_path / "common").mkdir()
    (tmp_path / "common/__init__.py").touch()
    release.add_linux_calls(tmp_path)
    done = subprocess.run([sys.executable, "-c", RUN_A_CHILD], cwd=tmp_path, capture_output=True)
    assert done.returncode == 7, done.stderr.decode()
