"""The shim: the process that starts the containers of a daemon, and outlives the daemon.

The shim has one thread, and needs no third-party packages. It holds the stdio of containers,
writes their logs and reaps them. It reports to the daemon through the socket RUN_DIR/keeper.sock,
and continues while no daemon runs. Each container has a directory below CONTAINERS_DIR. The
directory contains the container's config.json, and the record and the log that the shim writes. The
shim exits if no container runs, and the daemon has said goodbye or has been away for some time.

A daemon of a later release makes the shim continue with the code of that release (`renewal.py`).
The files of its old code may be missing by then, so the shim imports all its own modules at its
start.

A request is a JSON object with the members `op` (the operation) and `n` (a number). Its reply has
the same `n`, and either `ok` or `error`. Events have the member `event`. The method `op_…` of each
operation shows the request's other members and its descriptors.
"""

import contextlib
import os
import signal
import socket
import time
from collections.abc import Callable
from typing import Any

from common import linux_calls
from worker.runtime import cgroups, ipc, logfile, oci_plan, state_file
from worker.runtime.cgroups.devices import allow_tun_device
from worker.runtime.init import container_init, launcher, trial
from worker.runtime.init.exec import TRIAL_S
from worker.runtime.plan import ContainerPlan
from worker.runtime.reactor import READ, Reactor
from worker.runtime.shim import renewal, restore
from worker.runtime.shim import stdio as relay
from worker.runtime.shim.container import ChildPipes, Container, OperationError, Process
from worker.runtime.shim.external_runtime import ExternalRuntime
from worker.runtime.shim.handover import ContainerState, ShimState
from worker.runtime.shim.log_compression import LogCompressor
from worker.runtime.shim.server import DaemonConnection
from worker.runtime.shim.supervisor import Supervisor
from worker.runtime.shim.unwritten_output import UnwrittenOutput

# While no daemon is connected, the shim process checks at this interval, in seconds, whether a
# container runs. If none does, it exits.
_LONELY_S = 20.0
_LIST_RETRY_S = 0.01
_LIST_S = 10.0
_BREAK_OFF_S = 5.0  # together less than the daemon waits for an answer
_STRAYS_S = 1.0  # this many seconds after a renewal, reap the children that were killed for it


