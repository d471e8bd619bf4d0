"""Lets a shim of release 0.1.0 start containers through another OCI runtime (`--runtime crun`).

The shim is the process that starts containers and outlives the daemon. After the upgrade of a
node, a shim of release 0.1.0 continues until its last container has ended. Such a shim loads
this module when it starts its first container with another runtime, perhaps after the upgrade. So
this module has the code of release 0.1.0. It uses other modules that the shim has in memory,
because the files of these modules have changed or no longer exist. Today's shim uses
`shim/external_runtime.py`. Delete this module when no node is upgraded from 0.1.0 any more.
"""

import contextlib
import json
import os
import select
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable
from typing import Any


def _loaded(name: str) -> Any:
    """Return a module that the shim process has loaded. Raises KeyError if there is none."""
    return sys.modules[f"worker.runtime.{name}"]


execution, held, interior = _loaded("execution"), _loaded("held"), _loaded("interior")
mounts, plan, record = _loaded("mounts"), _loaded("plan"), _loaded("record")
sc = _loaded("syscalls")

FOLDER = "oci"  # in the container's directory, for the bundle and the runtime's files
_PID, _LOG, _CONFIG = "pid", "log", "config.json"
_STRAYS_S = 5.0
_VERSION = "1.0.2"
_NOFILE = "RLIMIT_NOFILE"


def configuration(
    config: dict[str, Any],
    account: Any,
    available: list[str],
    open_files: tuple[int, int],
) -> dict[str, Any]:
    """Convert a container's configuration for any OCI runtime. Does no I/O. Raises PlanError.

    Shoal's annotations are removed. The user becomes a number. Capabilities that the machine lacks
    are left out. If there is no limit of open files, the default limit is added, because the
    container would otherwise get the higher limit of the shim process.
    """
    for mount in config.get("mounts") or ():
        if mount.get("type") == "shm-of":
            raise plan.PlanError(
                "another container's /dev/shm is shared by the built-in runtime only"
            )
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
    if not any(line.startswith("HOME=") for line in process.get("env") or ()):
        process["env"] = [*(process.get("env") or ()), f"HOME={account.home}"]
    held = process.get("capabilities") or {}
    process["capabilities"] = {
        kind: [name for name in names if name in available] for kind, names in held.items()
    }
    limits = process.get("rlimits") or []
    if all(limit["type"] != _NOFILE for limit in limits):
        soft, hard = open_files
        process["rlimits"] = [*limits, {"type": _NOFILE, "soft": soft, "hard": hard}]
    if process.get("oomScoreAdj") is None:
        process.pop("oomScoreAdj", None)
    resources = linux.get("resources") or {}
    everything = {"allow": True, "access": "rwm"}  # without rules, other runtimes deny all devices
    linux["resources"] = resources | {"devices": resources.get("devices") or [everything]}
    linux["cgroupsPath"] = "/" + linux["cgroupsPath"].strip("/")
    plain = {key: value for key, value in config.items() if key != "hostname" or value}
    # Remove a field that is newer than the OCI version that all runtimes accept.
    plain.pop("domainname", None)
    notes = config.get("annotations") or {}
    plain["annotations"] = {k: v for k, v in notes.items() if not k.startswith(plan.PREFIX)}
    return plain | {"ociVersion": _VERSION, "mounts": mounts, "process": process, "linux": linux}


def complaint(log: str) -> Any:
    """Return the error in a runtime's log, with Docker's exit code for it. Does no I/O."""
    messages = []
    for line in log.splitlines():
        with contextlib.suppress(ValueError):
            entry = json.loads(line)
            if entry.get("level") in ("error", "fatal"):
                messages.append(str(entry.get("msg")))
    text = messages[-1] if messages else log.strip()[-500:] or "it said nothing of the reason"
    lower = text.lower()
    code = 128
    if "executable file not found" in lower or "no such file or directory" in lower:
        code = 127
    elif "permission denied" in lower or "is a directory" in lower:
        code = 126
    return execution.Failure(code, text)


