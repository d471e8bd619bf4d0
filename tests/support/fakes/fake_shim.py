"""Runs the real container engine without a kernel.

A fake shim simulates processes in virtual time.
"""

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from common.config import DaemonConfig
from common.errors import Unavailable
from common.model.image import ImageConfig
from tests.support.fakes.fake_node import FakeImages
from tests.support.fakes.memory_proposer import START, LoopClock
from worker.engine.engine import Engine
from worker.network.model import Attachment, Sandbox, SandboxSpec
from worker.runtime.shim_client import ShimError


class Kept:
    """The simulated processes, and how long each one runs. They outlive the daemon."""

    def __init__(self) -> None:
        self.running: dict[str, dict[str, Any]] = {}
        self.ended: dict[str, dict[str, Any]] = {}  # ends that no daemon has recorded yet
        self.starts: list[tuple[float, str]] = []  # time and container id of each start
        # seconds until each container ends, and its exit code; None: containers never end
        self.lifetime: tuple[float, int] | None = None
        self.answer_s = 0.0  # seconds that a start takes
        self.signal_s = 0.0  # seconds that a signal takes
        self.list_s = 0.0  # age in seconds of the list of containers when it arrives
        self._client: FakeShim | None = None

    def connect(self, client: "FakeShim | None") -> None:
        self._client = client

    def start(self, container: str) -> dict[str, Any]:
        loop = asyncio.get_running_loop()
        if container in self.running:
            raise ShimError("it is running already")
        self.starts.append((loop.time(), container))
        entry = {"container": container, "running": True, "pid": 1000 + len(self.starts),
                 "started_ns": _now_ns()}  # fmt: skip
        self.running[container] = entry
        if self.lifetime is not None:
            loop.call_later(self.lifetime[0], self.end, container, self.lifetime[1], entry["pid"])
        return entry

    def end(self, container: str, code: int, pid: int = 0) -> None:
        """End the process of a container, even if no daemon is connected."""
        entry = self.running.get(container)
        if entry is None or pid not in (0, entry["pid"]):
            return
        del self.running[container]
        ended = {**entry, "running": False, "code": code, "finished_ns": _now_ns()}
        self.ended[container] = ended
        self.tell({"event": "exit", **ended})

    def tell(self, event: dict[str, Any]) -> None:
        if self._client is not None:
            self._client.on_event(event)


class FakeShim:
    """Takes the place of ShimClient."""

    connected = True
    shim_pid = 1
    losses = 0

    def __init__(self, kept: Kept, on_event: Callable[[dict[str, Any]], None]) -> None:
        self._kept, self.on_event = kept, on_event

    async def open(self) -> None:
        self._kept.connect(self)

    async def close(self) -> None:
        self._kept.connect(None)

    async def request(
        self, op: str, fds: tuple[int, ...] = (), timeout: float = 30.0, **fields: Any
    ) -> dict[str, Any]:
        await asyncio.sleep(0)
        container = fields.get("container", "")
        if op == "start":
            entry = self._kept.start(container)
            await asyncio.sleep(min(self._kept.answer_s, timeout))
            if self._kept.answer_s > timeout:
                raise Unavailable(f"the container shim did not answer start in {timeout:g} s")
            return entry
        if op == "exec":
            return {"pid": 999}
        if op == "signal":
            await asyncio.sleep(self._kept.signal_s)
            if container not in self._kept.running:
                raise ShimError("it is not running")
        if op == "signal":
            self._kept.end(container, 128 + fields["signal"])
        elif op == "list":
            for entry in [*self._kept.ended.values(), *self._kept.running.values()]:
                self.on_event({"event": "container", **entry})
            await asyncio.sleep(self._kept.list_s)
        elif op == "forget":
            self._kept.ended.pop(container, None)
        return {}


class NoNetworks:
    """Provides sandboxes without a network namespace."""

    def __init__(self) -> None:
        self._open: dict[str, Sandbox] = {}

    async def open_sandbox(
        self, spec: SandboxSpec, early: Callable[[Sandbox], None] | None = None
    ) -> Sandbox:
        self._open[spec.id] = Sandbox(id=spec.id, netns="")
        return self._open[spec.id]

    async def close_sandbox(self, id: str) -> None:
        self._open.pop(id, None)

    def sandboxes(self) -> dict[str, Sandbox]:
        return dict(self._open)

    def inspect(self, name: str) -> dict[str, Any]:
        if name != "bridge":
            raise NotImplementedError(name)
        return {"Name": "bridge", "Id": "b" * 64}

    async def set_attachments(
        self, sandbox_id: str, attachments: tuple[Attachment, ...]
    ) -> Sandbox:
        raise NotImplementedError(sandbox_id)

    async def mark_sandbox_shared(self, sandbox_id: str) -> None:
        pass

    async def renew_resolv_conf(self, sandbox_id: str, write: Callable[[str, str], None]) -> None:
        pass

    async def rename_sandbox(self, sandbox_id: str, name: str) -> None:
        raise NotImplementedError(sandbox_id)

    def check_address(self, network_id: str, address: str) -> None:
        raise NotImplementedError(address)


def fake_engine(base: Path, kept: Kept, monkeypatch: pytest.MonkeyPatch) -> Engine:
    """Return an engine that uses the processes in `kept`.

    A second engine on the same directory acts as that of the next daemon.
    """

    def client(**given: Any) -> FakeShim:
        return FakeShim(kept, given["on_event"])

    monkeypatch.setattr("worker.engine.engine.ShimClient", client)
    groups = base / "cgroup"
    for name in ("memory", "pids", "cpu"):
        (groups / name).mkdir(parents=True, exist_ok=True)
    config = DaemonConfig(state_dir=base / "state", run_dir=base / "run", cgroup_root=groups)
    images = FakeImages()
    images.add("img", (base,), ImageConfig(cmd=("serve",)))
    rng = random.Random(len(kept.starts) + 1)
    return Engine(config=config, images=images, networks=NoNetworks(), clock=LoopClock(), rng=rng)


def _now_ns() -> int:
    return int(START.timestamp() * 1e9) + round(asyncio.get_running_loop().time() * 1e9)
