"""Starts containers through another OCI runtime (`--runtime crun`), and follows them.

The shim (the process that starts containers and outlives the daemon) forks a child. The child
mounts the container's root in its own mount namespace, so that the mount is not visible on the
machine. Then it executes the runtime, which starts the container and exits. The shim is a
subreaper, so the container's first process now becomes a child of the shim. The shim follows
this process as in all other containers. Execs are started by the built-in runtime.
"""

import contextlib
import json
import os
import signal
import socket
import time
from collections.abc import Callable
from typing import Any

from common import linux_calls
from worker.runtime import state_file, user_lookup
from worker.runtime import syscalls as sc
from worker.runtime.init import container_init, exec, mounts, process_setup
from worker.runtime.init import launcher as launch
from worker.runtime.oci_plan import PREFIX, parse_environment
from worker.runtime.plan import ContainerPlan
from worker.runtime.reactor import READ, Reactor
from worker.runtime.shim import external_mounts
from worker.runtime.shim.container import ChildPipes, Container, Process
from worker.runtime.shim.server import DaemonConnection
from worker.runtime.shim.supervisor import Supervisor

DIRECTORY = "oci"  # directory in the container's directory, for the bundle and the runtime's files
_PID, _LOG, _CONFIG = "pid", "log", "config.json"
_STRAYS_S = 5.0
_VERSION = "1.0.2"
_NOFILE = "RLIMIT_NOFILE"


def standard_oci_config(
    config: dict[str, Any],
    account: user_lookup.ResolvedUser,
    available: list[str],
    open_files: tuple[int, int],
) -> dict[str, Any]:
    """Return `config` in a form that all OCI runtimes accept. Does no I/O.

    Shoal's annotations are removed, and so are capabilities that are not in `available`. The user
    is written as a number. If the container has no limit of open files, it gets the limit
    `open_files`, because it would otherwise inherit the higher limit of the shim process.
    """
    mounts = [
        mount | {"options": [word for word in mount.get("options") or () if word != "idmap"]}
        for mount in config.get("mounts") or ()
    ]
    process, linux = dict(config["process"]), dict(config.get("linux") or {})
    process["user"] = {
        "uid": account.uid,
        "gid": account.gid,
        "additionalGids": list(account.groups),
    }
    variables = parse_environment(process.get("env") or ())
    variables["HOME"] = variables.get("HOME") or account.home
    process["env"] = [f"{name}={value}" for name, value in variables.items()]
    held = process.get("capabilities") or {}
    process["capabilities"] = {
        kind: [name for name in names if name in available] for kind, names in held.items()
    }
    limits = list(process.get("rlimits") or ())
    if all(limit["type"] != _NOFILE for limit in limits):
        soft, hard = open_files
        limits.append({"type": _NOFILE, "soft": soft, "hard": hard})
    # In `config`, -1 means no limit. Other runtimes accept only unsigned numbers.
    process["rlimits"] = [
        limit | {key: limit[key] % (1 << 64) for key in ("soft", "hard")} for limit in limits
    ]
    if process.get("oomScoreAdj") is None:
        process.pop("oomScoreAdj", None)
    resources = linux.get("resources") or {}
    everything = {"allow": True, "access": "rwm"}  # without rules, other runtimes deny all devices
    linux["resources"] = resources | {"devices": resources.get("devices") or [everything]}
    if ((resources.get("pids") or {}).get("limit") or 0) < 0:
        del linux["resources"]["pids"]  # without a limit, as in a new cgroup; crun refuses -1
    linux["cgroupsPath"] = "/" + linux["cgroupsPath"].strip("/")
    plain = {key: value for key, value in config.items() if key != "hostname" or value}
    # Some runtimes do not know this field, because it is newer than OCI version 1.0.2.
    if domain := plain.pop("domainname", None):
        linux["sysctl"] = {"kernel.domainname": domain} | (linux.get("sysctl") or {})
    notes = config.get("annotations") or {}
    plain["annotations"] = {k: v for k, v in notes.items() if not k.startswith(PREFIX)}
    return plain | {"ociVersion": _VERSION, "mounts": mounts, "process": process, "linux": linux}


