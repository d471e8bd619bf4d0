"""Runs `shoal-runtime` on a bundle, as a container engine does."""

import json
import os
import select
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.fakes.fake_node import busybox_root
from worker.runtime import cgroups
from worker.runtime.oci import bundle, commands

PARENT = f"shoal-oci-{os.getpid()}"
# `create` must not get pipes: the created container would keep them open, and the test would wait.
SILENT: dict[str, Any] = {
    "stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL,
    "capture_output": False,
}  # fmt: skip


class Tool:
    """Runs `shoal-runtime` with its own root directory and bundles."""

    def __init__(self, base: Path) -> None:
        self.base, self.root = base, base / "root"
        self.pids: list[int] = []
        self.prefix: tuple[str, ...] = ()  # a program that runs shoal-runtime

    def bundle(self, name: str, script: str, **changes: Any) -> Path:
        directory = self.base / name
        directory.mkdir()
        busybox_root(directory / "rootfs")
        config = bundle.example_config()
        config["process"]["args"] = ["sh", "-c", script]
        config["linux"]["cgroupsPath"] = f"/{PARENT}/{name}"
        for path, value in changes.items():
            place: Any = config
            *steps, last = path.split("__")
            for step in steps:
                place = place[step]
            place[last] = value
        (directory / "config.json").write_text(json.dumps(config))
        return directory

    def __call__(self, *words: object, **options: Any) -> "subprocess.CompletedProcess[str]":
        command = [sys.executable, "-I", "-S", commands.__file__, "--root", self.root, *words]
        return subprocess.run(
            [*self.prefix, *map(str, command)],
            **{"capture_output": True, **options}, text=True, timeout=30, check=False,
        )  # fmt: skip

    def state(self, name: str) -> dict[str, Any]:
        state: dict[str, Any] = json.loads(self("state", name).stdout)
        return state


@pytest.fixture
def tool(tmp_path: Path) -> Iterator[Tool]:
    tool = Tool(tmp_path)
    yield tool
    for row in json.loads(tool("list", "-f", "json").stdout):
        tool("delete", "--force", row["id"])
    assert not os.path.exists(f"{cgroups.ROOT}/memory/{PARENT}")


def wait_for_exit(pidfd: int) -> None:
    assert select.select([pidfd], [], [], 10)[0]
    os.close(pidfd)