class Shim:
    """Carries out the daemon's requests.

    The attribute `_link` receives the requests, and `_supervisor` follows the processes.
    """

    def __init__(self, state: ShimState, code: str) -> None:
        """Prepare a shim process. Raises OSError.

        `code` is the version of the shim's code (see `shim_version.py`).
        """
        self._given = state
        self._code = code
        self._run_dir = run_dir = state.run_dir
        self._directory = state.directory
        self._foreign: ExternalRuntime | None = None
        self._hierarchy = hierarchy = cgroups.detect(state.cgroup_root)
        self._launcher = launcher.Launcher(hierarchy)
        self._reactor = Reactor()
        self._packer = LogCompressor(self._reactor)
        server = socket.socket(fileno=state.server)
        self._link = DaemonConnection(self._reactor, server, self._handle, self._on_daemon_gone)
        self._supervisor = Supervisor(self._reactor, hierarchy, self._link)
        self._containers = self._supervisor.containers
        self._unlogged = UnwrittenOutput(f"{run_dir}/keeper.output")
        # Container id -> stdio with clients that have attached before the container's start.
        self._waiting_viewers: dict[str, relay.StdioRelay] = {}
        # Containers with new output that was not reported to the daemon yet.
        self._grown: set[str] = set()
        # Number and session of the last request for a renewal; None if none is in progress.
        self._renewal_asked: tuple[int, int] | None = None

    def adopt_containers(self) -> None:
        """Continue to follow the containers of a shim process that has ended."""
        restore.recover_unlogged_output(self._directory, self._unlogged)
        restore.adopt_all(
            self._directory, self._supervisor, self._new_relay, self._others, self._packer
        )

    def import_state(self, containers: tuple[ContainerState, ...]) -> None:
        """Continue with this process's containers after its code was replaced (`renewal.py`)."""
        if self._given.subreaper:
            self._others()
        for left in containers:
            self._resume(left)
        for seconds in (_STRAYS_S, TRIAL_S + _STRAYS_S):  # a trial of the old code may still run
            self._reactor.call_later(seconds, self._supervisor.reap_orphans)

    def _resume(self, left: ContainerState) -> None:
        container = Container(left.id, f"{self._directory}/{left.id}", self._new_relay(left.id))
        container.import_state(left)
        if left.process is not None:
            restore.open_log(container, left.log, self._packer)
        container.relay.import_state(left.stdio)
        if left.runtime:
            self._others().delete_on_exit(container, left.runtime)
        self._supervisor.resume_tracking(container)

    def run(self) -> None:
        """Serve the daemon until no container runs and no daemon needs this shim process."""
        self._link.open()
        self._reactor.call_later(_LONELY_S, self._check_lonely)
        self._reactor.run(self._after_turn)
        self._supervisor.remove_parent_cgroups()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{self._run_dir}/{ipc.SOCKET}")

    def _handle(self, request: dict[str, Any], fds: list[int]) -> dict[str, Any] | None:
        op = request.get("op", "")
        action: Callable[..., dict[str, Any] | None] | None = getattr(self, f"op_{op}", None)
        if action is None:
            raise OperationError(f"the shim knows no operation {op!r}")
        return action(request, fds)

    def _on_daemon_gone(self) -> None:
        self._supervisor.lift_limits()
        for container in self._containers.values():
            container.followed = False
        self._reactor.call_later(_LONELY_S, self._check_lonely)

    def _after_turn(self) -> None:
        # One event for each line of output would soon fill the queue, which ends the connection.
        if not self._link.has_backlog:
            for identity in self._grown:
                self._link.send({"event": "log", "container": identity})
            self._grown.clear()
        if self._link.left and self._supervisor.is_idle:
            self._reactor.running = False

    def _check_lonely(self) -> None:
        if self._link.connected:
            return
        if self._supervisor.is_idle:
            self._reactor.running = False
        else:
            self._reactor.call_later(_LONELY_S, self._check_lonely)

    # --- the daemon's requests

    def op_hello(self, request: dict[str, Any], fds: list[int]) -> dict[str, Any]:
        return {"pid": os.getpid(), "cgroup": self._hierarchy.version, "code": self._code}

    def op_renew(self, request: dict[str, Any], fds: list[int]) -> None:
        """Replace the code of the shim process.

        `program`: the arguments for the new code. Descriptor: the file to execute. The connection
        closes when the new code begins, and the daemon connects again. There is a reply only if
        this fails: an error that says why the old code continues.
        """
        under_way = self._renewal_asked
        self._renewal_asked = (request["n"], self._link.session)
        if under_way is not None:
            return  # a renewal is already in progress, for a daemon that has disconnected
        program = renewal.Program(os.dup(fds[0]), request["program"])
        renewal.LiveUpgrade(self._reactor, program, self).begin()

    def op_bye(self, request: dict[str, Any], fds: list[int]) -> dict[str, Any]:
        """Note that the daemon stops as planned.

        The shim process then exits as soon as no container runs, unless a daemon connects again.
        """
        self._link.left = True
        return {}

    def op_list(self, request: dict[str, Any], fds: list[int]) -> None:
        """Send a `container` event for each container, and then the reply.

        Containers whose end the daemon has confirmed are left out. If an earlier daemon has started
        a container that is not running yet, the shim process waits up to 10 seconds, because the
        start may still fail. After that, it breaks off the start, because the daemon would take a
        listed process for a container that runs.
        """
        self._list(request["n"], self._link.session, time.monotonic() + _LIST_S)

    def _list(self, number: int, session: int, until: float) -> None:
        if session != self._link.session:
            return
        if self._supervisor.has_pending_starts and time.monotonic() < until + _BREAK_OFF_S:
            if time.monotonic() >= until:
                self._supervisor.abort_pending_starts()
            self._reactor.call_later(_LIST_RETRY_S, lambda: self._list(number, session, until))
            return
        for container in self._containers.values():
            if container.record is not None:
                self._link.send(self._supervisor.state_event("container", container))
        self._link.send({"n": number, "ok": {}})

    def op_start(self, request: dict[str, Any], fds: list[int]) -> None:
        """Start a container.

        `container`: its id. Descriptor, if the network is not ready yet: a pipe (see
        `Launcher.start_container`). The reply comes when the container's process has executed its
        program, and contains `pid` and `started_ns`.
        """
        identity = request["container"]
        present = self._containers.get(identity)
        if present is not None and present.process is not None:
            raise OperationError(f"container {identity} is running already")
        directory = f"{self._directory}/{identity}"
        steps = restore.read_plan(directory)
        self._check_required(steps)
        # A client may have attached before the start.
        stdio = self._waiting_viewers.pop(identity, None) or self._new_relay(identity)
        container = Container(identity, directory, stdio)
        restore.copy_plan_settings(container, steps)
        self._containers[identity] = container
        try:
            self._start(container, steps, request["n"], fds[0] if fds else -1)
        except Exception:
            stdio.drain_output()
            self._supervisor.release_cgroup(container)
            del self._containers[identity]
            raise

    def _check_required(self, steps: ContainerPlan) -> None:
        """Check that the containers whose namespaces this one enters still run.

        The path of such a namespace contains the pid of a container's first process. If that
        container was restarted, its pid is different now. The pids cannot change during this
        request, because the same thread reaps the processes. Raises OperationError.
        """
        processes = [self._running(other).process for other in steps.requires]
        known = {f"/proc/{process.pid}/" for process in processes if process is not None}
        paths = [join.path for join in steps.joins]
        paths += [mount.source for mount in steps.mounts if mount.kind == "shm-of"]
        for path in paths if known else ():
            if "/ns/" in path and not path.startswith(tuple(known)):
                raise OperationError(
                    f"cannot share the namespace {path}: its container has ended or restarted; "
                    "try again"
                )

    def _start(
        self, container: Container, steps: ContainerPlan, number: int, connected: int
    ) -> None:
        self._supervisor.note_cgroup(steps.cgroup)
        restore.open_log(container, steps.log, self._packer)
        ends = ChildPipes()
        try:
            if steps.runtime:
                self._start_foreign(container, steps, number, ends, connected)
                return
            stdio = self._stdio(container, steps, ends)
            report, reported = ends.create_pipe()
            self._hierarchy.create(steps.cgroup, allow_tun_device(steps.resources))
            self._supervisor.watch_oom(container, steps)
            pid, pidfd = self._launcher.start_container(steps, stdio, reported, connected=connected)
            ends.keep_open(report)
        finally:
            ends.close()
        process = Process(pid, pidfd, report)
        process.number, process.session = number, self._link.session
        self._supervisor.track_container(container, process)

    def _start_foreign(
        self,
        container: Container,
        steps: ContainerPlan,
        number: int,
        ends: ChildPipes,
        connected: int,
    ) -> None:
        if steps.process.tty:
            null = ends.track_fd(os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC))
            stdio = container_init.Stdio(null, null, null)
        else:
            stdio = self._stdio(container, steps, ends)
        self._others().start(container, steps, stdio, number, connected)

    def _others(self) -> ExternalRuntime:
        if self._foreign is None:
            self._foreign = ExternalRuntime(
                self._run_dir, self._reactor, self._launcher, self._supervisor, self._link,
                self._take_terminal,
            )  # fmt: skip
        return self._foreign

    def _stdio(
        self, container: Container, steps: ContainerPlan, ends: ChildPipes
    ) -> container_init.Stdio:
        """Create the child's stdio.

        `ends` closes the child's descriptors after the fork. `container.relay` gets the other ends
        of the pipes.
        """
        once = steps.stdin == "once"
        if steps.process.tty:
            null = ends.track_fd(os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC))
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            ends.track_fd(theirs.detach())
            self._reactor.watch(ours.fileno(), READ, lambda _: self._take_terminal(container, ours))
            return container_init.Stdio(null, null, null, ends.last)
        fifos = relay.make_fifos(container.directory)
        for fd in fifos.values():
            ends.track_fd(fd)
        container.relay.connect_outputs(relay.open_fifos(container.directory))
        if steps.stdin:
            theirs_in, ours_in = os.pipe()
            ends.track_fd(theirs_in)
            container.relay.connect_input(ours_in, once)
        else:
            theirs_in = ends.track_fd(os.open("/dev/null", os.O_RDONLY | os.O_CLOEXEC))
        return container_init.Stdio(theirs_in, fifos[logfile.STDOUT], fifos[logfile.STDERR])

    def _take_terminal(self, container: Container, channel: socket.socket) -> None:
        self._reactor.unwatch(channel.fileno())
        _, fds, _, _ = socket.recv_fds(channel, 16, 1)
        channel.close()
        if fds:
            os.set_inheritable(fds[0], False)
            container.relay.connect_terminal(fds[0])

    def op_try(self, request: dict[str, Any], fds: list[int]) -> dict[str, Any]:
        """Begin the trial of a start. Descriptors: the arguments of `trial.dry_run`."""
        question, report = fds
        _, pidfd = self._launcher.run_in_child(lambda: trial.dry_run(question, report), report)
        self._reactor.reap(pidfd)
        return {}

    def op_exec(self, request: dict[str, Any], fds: list[int]) -> None:
        """Start another process in a container.

        `container`, `exec`: their ids. `process`, `notes`: the members `process` and `annotations`
        of an OCI configuration. Descriptors: stdin, stdout and stderr, or one socket to which the
        master of a new terminal is sent. Reply: `pid`.
        """
        container = self._running(request["container"])
        assert container.process is not None
        if container.process.report >= 0:  # its root may still be that of the machine
            raise OperationError(f"container {container.id} is still starting; try again")
        if container.process.failure is not None or container.process.pidfd < 0:
            raise OperationError(f"container {container.id} is not running")
        steps = oci_plan.plan_process(request["process"], request.get("notes") or {})
        ends = ChildPipes()
        try:
            if steps.tty:
                null = ends.track_fd(os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC))
                stdio = container_init.Stdio(null, null, null, fds[0])
            else:
                stdio = container_init.Stdio(*fds[:3])
            report, reported = ends.create_pipe()
            pid, pidfd = self._launcher.exec_in_container(
                steps, container.process.pidfd, container.cgroup, stdio, reported
            )
            ends.keep_open(report)
        finally:
            ends.close()
        process = Process(pid, pidfd, report)
        process.number, process.session = request["n"], self._link.session
        self._supervisor.track_exec(container, request["exec"], process)

    def op_signal(self, request: dict[str, Any], fds: list[int]) -> dict[str, Any]:
        """Send a signal to a container's first process, or to an exec.

        `container`, `exec`: their ids. `signal`: its number.
        """
        container = self._running(request["container"])
        process = container.process
        if name := request.get("exec"):
            process = container.execs.get(name)
        if process is None:
            raise OperationError(f"exec {name} is not running")
        if process.pidfd < 0:
            return {}  # the container has ended, and its runtime is deleting it
        try:
            linux_calls.pidfd_send_signal(process.pidfd, request["signal"])
        except ProcessLookupError:
            pass
        except PermissionError:
            if name or request["signal"] != signal.SIGKILL:
                raise
            # No security profile can refuse `cgroup.kill`. It is not the first choice, because
            # some kernels then also kill each process that is later cloned into that cgroup.
            self._supervisor.kill_all(container)
        return {}

    def op_attach(self, request: dict[str, Any], fds: list[int]) -> dict[str, Any]:
        """Attach a client to a container's stdio, also before the container's start.

        `container`: its id. `stdin`: whether the client can send input. `streams`: the output
        streams that the client gets. Descriptor: a socket of the type SOCK_SEQPACKET.
        """
        identity = request["container"]
        container = self._containers.get(identity)
        connection = socket.socket(fileno=os.dup(fds[0]))
        connection.setblocking(False)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 19)
        if container is not None and container.process is not None:
            stdio = container.relay
        else:
            left = [name for name, r in self._waiting_viewers.items() if not r.client_count]
            for name in left:
                del self._waiting_viewers[name]
            stdio = self._waiting_viewers.setdefault(identity, self._new_relay(identity))
            stdio.pause_input()
        stdio.attach(connection, frozenset(request["streams"]), bool(request.get("stdin")))
        return {}

    def op_resize(self, request: dict[str, Any], fds: list[int]) -> dict[str, Any]:
        self._running(request["container"]).relay.resize(request["rows"], request["columns"])
        return {}

    def op_follow(self, request: dict[str, Any], fds: list[int]) -> dict[str, Any]:
        """Begin or stop sending `log` events when a container's log grows.

        `container`: its id. `on`: whether to send them.
        """
        container = self._containers.get(request["container"])
        if container is not None:
            container.followed = bool(request["on"])
        return {}

    def op_forget(self, request: dict[str, Any], fds: list[int]) -> dict[str, Any]:
        """Forget a container, because the daemon has recorded its end.

        `container`: its id. `removed`: whether the container was removed.
        """
        identity = request["container"]
        container = self._containers.get(identity)
        if container is not None and container.process is None:
            del self._containers[identity]
            state_file.delete(container.directory)
        if request.get("removed") and (stdio := self._waiting_viewers.pop(identity, None)):
            stdio.drain_output()
        return {}

    def _running(self, identity: str) -> Container:
        container = self._containers.get(identity)
        if container is None or container.process is None:
            raise OperationError(f"container {identity} is not running")
        return container

    def _new_relay(self, identity: str) -> relay.StdioRelay:
        return relay.StdioRelay(
            identity, self._reactor, self._unlogged, lambda: self._on_output(identity)
        )

    def _on_output(self, identity: str) -> None:
        container = self._containers.get(identity)
        if container is not None and container.followed:
            self._grown.add(identity)

    # --- the methods of `renewal.Upgradable`

    def can_upgrade(self) -> bool:
        """Whether the shim process can change to the newly installed code now.

        It cannot while a container or an exec is being started, while a cleanup is in progress, or
        if another daemon has connected since the renewal was requested.
        """
        assert self._renewal_asked is not None
        expected = not self._link.connected or self._link.session == self._renewal_asked[1]
        return (
            expected
            and self._supervisor.is_quiescent
            and not (self._foreign and self._foreign.is_deleting)
        )

    def prepare_for_upgrade(self) -> None:
        self._packer.interrupt()

    def report_upgrade_refused(self, reason: str) -> None:
        assert self._renewal_asked is not None
        number, session = self._renewal_asked
        self._renewal_asked = None
        if session == self._link.session:
            self._link.send_error(number, reason, 0)

    def export_state(self) -> ShimState:
        known = self._containers.values()
        return self._given._replace(
            open_files=self._launcher.nofile_limits[0],
            subreaper=self._foreign is not None,
            containers=tuple(c.export_state() for c in known if c.record is not None),
        )
