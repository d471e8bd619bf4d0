"""Defines the data that the shim has about a container: its processes, stdio and record.

The shim is the process that starts containers and outlives the daemon.
"""

import os
from collections.abc import Callable

from worker.runtime import state_file
from worker.runtime.cgroups.slots import OomState
from worker.runtime.init import exec
from worker.runtime.plan import LogSettings
from worker.runtime.shim import oom_events
from worker.runtime.shim import stdio as relay
from worker.runtime.shim.handover import ContainerState, ProcessState


class OperationError(Exception):
    """Raised if the shim process refuses a request of the daemon.

    `code` is the exit code that the daemon reports for a failed start; 0 means none.
    """

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code


class Process:
    """A process whose end the shim process waits for.

    This is a container's first process, an exec, or another OCI runtime that starts a container.
    """

    def __init__(self, pid: int, pidfd: int, report: int = -1) -> None:
        self.pid = pid
        self.pidfd = pidfd
        self.report = report
        self.number = 0  # id of the request that waits for the start of this process
        self.session = 0  # id of the daemon connection that sent the request
        self.failure: exec.StartFailure | None = None
        self.attempts = 0  # how often the shim process has tried to get the process's exit code
        self.mine = True  # False: not a child of this shim process, so another process reaps it

    def export_state(self) -> ProcessState:
        return ProcessState(self.pid, self.pidfd, self.mine)


def restore_process(state: ProcessState) -> Process:
    """Return the process that `state` describes.

    The shim process stored `state` before its code was replaced.
    """
    process = Process(state.pid, state.pidfd)
    process.mine = state.mine
    return process


class Container:
    def __init__(self, identity: str, directory: str, stdio: relay.StdioRelay) -> None:
        self.id = identity
        self.directory = directory
        self.relay = stdio
        self.process: Process | None = None
        self.record: state_file.ProcessRecord | None = None
        self.cgroup = ""
        # How the container's output is stored; None: not at all.
        self.log: LogSettings | None = None
        self.oom: tuple[int, ...] = ()
        # Number of processes killed for lack of memory, as last read.
        self.oom_count = 0
        # How often the shim process will still search the kernel's log for the killed process.
        self.oom_looks = 0
        self.oom_reported = 0  # number of kills that the daemon was told of
        self.oom_state = OomState(at_own_limit=False, waiting=False)  # as last read
        # The process that was last killed for lack of memory.
        self.victim: oom_events.OomVictim | None = None
        self.runtime = ""  # path of the OCI runtime of the container; "": the built-in one
        # `on_end(finish)` is called when the container has ended. It cleans up, and then calls
        # `finish`, which tells the daemon.
        self.on_end: Callable[[Callable[[], None]], None] | None = None
        # Whether the container has its own pid namespace. If so, the kernel kills all processes of
        # the container when the first one ends.
        self.own_pids = True
        self.followed = False
        self.execs: dict[str, Process] = {}

    def export_state(self) -> ContainerState:
        """Return the container's state, for `import_state` after this process's code is replaced.

        The container must have a record.
        """
        assert self.record is not None
        return ContainerState(
            id=self.id,
            record=self.record,
            cgroup=self.cgroup,
            own_pids=self.own_pids,
            stdio=self.relay.export_state(),
            process=self.process.export_state() if self.process is not None else None,
            execs=tuple((name, process.export_state()) for name, process in self.execs.items()),
            log=self.log,
            runtime=self.runtime,
            oom=self.oom,
            oom_count=self.oom_count,
            oom_told=self.oom_reported > 0,
        )

    def import_state(self, state: ContainerState) -> None:
        """Continue with `state`, from before this process's code was replaced.

        The caller must restore the stdio and the log, and follow the container's processes again.
        """
        self.record, self.cgroup, self.own_pids = state.record, state.cgroup, state.own_pids
        self.process = restore_process(state.process) if state.process is not None else None
        self.execs = {name: restore_process(process) for name, process in state.execs}
        self.runtime = state.runtime
        self.oom = state.oom
        self.oom_count = state.oom_count
        self.oom_reported = max(state.oom_count, int(state.oom_told))


class ChildPipes:
    """The descriptors that are needed to start a child process.

    After the fork, `close` closes them in the parent, except those that were passed to `keep_open`.
    """

    def __init__(self) -> None:
        self._fds: list[int] = []
        self.last = -1

    def track_fd(self, fd: int) -> int:
        self._fds.append(fd)
        self.last = fd
        return fd

    def create_pipe(self) -> tuple[int, int]:
        ours, theirs = os.pipe()
        return self.track_fd(ours), self.track_fd(theirs)

    def keep_open(self, fd: int) -> None:
        self._fds.remove(fd)

    def close(self) -> None:
        for fd in self._fds:
            os.close(fd)