class Foreign:
    """Starts and deletes containers of other runtimes. Created for the first such container."""

    def __init__(
        self,
        run_dir: str,
        reactor: Any,
        launcher: Any,
        supervisor: Any,
        link: Any,
        take_terminal: Callable[[Any, socket.socket], None],
    ) -> None:
        self._take_terminal = take_terminal
        # Container id -> socket that will receive the terminal of a container that is being
        # started.
        self._consoles: dict[str, socket.socket] = {}
        self._run_dir = run_dir
        self._reactor = reactor
        self._launcher = launcher
        self._supervisor = supervisor
        self._link = link
        self._tools: dict[int, int] = {}  # pid -> pidfd of runtimes that are deleting a container
        sc.prctl(sc.PR_SET_CHILD_SUBREAPER, 1)
        reactor.later(_STRAYS_S, self._reap_strays)

    def start(self, container: Any, steps: Any, stdio: Any, number: int, connected: int) -> None:
        """Execute the runtime when the container's network is ready.

        `connected` is a pipe, in which a byte means that the network is ready. -1 means that it is
        ready already. When the runtime has ended, the shim process answers the request `number`.
        """
        folder = f"{container.folder}/{FOLDER}"
        shutil.rmtree(folder, ignore_errors=True)
        os.mkdir(folder, 0o700)
        self._delete_state(container.id, steps.runtime)
        console = self._listen(container) if steps.process.tty else ""
        command = self._command(steps.runtime, container.id, folder, console)
        ends = held.Ends()
        try:
            report, reported = ends.pipe()
            keeper, files = os.getpid(), self._launcher.open_files
            pid, pidfd = self._launcher.prepare(
                lambda: _become(container.folder, steps, stdio, command, connected, keeper, files),
                reported,
            )
            ends.keep(report)
        finally:
            ends.close()
        starter = held.Process(pid, pidfd, report)
        starter.number, starter.session = number, self._link.session
        container.process = starter
        self._reactor.watch(pidfd, select.EPOLLIN, lambda _: self._done(container, steps))
        begun = record.Record(pid, record.start_time(pid), record.boot_id(), time.time_ns())
        # If this shim process is killed, the next one uses this record to look for the container.
        try:
            record.save(container.folder, begun)
        except OSError as error:
            starter.failure = execution.Failure(128, f"cannot write its record: {error.strerror}")
            signal.pidfd_send_signal(pidfd, signal.SIGKILL)

    def _listen(self, container: Any) -> str:
        """Create a socket to which the runtime sends the terminal's master, and return its path.

        The path is short, because the kernel limits the length of a socket's path.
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
        self._reactor.watch(
            server.fileno(), select.EPOLLIN, lambda _: self._connected(container, server)
        )
        return path

    def _connected(self, container: Any, server: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            channel, _ = server.accept()
            self._close_console(container)
            self._reactor.watch(
                channel.fileno(), select.EPOLLIN, lambda _: self._take_terminal(container, channel)
            )

    def _close_console(self, container: Any) -> None:
        server = self._consoles.pop(container.id, None)
        if server is not None:
            self._reactor.forget(server.fileno())
            with contextlib.suppress(OSError):
                os.unlink(server.getsockname())
            server.close()

    def _root(self, runtime: str) -> str:
        root = f"{self._run_dir}/{os.path.basename(runtime)}"
        os.makedirs(root, mode=0o700, exist_ok=True)
        return root

    def _command(self, runtime: str, identity: str, folder: str, console: str) -> list[str]:
        words = [runtime, "--root", self._root(runtime)]
        words += ["--log", f"{folder}/{_LOG}", "--log-format", "json"]
        words += ["run", "--detach", "--bundle", folder, "--pid-file", f"{folder}/{_PID}"]
        if console:
            words += ["--console-socket", console]
        return [*words, identity]

    def _done(self, container: Any, steps: Any) -> None:
        starter = container.process
        assert starter is not None
        status = os.waitpid(starter.pid, os.WNOHANG)
        if status[0] == 0:
            return
        self._reactor.forget(starter.pidfd)
        os.close(starter.pidfd)
        starter.pidfd = -1  # another process's pidfd may get this number; do not send it signals
        failure = starter.failure or execution.failure(os.read(starter.report, 4096))
        os.close(starter.report)
        starter.report = -1
        folder = f"{container.folder}/{FOLDER}"
        if failure is None and os.waitstatus_to_exitcode(status[1]) != 0:
            failure = complaint(_text(f"{folder}/{_LOG}"))
        process = None
        if failure is None:
            process = _open(_text(f"{folder}/{_PID}"))
            failure = None if process else execution.Failure(128, "the runtime left no process")
        if process is None or failure is not None:
            self._failed(container, steps, starter, failure or execution.Failure(128, ""))
            return
        process.number, process.session = starter.number, starter.session
        self.adopt(container, steps)
        self._supervisor.begin(container, process)
        with contextlib.suppress(OSError):
            self._supervisor.watch_oom(container, steps)
        # If `begin` has failed, the daemon gets the error when the process has ended.
        if process.failure is None and starter.session == self._link.session:
            answer = self._supervisor.describe("started", container)
            self._link.send({"n": starter.number, "ok": answer})

    def _failed(self, container: Any, steps: Any, starter: Any, failure: Any) -> None:
        self._close_console(container)

        def told() -> None:
            container.process = None
            record.forget(container.folder)
            container.relay.finish()
            self._supervisor.leave_cgroup(container)
            self._supervisor.containers.pop(container.id, None)
            if starter.session == self._link.session:
                self._link.fail(starter.number, failure.message, failure.code)

        self._delete(container, steps.runtime, told)

    # --- after the end of a container

    def adopt(self, container: Any, steps: Any) -> None:
        """When the container ends, let the runtime delete its data about the container."""
        container.on_end = lambda then: self._delete(container, steps.runtime, then)

    def _delete_state(self, identity: str, runtime: str) -> None:
        """Delete what the runtime has stored about an earlier start of the container.

        Such data remains if the shim process was killed.
        """
        left = f"{self._root(runtime)}/{identity}"
        if os.path.isdir(left):
            pid = self._spawn_delete(identity, runtime)
            os.waitpid(pid, 0)
            shutil.rmtree(left, ignore_errors=True)

    def _delete(self, container: Any, runtime: str, then: Callable[[], None]) -> None:
        """Let the runtime delete its data about the container, and then call `then`."""
        try:
            pid = self._spawn_delete(container.id, runtime)
            pidfd = sc.pidfd_open(pid)
        except OSError:  # the runtime was uninstalled meanwhile
            then()
            return

        def ended(_: int) -> None:
            os.waitpid(pid, 0)
            self._reactor.forget(pidfd)
            os.close(pidfd)
            del self._tools[pid]
            then()

        self._tools[pid] = pidfd
        self._reactor.watch(pidfd, select.EPOLLIN, ended)

    def _spawn_delete(self, identity: str, runtime: str) -> int:
        command = [runtime, "--root", self._root(runtime), "delete", "--force", identity]
        null = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC)
        try:
            actions = [(os.POSIX_SPAWN_DUP2, null, fd) for fd in range(3)]
            return os.posix_spawn(runtime, command, os.environ, file_actions=actions)
        finally:
            os.close(null)

    def _reap_strays(self) -> None:
        """Reap orphans every 5 seconds. As a subreaper, the shim process becomes their parent."""
        known = set(self._tools)
        for container in self._supervisor.containers.values():
            processes = [container.process, *container.execs.values()]
            known |= {process.pid for process in processes if process is not None}
        with contextlib.suppress(ChildProcessError):
            options = os.WEXITED | os.WNOHANG | os.WNOWAIT
            while (found := os.waitid(os.P_ALL, 0, options)) and found.si_pid not in known:
                os.waitpid(found.si_pid, os.WNOHANG)
        self._reactor.later(_STRAYS_S, self._reap_strays)


def _become(
    folder: str,
    steps: Any,
    stdio: Any,
    command: list[str],
    connected: int,
    keeper: int,
    open_files: tuple[int, int],
) -> None:
    """Mount the container's root where only the runtime sees it, and execute the runtime.

    This runs in a child of the shim process. The runtime is killed together with the shim
    process. Otherwise, it could start a container that the next shim process does not know.
    """
    sc.prctl(sc.PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != keeper:
        os._exit(1)
    os.setsid()
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for target, fd in enumerate((stdio.stdin, stdio.stdout, stdio.stderr)):
        os.dup2(fd, target)
    sc.unshare(sc.CLONE_NEWNS)
    sc.make_private("/")
    # Unmount cgroup version 2 here, because the runtime crun refuses to run if both versions have
    # controllers.
    with contextlib.suppress(OSError):
        sc.unmount("/sys/fs/cgroup/unified", sc.MNT_DETACH)
    mounts.prepare_root(steps)
    account = interior.account_in(steps.process, steps.root)
    with open(f"{folder}/config.json") as file:
        config = json.load(file)
    available = interior.available_names()
    with open(f"{folder}/{FOLDER}/{_CONFIG}", "w") as file:
        json.dump(configuration(config, account, available, open_files), file)
    if connected >= 0:
        interior.await_network(connected)
    os.chdir("/")
    sc.close_on_exec_from(3)
    os.execve(command[0], command, {"PATH": os.environ.get("PATH", os.defpath)})


def _open(text: str) -> Any:
    """Return the process whose id is in `text`, the content of a pid file.

    Return None if there is no such process. The process is a child of the shim process by now,
    and may have ended.
    """
    with contextlib.suppress(ValueError, OSError):
        pid = int(text)
        return held.Process(pid, sc.pidfd_open(pid))
    return None


def _text(path: str) -> str:
    with contextlib.suppress(OSError), open(path, errors="replace") as file:
        return file.read(1 << 16)
    return ""
