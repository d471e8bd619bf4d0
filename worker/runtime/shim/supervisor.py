"""Follows the processes of containers from their start to their end, and cleans up after them.

The shim (the process that starts containers and outlives the daemon) uses this module.
"""

import contextlib
import gc
import os
import signal
import time
from collections.abc import Callable, Collection
from typing import Any

from common import linux_calls
from worker.runtime import cgroups, state_file
from worker.runtime.cgroups.slots import MemoryController, OomState, own_slot, parents_of, slot_of
from worker.runtime.init import exec
from worker.runtime.plan import ContainerPlan
from worker.runtime.reactor import READ, URGENT, Reactor
from worker.runtime.shim.container import Container, Process
from worker.runtime.shim.oom_events import OomLog, OomVictim
from worker.runtime.shim.server import DaemonConnection

_REAP_RETRY_S = 0.02
_REAP_ATTEMPTS = 50
_ENDS_TO_COLLECT = 32
# Seconds between two searches for killed processes in the kernel's log. One search is not enough,
# because the kernel first reports the lack of memory, and then kills a process.
_OOM_LOOK_S = 0.01
_OOM_LOOKS = 20
_UNNAMED_MAX = 100  # events at once, so that they cannot fill the daemon's queue
_KILLED = 137
_REMOVE_RETRY_S = 0.02
_REMOVE_ATTEMPTS = 100