def parse_runtime_error(log: str) -> exec.StartFailure:
    """Return the error in a runtime's log, with Docker's exit code for it. Does no I/O."""
    messages = []
    for line in log.splitlines():
        with contextlib.suppress(ValueError, RecursionError):
            entry = json.loads(line)
            if isinstance(entry, dict) and entry.get("level") in ("error", "fatal"):
                messages.append(str(entry.get("msg")))
    text = messages[-1] if messages else log.strip()[-500:] or "the runtime gave no reason"
    lower = text.lower()
    code = 128
    if "executable file not found" in lower or "no such file or directory" in lower:
        code = 127
    elif any(
        words in lower for words in ("permission denied", "is a directory", "open executable")
    ):
        code = 126
    return exec.StartFailure(code, text)


class ExternalRuntime:
    """Starts and deletes containers of other runtimes."""

    def __init__(
        self,
        run_dir: str,
        reactor: Reactor,
        launcher: launch.Launcher,
        supervisor: Supervisor,
        link: DaemonConnection,
        take_terminal: Callable[[Container, socket.socket], None],
    ) -> None:
        self._take_terminal = take_terminal
        # Container id -> socket that receives the container's terminal during the start.
        self._consoles: dict[str, socket.socket] = {}
        self._run_dir = run_dir
        self._reactor = reactor
        self._launcher = launcher
        self._supervisor = supervisor
        self._link = link
        self._tools: dict[int, int] = {}  # pid -> pidfd of runtimes that are deleting a container
        sc.prctl(sc.PR_SET_CHILD_SUBREAPER, 1)
        reactor.call_later(_STRAYS_S, self._reap_strays)

    @property
    def is_deleting(self) -> bool:
        """Whether a runtime is deleting a container."""
        return bool(self._tools)

    def start(
        self,
        container: Container,
        steps: ContainerPlan,
        stdio: container_init.Stdio,
        number: int,
        connected: int,
    ) -> None:
        """Start a container through its runtime.

        The runtime is executed when the container's network is ready. The pipe `connected` reports
        this; -1 means that the network is ready already. When the runtime has ended, the shim
        process answers the request `number`.
        """
        directory = f"{container.directory}/{DIRECTORY}"
        _remove(directory)
        os.mkdir(directory, 0o700)
        self._delete_state(container.id, steps.runtime)
        console = self._listen(container) if steps.process.tty else ""
        ends = ChildPipes()
        try:
            command = self._command(steps.runtime, container.id, directory, console)
            report, reported = ends.create_pipe()
            shim, files = os.getpid(), self._launcher.nofile_limits
            pid, pidfd = self._launcher.run_in_child(
                lambda: _execute_runtime(
                    container.directory, steps, stdio, command, connected, shim, files
                ),
                reported,
            )
            ends.keep_open(report)
        except BaseException:
            self._close_console(container)
            raise
        finally:
            ends.close()
        starter = Process(pid, pidfd, report)
        starter.number, starter.session = number, self._link.session
        container.process = starter
        self._reactor.watch(pidfd, READ, lambda _: self._done(container, steps))
        # If this shim process is killed, the next one uses this record to look for the container.
        try:
            born = state_file.process_start_ticks(pid)
            begun = state_file.ProcessRecord(pid, born, state_file.boot_id(), time.time_ns())
            state_file.save(container.directory, begun)
        except OSError as error:
            starter.failure = exec.StartFailure(128, f"cannot write its record: {error.strerror}")
            linux_calls.pidfd_send_signal(pidfd, signal.SIGKILL)

    def _listen(self, container: Container) -> str:
        """Create a socket for the container's terminal, and return the socket's path.

        The runtime sends the terminal's master to this socket. The path is short, because the
        kernel limits the length of a socket's path.
        """
        path = f"{self._run_dir}/c-{container.id[:12]}.sock"
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        server = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._consoles[container.id] = server
        try:
            server.bind(path)
            server.listen(1)
        except OSError:
            self._close_console(container)
            raise
        self._reactor.watch(server.fileno(), READ, lambda _: self._connected(container, server))
        return path

    def _connected(self, container: Container, server: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            channel, _ = server.accept()
            self._close_console(container)
            self._reactor.watch(
                channel.fileno(), READ, lambda _: self._take_terminal(container, channel)
            )

    def _close_console(self, container: Container) -> None:
        server = self._consoles.pop(container.id, None)
        if server is not None:
            self._reactor.unwatch(server.fileno())
            with contextlib.suppress(OSError):
                os.unlink(server.getsockname())
            server.close()

    def _root(self, runtime: str) -> str:
        root = f"{self._run_dir}/{os.path.basename(runtime)}"
        os.makedirs(root, mode=0o700, exist_ok=True)
        return root

    def _command(self, runtime: str, identity: str, directory: str, console: str) -> list[str]:
        words = [runtime, "--root", self._root(runtime)]
        words += ["--log", f"{directory}/{_LOG}", "--log-format", "json"]
        words += ["run", "--detach", "--bundle", directory, "--pid-file", f"{directory}/{_PID}"]
        if console:
            words += ["--console-socket", console]
        return [*words, identity]

    def _done(self, container: Container, steps: ContainerPlan) -> None:
        starter = container.process
        assert starter is not None
        status = os.waitpid(starter.pid, os.WNOHANG)
        if status[0] == 0:
            return
        self._reactor.unwatch(starter.pidfd)
        os.close(starter.pidfd)
        starter.pidfd = -1  # another process's pidfd may get this number; do not send it signals
        failure = starter.failure or exec.parse_failure(os.read(starter.report, 4096))
        os.close(starter.report)
        starter.report = -1
        directory = f"{container.directory}/{DIRECTORY}"
        if failure is None and os.waitstatus_to_exitcode(status[1]) != 0:
            failure = parse_runtime_error(_text(f"{directory}/{_LOG}"))
        process = None
        if failure is None:
            try:
                process = _open(f"{directory}/{_PID}")
            except (ValueError, FileNotFoundError, ProcessLookupError):
                failure = exec.StartFailure(128, "the runtime started no process")
            except OSError as error:
                failure = exec.StartFailure(128, f"cannot follow its process: {error.strerror}")
        if process is None or failure is not None:
            self._failed(container, steps, starter, failure or exec.StartFailure(128, ""))
            return
        process.number, process.session = starter.number, starter.session
        self.delete_on_exit(container, steps.runtime)
        self._supervisor.track_container(container, process)
        with contextlib.suppress(OSError):
            self._supervisor.watch_oom(container, steps)
        # If `track_container` has failed, the daemon gets the error when the process has ended.
        if process.failure is None and starter.session == self._link.session:
            answer = self._supervisor.state_event("started", container)
            self._link.send({"n": starter.number, "ok": answer})

    def _failed(
        self,
        container: Container,
        steps: ContainerPlan,
        starter: Process,
        failure: exec.StartFailure,
    ) -> None:
        self._close_console(container)
        starter.failure = failure  # the start is not over until the runtime has cleaned up

        def told() -> None:
            container.process = None
            state_file.delete(container.directory)
            self._supervisor.kill_all(container)  # the runtime may have failed to do that
            container.relay.drain_output()
            self._supervisor.release_cgroup(container)
            self._supervisor.containers.pop(container.id, None)
            if starter.session == self._link.session:
                self._link.send_error(starter.number, failure.message, failure.code)

        self._delete(container, steps.runtime, told)

    # --- after the end of a container

    def delete_on_exit(self, container: Container, runtime: str) -> None:
        """Let `runtime` delete its files about the container as soon as the container ends."""
        container.runtime = runtime
        container.on_end = lambda then: self._delete(container, runtime, then)

    def delete_state(self, identity: str, steps: ContainerPlan) -> None:
        """Delete what the runtime has stored about a container that has ended.

        This is needed if the container ended while no shim process ran.
        """
        with contextlib.suppress(OSError):
            self._delete_state(identity, steps.runtime)

    def _delete_state(self, identity: str, runtime: str) -> None:
        """Delete what the runtime has stored about an earlier start of the container.

        Such data remains if the shim process was killed.
        """
        left = f"{self._root(runtime)}/{identity}"
        if os.path.isdir(left):
            pid = self._spawn_delete(identity, runtime)
            os.waitpid(pid, 0)
            _remove(left)

    def _delete(self, container: Container, runtime: str, then: Callable[[], None]) -> None:
        """Let the runtime delete its files about the container, and then call `then`."""
        try:
            pid = self._spawn_delete(container.id, runtime)
            pidfd = linux_calls.pidfd_open(pid)
        except OSError:  # the runtime cannot be executed, perhaps because it was uninstalled
            then()
            return

        def ended(_: int) -> None:
            sc.reap(pidfd)
            self._reactor.unwatch(pidfd)
            os.close(pidfd)
            del self._tools[pid]
            then()

        self._tools[pid] = pidfd
        self._reactor.watch(pidfd, READ, ended)

    def _spawn_delete(self, identity: str, runtime: str) -> int:
        command = [runtime, "--root", self._root(runtime), "delete", "--force", identity]
        null = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC)
        try:
            actions = [(os.POSIX_SPAWN_DUP2, null, fd) for fd in range(3)]
            return os.posix_spawn(runtime, command, os.environ, file_actions=actions)
        finally:
            os.close(null)

    def _reap_strays(self) -> None:
        """Reap orphans regularly. As a subreaper, the shim process becomes their parent."""
        # During a start, a dead child may be the first process of the new container.
        if not self._supervisor.has_pending_starts:
            self._supervisor.reap_orphans(self._tools)
        self._reactor.call_later(_STRAYS_S, self._reap_strays)


