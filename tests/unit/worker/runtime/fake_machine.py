"""Simulates the cgroup and the kernel log of a container that runs out of memory."""

import contextlib
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

from common import linux_calls
from worker.runtime.cgroups import CgroupV2
from worker.runtime.reactor import Reactor
from worker.runtime.shim import stdio as relay
from worker.runtime.shim.container import Container, Process
from worker.runtime.shim.oom_events import OomLog
from worker.runtime.shim.server import DaemonConnection
from worker.runtime.shim.supervisor import Supervisor
from worker.runtime.shim.unwritten_output import UnwrittenOutput
from worker.runtime.state_file import ProcessRecord

OOM_LINE = (
    "6,812,23595392,-;oom-kill:constraint=CONSTRAINT_MEMCG,nodemask=(null),cpuset=/,"
    "mems_allowed=0,oom_memcg=/{0},task_memcg=/{0},task={1},pid={2},uid=0\n"
)


class Timers(Reactor):
    """Timers that the test runs. They watch no files."""

    def __init__(self) -> None:
        super().__init__()
        self.due: list[Callable[[], None]] = []

    def watch(self, fd: int, events: int, handler: Callable[[int], None]) -> None:
        return None

    def call_later(self, seconds: float, action: Callable[[], None]) -> None:
        self.due.append(action)

    def pass_time(self) -> None:
        while self.due:
            self.due.pop(0)()


class FakeMachine:
    """A container with a fake cgroup directory of version 2, and a fake kernel log."""

    def __init__(self, directory: Path) -> None:
        self.group, self.kmsg = directory / "shoal/c1", directory / "kmsg"
        self.group.mkdir(parents=True)
        self.kmsg.touch()
        self.events(0, 0)
        self.timers, self.sent = Timers(), list[dict[str, Any]]()
        self._server = socket.socket()
        link = DaemonConnection(self.timers, self._server, lambda *_: None, lambda: None)
        link.send = self.sent.append  # type: ignore[assignment, method-assign]
        self.shim = Supervisor(self.timers, CgroupV2(str(directory)), link)
        self.shim._oom_log.close()
        self.shim._oom_log = OomLog(str(self.kmsg))
        stdio = relay.StdioRelay(
            "c1", self.timers, UnwrittenOutput(f"{directory}/output"), lambda: None
        )
        self.container = Container("c1", str(directory), stdio)
        self.container.cgroup = "shoal/c1"
        self.container.process = Process(os.getpid(), linux_calls.pidfd_open(os.getpid()))
        self.container.record = ProcessRecord(os.getpid(), 0, "", 1)
        self.container.oom = (os.open(self.group / "memory.events", os.O_RDONLY),)

    def events(self, limit: int, kills: int) -> None:
        (self.group / "memory.events").write_text(f"max {limit}\noom {kills}\noom_kill {kills}\n")

    def kill(self, name: str, pid: int) -> None:
        with self.kmsg.open("a") as file:
            file.write(OOM_LINE.format("shoal/c1", name, pid))
        self.shim._oom_log._read()  # the kernel returns one record for each read

    def report_kills(self) -> list[tuple[object, object]]:
        """Act as if the cgroup's file of events had changed, and return the reported processes."""
        self.shim._on_oom(self.container)
        self.timers.pass_time()
        return self.reported_kills()

    def reported_kills(self) -> list[tuple[object, object]]:
        found = [(e.get("process"), e.get("pid")) for e in self.sent if e["event"] == "oom"]
        self.sent.clear()
        return found

    def end(self, code: int) -> dict[str, Any]:
        """End the container's first process."""
        process = self.container.process
        assert process is not None
        oom = self.shim.oom_kills(self.container) > 0
        self.shim._finish(self.container, process, code, oom)
        return next(event for event in self.sent if event["event"] == "exit")

    def close(self) -> None:
        self.shim._oom_log.close()
        self.timers._epoll.close()
        self._server.close()
        for fd in self.container.oom:
            with contextlib.suppress(OSError):
                os.close(fd)