class Supervisor:
    """Follows the processes of containers.

    `containers` has all containers that run, and those whose end the daemon has not confirmed yet.
    """

    def __init__(
        self, reactor: Reactor, hierarchy: cgroups.Hierarchy, link: DaemonConnection
    ) -> None:
        self._reactor = reactor
        self._hierarchy = hierarchy
        self._link = link
        self.containers: dict[str, Container] = {}
        self._memory = MemoryController(hierarchy)
        self._parents: set[str] = set()  # of the containers' cgroups, or of their slots
        self._shared_slots: set[str] = set()
        self._boot_id = state_file.boot_id()
        self._ends = 0  # number of processes that have ended
        self._oom_log = OomLog()
        self._leaving: set[str] = set()  # cgroups to remove, which some processes have not left yet
        # Paths of existing cgroups, by container id; read at the first use.
        self._cgroups: dict[str, str] | None = None

    @property
    def is_idle(self) -> bool:
        running = any(container.process is not None for container in self.containers.values())
        return not running and not self._leaving

    @property
    def has_pending_starts(self) -> bool:
        """Whether a start of a container is in progress."""
        processes = [c.process for c in self.containers.values() if c.process is not None]
        return any(p.report >= 0 or p.failure is not None for p in processes)

    @property
    def is_quiescent(self) -> bool:
        """Whether no container or exec is being started, and no cgroup is waiting to be removed."""
        execs = [p for container in self.containers.values() for p in container.execs.values()]
        return not (self.has_pending_starts or self._leaving or any(p.report >= 0 for p in execs))

    # --- the start of processes

    def track_container(self, container: Container, process: Process) -> None:
        """Follow a container's first process, and store its record.

        If the record cannot be written, the process is killed. Without a record, a later shim
        process might not find the container.
        """
        container.process = process
        self.watch_process(container, process)
        container.record = state_file.ProcessRecord(process.pid, 0, self._boot_id, time.time_ns())
        try:
            born = state_file.process_start_ticks(process.pid)
            container.record = container.record._replace(start_time=born)
            state_file.save(container.directory, container.record)
        except OSError as error:
            process.failure = exec.StartFailure(128, f"cannot write its record: {error.strerror}")
            linux_calls.pidfd_send_signal(process.pidfd, signal.SIGKILL)

    def abort_pending_starts(self) -> None:
        """Let the starts fail that an earlier daemon has asked for."""
        for container in self.containers.values():
            process = container.process
            if (
                process is not None
                and process.report >= 0
                and process.session != self._link.session
            ):
                process.failure = exec.StartFailure(
                    128, "the daemon has restarted during the start"
                )
                linux_calls.pidfd_send_signal(process.pidfd, signal.SIGKILL)

    def watch_process(self, container: Container, process: Process) -> None:
        if process.report >= 0:
            self._reactor.watch(process.report, READ, lambda _: self._started(container))
        self._reactor.watch(process.pidfd, READ, lambda _: self._ended(container))

    def track_exec(self, container: Container, name: str, process: Process) -> None:
        container.execs[name] = process
        self._reactor.watch(process.report, READ, lambda _: self._exec_started(container, name))
        self._follow_exec(container, name)

    def _follow_exec(self, container: Container, name: str) -> None:
        pidfd = container.execs[name].pidfd
        self._reactor.watch(pidfd, READ, lambda _: self._exec_ended(container, name))

    def resume_tracking(self, container: Container) -> None:
        """Follow a container again, after the shim process has renewed its code."""
        self.containers[container.id] = container
        if container.cgroup:
            self.note_cgroup(container.cgroup)
        if container.oom:
            self._follow_oom(container)
        for name in container.execs:
            self._follow_exec(container, name)
        if container.process is not None:
            self.watch_process(container, container.process)

    def watch_oom(self, container: Container, steps: ContainerPlan) -> None:
        if (steps.resources.get("memory") or {}).get("limit"):
            container.oom = self._hierarchy.watch_oom(steps.cgroup)
        else:  # it also reports kills at the limit of its slot, or of the machine
            with contextlib.suppress(OSError):  # the memory controller may be off
                container.oom = self._hierarchy.watch_oom(steps.cgroup)
        if container.oom:
            container.oom_count = container.oom_reported = self.oom_kills(container)
            self._follow_oom(container)

    def _follow_oom(self, container: Container) -> None:
        events = READ if self._hierarchy.version == 1 else URGENT
        self._reactor.watch(container.oom[0], events, lambda _: self._on_oom(container))

    def _started(self, container: Container) -> None:
        """Read whether the first process has executed its program. If so, tell the daemon."""
        process = container.process
        assert process is not None
        if self._has_started(process) and process.session == self._link.session:
            self._link.send({"n": process.number, "ok": self.state_event("started", container)})

    def _has_started(self, process: Process) -> bool:
        """Read the report of a new process, and return whether the process has started.

        After a failure, the daemon gets the error only when the process is reaped, so that the
        process cannot disturb the next start.
        """
        self._reactor.unwatch(process.report)
        text = os.read(process.report, 4096)
        os.close(process.report)
        process.report = -1
        process.failure = process.failure or exec.parse_failure(text)
        return process.failure is None

    # --- the end of processes

    def _ended(self, container: Container) -> None:
        process = container.process
        assert process is not None
        if process.report >= 0:
            self._started(container)
        name = self._name(container, process)
        try:
            code = self._reap(process, container.record)
            if code is None and process.mine:
                return
        except ChildProcessError:  # the process's parent is still the runtime that started it
            code = None
        if code is None and self._retry_reap(process, lambda: self._ended(container)):
            return
        self._close(process)
        kills = self.oom_kills(container)  # before `on_end`, where a runtime removes the cgroup
        container.oom_count = kills
        oom = kills > 0
        # A shell exits with the same code if its child was killed, which is then already reported.
        if code == _KILLED and name and kills > container.oom_reported:
            container.victim = OomVictim(name, process.pid)
        if oom:
            self._oom_state(container)
        if container.on_end is not None:
            container.on_end(lambda: self._finish(container, process, code, oom))
        else:
            self._finish(container, process, code, oom)

    def _finish(self, container: Container, process: Process, code: int | None, oom: bool) -> None:
        container.process = None
        if not container.own_pids:
            self.kill_all(container)
        container.relay.drain_output()
        self._tell_last_kills(container, oom, process.pid)
        self.release_cgroup(container)
        if process.failure is not None:
            self._start_failed(container, process.failure, process)
            return
        assert container.record is not None
        container.record = container.record._replace(
            finished_ns=time.time_ns(), exit_code=code, oom_killed=oom
        )
        if oom and container.victim is not None:
            killed = container.victim
            container.record = container.record._replace(
                oom_process=killed.name, oom_pid=killed.pid
            )
        with contextlib.suppress(OSError):  # if the disk is full, the end is still reported
            state_file.save(container.directory, container.record)
        self._link.send(self.state_event("exit", container))

    def _start_failed(
        self, container: Container, failure: exec.StartFailure, process: Process
    ) -> None:
        state_file.delete(container.directory)
        del self.containers[container.id]
        if process.session == self._link.session:
            self._link.send_error(process.number, failure.message, failure.code)
        elif container.record is not None:  # a later daemon may believe that the container runs
            container.record = container.record._replace(
                finished_ns=time.time_ns(), exit_code=failure.code
            )
            self._link.send(self.state_event("exit", container))

    def _reap(self, process: Process, kept: state_file.ProcessRecord | None = None) -> int | None:
        """Reap a process, and return its exit code; None if the code is not known (yet).

        If a signal has killed the process, the code is 128 plus the signal's number. Raises
        ChildProcessError if the runtime that started the process is still its parent.
        """
        if process.mine:
            pid, status = os.waitpid(process.pid, os.WNOHANG)
            if pid == 0:
                return None
        else:
            known = state_file.non_child_exit_status(process.pidfd, kept)
            if known is None:
                return None
            status = known
        code = os.waitstatus_to_exitcode(status)
        return code if code >= 0 else 128 - code

    def _retry_reap(self, process: Process, again: Callable[[], None]) -> bool:
        """Call `again` soon, to reap the process then. Return False after too many attempts.

        This is needed in two cases. The process may have another parent, which is just reaping it.
        Or another runtime has started the process, which becomes a child of the shim process a
        little later.
        """
        process.attempts += 1
        if process.attempts > _REAP_ATTEMPTS:
            return False
        self._reactor.unwatch(process.pidfd)
        self._reactor.call_later(_REAP_RETRY_S, again)
        return True

    def reap_orphans(self, others: Collection[int] = ()) -> None:
        """Reap dead children that belong to no container, except those with a pid in `others`."""
        known = set(others)
        for container in self.containers.values():
            processes = [container.process, *container.execs.values()]
            known |= {process.pid for process in processes if process is not None}
        with contextlib.suppress(ChildProcessError):
            options = os.WEXITED | os.WNOHANG | os.WNOWAIT
            while (found := os.waitid(os.P_ALL, 0, options)) and found.si_pid not in known:
                os.waitpid(found.si_pid, os.WNOHANG)

    def _close(self, process: Process) -> None:
        self._reactor.unwatch(process.pidfd)
        os.close(process.pidfd)
        process.pidfd = -1
        self._ends += 1
        if self._ends % _ENDS_TO_COLLECT == 0:
            # Automatic garbage collection is off, because it would write to many memory pages in
            # every child.
            gc.collect()

    def _exec_started(self, container: Container, name: str) -> None:
        process = container.execs[name]
        if self._has_started(process) and process.session == self._link.session:
            self._link.send({"n": process.number, "ok": {"pid": process.pid}})

    def _exec_ended(self, container: Container, name: str) -> None:
        process = container.execs[name]
        if process.report >= 0:
            self._exec_started(container, name)
        code = self._reap(process)
        if code is None:
            return
        self._close(process)
        del container.execs[name]
        if process.failure is not None:
            if process.session == self._link.session:
                self._link.send_error(process.number, process.failure.message, process.failure.code)
            return
        self._link.send({"event": "exec", "container": container.id, "exec": name, "code": code})

    def state_event(self, event: str, container: Container) -> dict[str, Any]:
        """Return the event that tells the daemon about the container's state."""
        assert container.record is not None
        kept = container.record
        return {
            "event": event,
            "container": container.id,
            "running": container.process is not None,
            "pid": kept.pid,
            "started_ns": kept.started_ns,
            "finished_ns": kept.finished_ns,
            "code": kept.exit_code,
            "oom": kept.oom_killed,
            "oom_process": kept.oom_process,
            "oom_pid": kept.oom_pid,
        }

    # --- the container's cgroup

    def _on_oom(self, container: Container) -> None:
        if self._hierarchy.version == 1:
            with contextlib.suppress(BlockingIOError):
                os.eventfd_read(container.oom[0])
        else:
            try:
                os.pread(container.oom[0], 4096, 0)
            except OSError:  # another runtime has just removed the cgroup
                self._reactor.unwatch(container.oom[0])
                return
            kills, known = self.oom_kills(container), container.oom_count
            container.oom_count = kills
            if kills <= known:
                return  # memory.events also changes if the limit was reached without a kill
        if container.oom_looks == 0:
            container.oom_looks = _OOM_LOOKS
            self._look_for_kills(container)

    def _look_for_kills(self, container: Container) -> None:
        """Tell the daemon which processes were killed for lack of memory.

        If no such process is found after several searches, tell the daemon only that memory ran
        out.
        """
        if container.process is None or container.oom_looks == 0:
            return
        self._tell_kills(container)
        container.oom_looks -= 1
        if container.oom_looks:
            self._reactor.call_later(_OOM_LOOK_S, lambda: self._look_for_kills(container))
        else:
            self._tell_unnamed_kills(container)

    def _tell_unnamed_kills(self, container: Container, suspect: OomVictim | None = None) -> None:
        """Report the kills that the cgroup has counted, but the kernel's log has left out.

        The counter decides, because version 1 also notifies the neighbors of the victim.
        """
        container.oom_count = max(container.oom_count, self.oom_kills(container))
        self._tell_kills(container)
        missing = container.oom_count - container.oom_reported
        for number in range(min(missing, _UNNAMED_MAX)):
            self._tell_oom(container, None if number else suspect)
        if container.oom_count == 0 and self._oom_state(container).waiting:
            self._tell_oom(container, None)
        if missing > 0 or container.oom_count == 0:
            container.oom_reported = container.oom_count

    def _oom_state(self, container: Container) -> OomState:
        """Return the cgroup's state, or the last one if a runtime has removed the cgroup."""
        with contextlib.suppress(OSError):
            container.oom_state = self._memory.oom_state(container.cgroup)
        return container.oom_state

    def _tell_kills(self, container: Container) -> None:
        for killed in self._oom_log.take_victims(container.cgroup):
            container.victim = killed
            self._tell_oom(container, killed)

    def _tell_last_kills(self, container: Container, oom: bool, first_pid: int) -> None:
        """Tell the daemon about the last kills in a container that has ended.

        The kernel's log may not show which process was killed. In this case, report the container's
        first process if it was killed, or else only that memory ran out.
        """
        if oom or container.oom_looks:
            is_first = container.victim is not None and container.victim.pid == first_pid
            self._tell_unnamed_kills(container, container.victim if is_first else None)
        container.oom_looks = 0

    def _tell_oom(self, container: Container, killed: OomVictim | None) -> None:
        container.oom_reported += 1
        who = {"process": killed.name, "pid": killed.pid} if killed is not None else {}
        cause = {"own_limit": self._oom_state(container).at_own_limit}
        self._link.send({"event": "oom", "container": container.id, **who, **cause})

    def _name(self, container: Container, process: Process) -> str:
        """Return the name of a process that has ended; "" if it is unknown.

        The name is needed if the process was killed for lack of memory. It cannot be read after the
        process is reaped.
        """
        if container.oom:
            with (
                contextlib.suppress(OSError),
                open(f"/proc/{process.pid}/comm", errors="replace") as file,
            ):
                return file.read().rstrip("\n")
        return ""

    def pids(self, container: Container) -> list[int]:
        if container.cgroup:  # an empty path would mean the machine's top cgroup
            with contextlib.suppress(OSError):
                return self._hierarchy.pids(container.cgroup)
        return []

    def find_cgroup(self, container: Container) -> str:
        """Return the path of the container's cgroup, without reading the container's configuration.

        "" means that the container had no cgroup when the shim process started.
        """
        if self._cgroups is None:
            self._cgroups = self._hierarchy.paths()
        return self._cgroups.get(container.id, "")

    def container_has_pid(self, container: Container, pid: int) -> bool:
        return pid in self.pids(container)

    def kill_all(self, container: Container) -> None:
        """Kill every process in the container's cgroup."""
        if container.cgroup:
            with contextlib.suppress(OSError):
                self._hierarchy.kill(container.cgroup)

    def oom_kills(self, container: Container) -> int:
        with contextlib.suppress(OSError):
            return self._hierarchy.oom_kills(container.cgroup)
        return 0

    def release_cgroup(self, container: Container) -> None:
        for fd in container.oom:
            self._reactor.unwatch(fd)
            os.close(fd)
        container.oom = ()
        if container.cgroup:
            self._remove_cgroup(container.cgroup, container.id)

    def _remove_cgroup(self, path: str, identity: str, attempts: int = _REMOVE_ATTEMPTS) -> None:
        """Remove a cgroup. If dead processes are still in it, try again a little later."""
        self._leaving.discard(path)
        again = self.containers.get(identity)
        if again is not None and again.process is not None:
            return  # the container was started again, in the same cgroup
        try:
            gone = self._hierarchy.remove(own_slot(path) or path)
        except OSError:  # descriptors may be free again in a moment
            gone = False
        if not gone and attempts:
            left = attempts - 1
            self._leaving.add(path)
            self._reactor.call_later(
                _REMOVE_RETRY_S, lambda: self._remove_cgroup(path, identity, left)
            )

    def note_cgroup(self, path: str) -> None:
        """Remember the cgroups above a container's, to clean them up later."""
        if slot_of(path) and not own_slot(path):
            self._shared_slots.add(slot_of(path))
        self._parents.update(parents_of(path))

    def lift_limits(self) -> None:
        """Remove the limits of the memory guard, because nobody keeps them up to date now."""
        slots = {slot_of(container.cgroup) for container in self.containers.values()}
        for slot in filter(None, slots | self._shared_slots):
            self._memory.lift(slot)

    def remove_parent_cgroups(self) -> None:
        for slot in self._shared_slots:
            with contextlib.suppress(OSError):
                self._hierarchy.remove(slot)
        for parent in sorted(self._parents, reverse=True):  # children first
            self._hierarchy.remove_unused_parent(parent)