def _remove(directory: str) -> None:
    import shutil  # imported only if another runtime is used, because it needs 0.5 MB

    shutil.rmtree(directory, ignore_errors=True)


def find_orphaned_container(
    container: Container, cgroup_pids: list[int]
) -> state_file.ProcessRecord | None:
    """Return a record for a container whose shim process died during the container's start.

    Return None if the runtime has stored no process id, or if that process has ended.
    """
    with contextlib.suppress(ValueError, OSError):
        pid = int(_text(f"{container.directory}/{DIRECTORY}/{_PID}"))
        if pid in cgroup_pids:
            return state_file.ProcessRecord(
                pid, state_file.process_start_ticks(pid), state_file.boot_id(), 0
            )
    return None


def _execute_runtime(
    directory: str,
    steps: ContainerPlan,
    stdio: container_init.Stdio,
    command: list[str],
    connected: int,
    shim: int,
    open_files: tuple[int, int],
) -> None:
    """Mount the container's root where only the runtime sees it, and execute the runtime.

    This runs in a child of the shim process. If the shim process dies, the kernel also kills
    the runtime, which could otherwise start a container that the next shim process does not know.
    """
    sc.prctl(sc.PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != shim:
        os._exit(1)
    os.setsid()
    for number in (signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ):  # the shim ignores these
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for target, fd in enumerate((stdio.stdin, stdio.stdout, stdio.stderr)):
        os.dup2(fd, target)
    sources = external_mounts.open_sources(steps)
    sc.unshare(sc.CLONE_NEWNS)
    sc.make_private("/")
    # Unmount cgroup version 2 here, because the runtime crun refuses to run if both versions have
    # controllers.
    with contextlib.suppress(OSError):
        sc.unmount("/sys/fs/cgroup/unified", sc.MNT_DETACH)
    mounts.mount_rootfs(steps)
    account = process_setup.look_up_user_before_mounts(steps)
    with open(f"{directory}/config.json") as file:
        config = standard_oci_config(
            json.load(file), account, process_setup.available_capabilities(), open_files
        )
    external_mounts.prepare(config, steps, sources, f"{directory}/{DIRECTORY}")
    with open(f"{directory}/{DIRECTORY}/{_CONFIG}", "w") as file:
        json.dump(config, file)
    if config["process"].get("oomScoreAdj") == 0:  # crun 1.8 would keep that of the shim
        with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
            file.write("0")
    if connected >= 0:
        process_setup.await_network(connected)
    os.chdir("/")
    sc.close_on_exec_from(3)
    os.execve(command[0], command, {"PATH": os.environ.get("PATH", os.defpath)})


def _open(pid_file: str) -> Process:
    """Return the process whose id is in a file. Raises ValueError, OSError.

    The process is a child of the shim process by now, and may be dead.
    """
    with open(pid_file) as file:
        pid = int(file.read(32))
    return Process(pid, linux_calls.pidfd_open(pid))


def _text(path: str) -> str:
    with contextlib.suppress(OSError), open(path, errors="replace") as file:
        return file.read(1 << 16)
    return ""
