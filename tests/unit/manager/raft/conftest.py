"""Keeps the files of Raft logs in memory if possible, because tests write thousands of them."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    memory = Path("/dev/shm")
    directory = tempfile.mkdtemp(dir=memory if memory.is_dir() else tmp_path)
    yield Path(directory)
    shutil.rmtree(directory)
