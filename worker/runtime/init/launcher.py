"""Starts processes in new namespaces, or in those of a running container.

The parent is the shim (the process that starts containers and outlives the daemon), or the
program `shoal-runtime`. Between the fork and the exec, the child runs Python with a copy of the
parent's memory. So it must end with exec or `os._exit`, and never return. It reports failures
through a pipe.
"""

import contextlib
import errno
import os
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from worker.runtime import syscalls as sc
from worker.runtime import userns
from worker.runtime.cgroups import Hierarchy
from worker.runtime.init import container_init
from worker.runtime.init.container_init import StartContext, Stdio
from worker.runtime.plan import ContainerPlan, Process

if TYPE_CHECKING:
    # Imported only for type checks, to save memory: the shim process runs no hooks.
    from worker.runtime.init.oci_hooks import StartGate


class Launcher:
    """Starts the processes of containers.

    A shim process has one launcher, and uses it in a single thread.
    """

    def __init__(self, hierarchy: Hierarchy) -> None:
        self._hierarchy = hierarchy
        self._users = userns.UserNamespaces()
        self._filters: dict[str, bytes] = {}
        self._own_pids = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
        self._child = container_init.ForkedChild(hierarchy)

    @property
    def nofile_limits(self) -> tuple[int, int]:
        """Return the soft and the hard limit of open files that containers have by default."""
        return self._child.open_files

    def start_container(
        self,
        plan: ContainerPlan,
        stdio: Stdio,
        report: int,
        gate: "StartGate | None" = None,
        connected: int = -1,
    ) -> tuple[int, int]:
        """Start a container in its cgroup, which must exist. Return its pid and pidfd.

        The process reports errors through the pipe `report`, which closes when the process executes
        its program. With a `gate`, the pipe closes earlier: when the container is created, and its
        process begins to wait for the start command.

        If `connected` is a pipe, the process waits after its mounts for a byte from this pipe. The
        byte means that the network is ready. -1 means that the process need not wait. Raises
        OSError.
        """
        users = self._users.get(plan.process.mapping)
        others: dict[int, int] = {}
        try:
            for join in plan.joins:
                others[join.kind] = os.open(join.path, os.O_RDONLY | os.O_CLOEXEC)
            stage = StartContext(
                plan=plan,
                filter=self._filter(plan.process),
                stdio=stdio,
                report=report,
                connected=connected,
                network=others.get(sc.CLONE_NEWNET, -1),
                users=users,
                join=self._hierarchy.version == 1,
            )
            return self._fork(stage, others, gate)
        finally:
            for fd in others.values():
                os.close(fd)

    def _fork(
        self, stage: StartContext, others: dict[int, int], gate: "StartGate | None"
    ) -> tuple[int, int]:
        def body() -> None:
            for kind, fd in others.items():
                if kind not in (sc.CLONE_NEWPID, sc.CLONE_NEWNET):
                    sc.setns(fd, kind)
            self._child.init_container(stage, gate)

        flags = stage.plan.namespaces
        if stage.join:
            # The child creates its cgroup namespace later, after it has joined its cgroup.
            flags &= ~sc.CLONE_NEWCGROUP
        into = self._hierarchy.clone_into_cgroup_fd(stage.plan.cgroup)
        try:
            with self._children_in(others.get(sc.CLONE_NEWPID, -1)):
                pid, pidfd = sc.clone3(flags, into)
                if pid == 0:
                    container_init.run_child(stage.report, body)
        finally:
            if into >= 0:
                os.close(into)
        return pid, pidfd

    def run_in_child(self, body: Callable[[], None], report: int) -> tuple[int, int]:
        """Fork a child that calls `body`, and ends unless that executes a program.

        Return the child's pid and pidfd. The child reports errors through the pipe `report`.
        """
        pid, pidfd = sc.clone3(0)
        if pid == 0:
            container_init.run_child(report, body)
        return pid, pidfd

    @contextlib.contextmanager
    def _children_in(self, pids: int) -> Iterator[None]:
        """Within this context, put new children into the pid namespace of the descriptor `pids`.

        With -1, this context has no effect.
        """
        if pids < 0:
            yield
            return
        try:
            sc.setns(pids, sc.CLONE_NEWPID)
            yield
        finally:
            sc.setns(self._own_pids, sc.CLONE_NEWPID)

    def exec_in_container(
        self,
        process: Process,
        container: int,
        cgroup: str,
        stdio: Stdio,
        report: int,
        preserved: int = 0,
    ) -> tuple[int, int]:
        """Start another process in a running container, and return its pid and pidfd.

        `container` is a pidfd of the container's first process. `preserved`: the number of
        descriptors after stderr that the new process inherits.
        """
        filter_ = self._filter(process)
        with self._children_in(container):
            pid, pidfd, join = self._clone_beside(container, cgroup)
            if pid == 0:
                container_init.run_child(
                    report,
                    lambda: self._child.exec_process(
                        process, container, cgroup, stdio, report, filter_, join, preserved
                    ),
                )
        return pid, pidfd

    def _clone_beside(self, container: int, cgroup: str, beside: int = 0) -> tuple[int, int, bool]:
        """Fork into the cgroup of a running container.

        Return the child's pid and pidfd, and whether it still has to join the cgroup. If the
        container has created cgroups with controllers, as systemd does, the kernel refuses new
        processes in the container's top cgroup. The child is then forked into the cgroup of the
        container's first process.
        """
        into = self._hierarchy.clone_into_cgroup_fd(cgroup, beside)
        try:
            return *sc.clone3(0, into), into < 0
        except OSError as error:
            if beside or error.errno not in (errno.EBUSY, errno.EOPNOTSUPP):
                raise
        finally:
            if into >= 0:
                os.close(into)
        return self._clone_beside(container, cgroup, _pid_of(container))

    def _filter(self, process: Process) -> bytes:
        if not process.seccomp:
            return b""
        if process.seccomp not in self._filters:
            with open(process.seccomp, "rb") as file:
                self._filters[process.seccomp] = file.read()
        return self._filters[process.seccomp]


def _pid_of(pidfd: int) -> int:
    """Return the id of a pidfd's process in the caller's pid namespace; -1 if it has ended."""
    with open(f"/proc/self/fdinfo/{pidfd}") as file:
        return next(int(line[4:]) for line in file if line.startswith("Pid:"))
