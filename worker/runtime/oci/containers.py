"""Runs containers from OCI bundles for `shoal-runtime`, without a daemon or a shim process.

Each container has a directory with its state below the runtime's root. After `create`, its process
waits for `start`. The caller has to reap that process.
"""

import contextlib
import fcntl
import json
import os
import select
import shutil
import signal
import socket
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from common import linux_calls
from worker.runtime import cgroups, first_process, state_file
from worker.runtime import oci_plan as plan
from worker.runtime.init import container_init, exec, launcher, oci_hooks
from worker.runtime.oci import activation, statistics
from worker.runtime.oci import bundle as bundles
from worker.runtime.plan import ContainerPlan
from worker.runtime.seccomp import profile as seccomp_profile

_STATE, _CONFIG, _FIFO, _FILTER = "state.json", "config.json", "start.fifo", "filter.bpf"
_GONE_S = 10.0
# As with runc, an exec without these members gets them from the container.
_INHERITED = ("capabilities", "rlimits", "oomScoreAdj", "apparmorProfile")


class RuntimeFailure(Exception):
    """An error with a text for the user. `code` is the exit code of the command."""

    def __init__(self, message: str, code: int = 1) -> None:
        super().__init__(message)
        self.code = code


class ProcessGone(RuntimeFailure):
    """Raised if a process has just ended."""


class RuntimeState(NamedTuple):
    """The state of a container, as stored in `state.json`."""

    id: str
    bundle: str
    pid: int
    start_time: int
    boot_id: str
    created_ns: int

    @property
    def _record(self) -> state_file.ProcessRecord:
        return state_file.ProcessRecord(self.pid, self.start_time, self.boot_id, self.created_ns)

    @property
    def is_alive(self) -> bool:
        return bool(self.pid) and state_file.is_alive(self._record)


class ProcessOptions(NamedTuple):
    """Settings for a new process: its terminal, its descriptors, and the file that gets its pid."""

    socket: str = ""
    pid_file: str = ""
    preserved: int = 0  # number of descriptors to pass on, besides stdio and `sockets`
    sockets: int = 0  # number of systemd's sockets; their descriptors precede the preserved ones


class Containers:
    """The containers that have their state below the directory `root`."""

    def __init__(self, root: str, hierarchy: cgroups.Hierarchy) -> None:
        self._root = root
        self._hierarchy = hierarchy

    def _directory(self, identity: str) -> str:
        return f"{self._root}/{bundles.check_id(identity)}"

    # --- creating and starting containers

    def create(self, identity: str, bundle: str, console: ProcessOptions) -> int:
        """Create a container, and return the id of its process, which waits for `start`.

        If this fails, the container's files and its cgroup are removed again. Raises
        RuntimeFailure, OSError, ValueError.
        """
        directory = self._directory(identity)
        os.makedirs(self._root, mode=0o700, exist_ok=True)
        with contextlib.ExitStack() as stack:
            with self._alone():
                if os.path.exists(directory):
                    if not self._is_left_over(directory):
                        raise RuntimeFailure(f"container {identity} exists already")
                    self._clear_left_over(directory)
                os.mkdir(directory, 0o700)
                making = stack.enter_context(_opened(directory, os.O_RDONLY))
                fcntl.flock(making, fcntl.LOCK_EX)
            config: dict[str, Any] = {}
            try:
                config = self._read_bundle(directory, bundle, identity)
                return self._create(directory, identity, bundle, config, console)
            except BaseException:
                self._clear(directory, config)
                raise

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        """Lock the runtime's root, so that no other process creates a directory in it meanwhile."""
        with _opened(self._root, os.O_RDONLY) as root:
            fcntl.flock(root, fcntl.LOCK_EX)
            yield

    def _is_left_over(self, directory: str) -> bool:
        """Whether the process that made `directory` was killed before the container had a state."""
        if os.path.exists(f"{directory}/{_STATE}"):
            return False
        with _opened(directory, os.O_RDONLY) as making:
            try:
                fcntl.flock(making, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
        return True

    def _clear_left_over(self, directory: str) -> None:
        config: dict[str, Any] = {}
        with contextlib.suppress(OSError, ValueError), open(f"{directory}/{_CONFIG}") as file:
            config = json.load(file)
        self._clear(directory, config)

    def _read_bundle(self, directory: str, bundle: str, identity: str) -> dict[str, Any]:
        with open(f"{bundle}/config.json") as file:
            given = json.load(file)
        config = bundles.convert_config(given, bundle, identity, f"{directory}/{_FILTER}")
        with plan.translate_field_errors():
            oci_hooks.validate(config.get("hooks") or {})
        self._check_cgroup(plan.plan_container(config).cgroup)
        if profile := config["linux"].get("seccomp"):
            with open(f"{directory}/{_FILTER}", "wb") as file_:
                file_.write(seccomp_profile.compile_oci(profile))
        with open(f"{directory}/{_CONFIG}", "w") as kept:
            json.dump(config, kept)
        return config

    def _check_cgroup(self, path: str) -> None:
        """Raise RuntimeFailure if the cgroup has processes, because `delete` would kill them."""
        with contextlib.suppress(FileNotFoundError):
            if self._hierarchy.pids(path):
                raise RuntimeFailure(f"cgroup {path} has processes already: use an empty one")

    def _create(
        self,
        directory: str,
        identity: str,
        bundle: str,
        config: dict[str, Any],
        console: ProcessOptions,
    ) -> int:
        steps = plan.plan_container(config)
        if console.sockets:
            told = plan.parse_environment(activation.listen_environment(console.sockets))
            process = steps.process._replace(env=steps.process.env | told)
            steps = steps._replace(process=process)
        if steps.process.tty and not console.socket:
            raise RuntimeFailure("process.terminal is true: give --console-socket")
        os.mkfifo(f"{directory}/{_FIFO}", 0o600)
        known = configured_hooks(config)
        shown = bundles.oci_state(identity, "creating", 0, bundle, user_annotations(config))
        with contextlib.ExitStack() as stack:
            ready, go = _pipe(stack)
            report, reported = _pipe(stack)
            start = stack.enter_context(_opened(f"{directory}/{_FIFO}", os.O_RDWR))
            stdio = _stdio(stack, steps.process.tty, console.socket)
            preserved = console.preserved + console.sockets
            gate = oci_hooks.StartGate(ready, start, known, shown, preserved)
            self._hierarchy.create(steps.cgroup, steps.resources)
            pid, pidfd = launcher.Launcher(self._hierarchy).start_container(
                steps, stdio, reported, gate
            )
            stack.callback(os.close, pidfd)
            os.close(reported)
            try:
                self._save(directory, identity, bundle, pid)
                _await(report, oci_hooks.MOUNTED)
                oci_hooks.run(known, "prestart", shown | {"pid": pid})
                oci_hooks.run(known, "createRuntime", shown | {"pid": pid})
                os.write(go, b"g")
                _await(report, oci_hooks.CREATED)
                if console.pid_file:
                    _write_whole(console.pid_file, str(pid))
            except BaseException:
                with contextlib.suppress(ProcessLookupError):
                    linux_calls.pidfd_send_signal(pidfd, signal.SIGKILL)
                os.waitpid(pid, 0)
                ended = bundles.oci_state(identity, "stopped", 0, bundle, user_annotations(config))
                # The poststop hooks undo the work of the earlier hooks.
                oci_hooks.run_collecting_errors(known, "poststop", ended)
                raise
        return pid

    def _save(self, directory: str, identity: str, bundle: str, pid: int) -> None:
        kept = RuntimeState(
            identity,
            bundle,
            pid,
            state_file.process_start_ticks(pid),
            state_file.boot_id(),
            time.time_ns(),
        )
        _write_whole(f"{directory}/{_STATE}", json.dumps(kept._asdict()))

    def start(self, identity: str) -> list[str]:
        """Start a created container, and return the errors of its poststart hooks.

        Raises RuntimeFailure.
        """
        kept, directory = self._kept(identity), self._directory(identity)
        if self._status(kept) != "created":
            raise RuntimeFailure(f"container {identity} is {self._status(kept)}, not created")
        try:
            fifo = os.open(f"{directory}/{_FIFO}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError:
            raise RuntimeFailure(f"container {identity} has ended before its start") from None
        os.write(fifo, b"s")
        os.close(fifo)
        os.unlink(f"{directory}/{_FIFO}")
        config = self._config(identity)
        return oci_hooks.run_collecting_errors(
            configured_hooks(config), "poststart", self._oci_state(kept, config)
        )

    # --- showing containers

    def _kept(self, identity: str) -> RuntimeState:
        try:
            with open(f"{self._directory(identity)}/{_STATE}") as file:
                return RuntimeState(**json.load(file))
        except FileNotFoundError:
            raise RuntimeFailure(f"container {identity} does not exist") from None
        except (ValueError, TypeError):
            return self._find_by_cgroup(identity)

    def _find_by_cgroup(self, identity: str) -> RuntimeState:
        """Find the container's process by its cgroup, because `state.json` is damaged."""
        pids: list[int] = []
        with contextlib.suppress(FileNotFoundError, RuntimeFailure):
            pids = self.pids(identity)
        process = first_process.find_first_process(
            first_process.running_processes(pids), None, missing=False
        )
        if process is None:
            return RuntimeState(identity, "", 0, 0, "", 0)
        return RuntimeState(identity, "", process.pid, process.start_time, state_file.boot_id(), 0)

    def _config(self, identity: str) -> dict[str, Any]:
        try:
            with open(f"{self._directory(identity)}/{_CONFIG}") as file:
                config: dict[str, Any] = json.load(file)
        except FileNotFoundError:
            raise RuntimeFailure(f"container {identity} does not exist") from None
        return config

    def process_spec(self, identity: str) -> dict[str, Any]:
        """Return the member `process` of the container's configuration."""
        process: dict[str, Any] = self._config(identity).get("process") or {}
        return process

    def load_plan(self, identity: str) -> ContainerPlan:
        return plan.plan_container(self._config(identity))

    def _status(self, kept: RuntimeState) -> str:
        if not kept.is_alive:
            return "stopped"
        if os.path.exists(f"{self._directory(kept.id)}/{_FIFO}"):
            return "created"
        return "paused" if self._hierarchy.is_frozen(self.load_plan(kept.id).cgroup) else "running"

    def _oci_state(self, kept: RuntimeState, config: dict[str, Any]) -> dict[str, Any]:
        return bundles.oci_state(
            kept.id, self._status(kept), kept.pid, kept.bundle, user_annotations(config)
        )

    def state(self, identity: str) -> dict[str, Any]:
        """Return the container's state in the format of OCI.

        Raises RuntimeFailure if the container does not exist.
        """
        return self._oci_state(self._kept(identity), self._config(identity))

    def all(self) -> list[dict[str, Any]]:
        found = []
        with contextlib.suppress(FileNotFoundError):
            for entry in sorted(os.scandir(self._root), key=lambda entry: entry.name):
                with contextlib.suppress(RuntimeFailure, OSError, ValueError):
                    nanoseconds = self._kept(entry.name).created_ns
                    seconds = time.gmtime(nanoseconds // 1_000_000_000)
                    more = {
                        "created_ns": nanoseconds,
                        # The time has the same format as in runc.
                        "created": time.strftime("%Y-%m-%dT%H:%M:%SZ", seconds),
                        "rootfs": self.load_plan(entry.name).root,
                    }
                    found.append(self.state(entry.name) | more)
        return found

    def require_alive(self, identity: str) -> RuntimeState:
        """Return the state of a container. Raises RuntimeFailure if its process has ended."""
        kept = self._kept(identity)
        if not kept.is_alive:
            # When containerd stops a container, it looks for these words, and treats them as
            # success.
            raise RuntimeFailure(f"container not running: {identity}")
        return kept

    def pids(self, identity: str) -> "list[int]":
        return self._hierarchy.pids(self.load_plan(identity).cgroup)

    def statistics(self, identity: str) -> dict[str, Any]:
        """Return the resource usage of a container, in the form that the command `events` prints.

        Raises RuntimeFailure if the container does not run.
        """
        self.require_alive(identity)
        return statistics.stats_event(
            identity, self._hierarchy.usage(self.load_plan(identity).cgroup)
        )

    def wait_for_exit(self, identity: str, seconds: float) -> bool:
        """Wait at most `seconds` for the container's end. Return whether it has ended."""
        kept = self._kept(identity)
        if kept.is_alive:
            with contextlib.suppress(ProcessGone), _pidfd(kept.pid) as pidfd:
                return bool(select.select([pidfd], [], [], seconds)[0]) or not kept.is_alive
        return True

    # --- changing and stopping containers

    def kill(self, identity: str, number: int, everyone: bool = False) -> None:
        """Send a signal to the container's first process, or with `everyone` to all its processes.

        Without `everyone`, raises RuntimeFailure if the first process has ended.
        """
        if everyone:
            for pid in self.pids(identity):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        else:
            kept = self.require_alive(identity)
            with _pidfd(kept.pid) as pidfd:
                if kept.is_alive:  # the pid still belongs to this container
                    linux_calls.pidfd_send_signal(pidfd, number)
        if number == signal.SIGKILL:  # with cgroup version 1, a paused process cannot end
            with contextlib.suppress(RuntimeFailure, OSError):  # it may be deleted by now
                if self._hierarchy.is_frozen(cgroup := self.load_plan(identity).cgroup):
                    self._hierarchy.freeze(cgroup, False)

    def freeze(self, identity: str, frozen: bool) -> None:
        self.require_alive(identity)
        self._hierarchy.freeze(self.load_plan(identity).cgroup, frozen)

    def update(self, identity: str, resources: dict[str, Any]) -> None:
        self.require_alive(identity)
        self._hierarchy.update(self.load_plan(identity).cgroup, resources)

    def exec_process(
        self, identity: str, process: dict[str, Any], console: ProcessOptions
    ) -> tuple[int, int]:
        """Start another process in the container, and return its pid and pidfd."""
        kept, config = self.require_alive(identity), self._config(identity)
        if self._status(kept) == "paused":  # the new process would be paused at once
            raise RuntimeFailure(f"container {identity} is paused: resume it first")
        with plan.translate_field_errors():
            missing = [name for name in _INHERITED if process.get(name) in (None, "", [])]
            process = process | {name: config["process"].get(name) for name in missing}
        steps = plan.plan_process(process, config["annotations"])
        if steps.tty and not console.socket:
            raise RuntimeFailure("the process wants a terminal: give --console-socket")
        with contextlib.ExitStack() as stack:
            report, reported = _pipe(stack)
            stdio = _stdio(stack, steps.tty, console.socket)
            container = stack.enter_context(_pidfd(kept.pid))
            pid, pidfd = launcher.Launcher(self._hierarchy).exec_in_container(
                steps,
                container,
                self.load_plan(identity).cgroup,
                stdio,
                reported,
                console.preserved,
            )
            os.close(reported)
            failure = exec.parse_failure(os.read(report, 4096))
            if failure is not None:
                os.waitpid(pid, 0)
                raise RuntimeFailure(failure.message, failure.code)
            if console.pid_file:
                _write_whole(console.pid_file, str(pid))
        return pid, pidfd

    def delete(self, identity: str, force: bool) -> "list[str]":
        """Delete a container, and return the errors of its poststop hooks.

        Raises RuntimeFailure if the container runs or does not exist. With `force`, a running
        container is killed first, and it is no error if the container does not exist.
        """
        directory = self._directory(identity)
        if force and not os.path.exists(f"{directory}/{_STATE}"):
            if os.path.exists(directory):
                with self._alone():
                    if not self._is_left_over(directory):
                        raise RuntimeFailure(f"container {identity} is being created; try again")
                    self._clear_left_over(directory)
            return []
        kept = self._kept(identity)
        if kept.is_alive:
            status = self._status(kept)
            if not force:
                raise RuntimeFailure(f"container {identity} is {status}: stop it, or use --force")
            if status == "paused":  # with cgroup version 1, a paused process cannot end
                self._hierarchy.freeze(self.load_plan(identity).cgroup, False)
            self._kill(kept)
        config = self._config(identity)
        shown = self._oci_state(kept, config) | {"status": "stopped"}
        self._clear(directory, config)
        return oci_hooks.run_collecting_errors(configured_hooks(config), "poststop", shown)

    def _kill(self, kept: RuntimeState) -> None:
        with contextlib.suppress(ProcessGone, ProcessLookupError), _pidfd(kept.pid) as pidfd:
            linux_calls.pidfd_send_signal(pidfd, signal.SIGKILL)
            if not select.select([pidfd], [], [], _GONE_S)[0]:
                raise RuntimeFailure(f"container {kept.id} does not end")

    def _clear(self, directory: str, config: dict[str, Any]) -> None:
        path = (config.get("linux") or {}).get("cgroupsPath")
        if path:
            deadline = time.monotonic() + _GONE_S
            while not self._remove(path) and time.monotonic() < deadline:
                time.sleep(0.01)
            self._hierarchy.remove_unused_parent(os.path.dirname(path))
        # Delete the state first. If this process is then killed, a new container can replace the
        # directory.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{directory}/{_STATE}")
        shutil.rmtree(directory, ignore_errors=True)

    def _remove(self, path: str) -> bool:
        with contextlib.suppress(FileNotFoundError):
            if self._hierarchy.remove(path):
                return True
            # If the container has no pid namespace of its own, some of its processes may still run.
            self._hierarchy.kill(path)
        return False


def configured_hooks(config: dict[str, Any]) -> oci_hooks.Hooks:
    found: oci_hooks.Hooks = config.get("hooks") or {}
    return found


def user_annotations(config: dict[str, Any]) -> dict[str, str]:
    """Return the annotations in a configuration that are not Shoal's own."""
    notes = config.get("annotations") or {}
    return {name: value for name, value in notes.items() if not name.startswith(plan.PREFIX)}


def _await(report: int, wanted: bytes) -> None:
    """Wait for the child's report `wanted`. Raises RuntimeFailure if another one or none comes."""
    text = os.read(report, 4096)
    if text == wanted:
        return
    failure = exec.parse_failure(text)
    if failure is None:
        raise RuntimeFailure("the container's process ended before the container was created")
    raise RuntimeFailure(failure.message, failure.code)


def _stdio(stack: contextlib.ExitStack, tty: bool, console: str) -> container_init.Stdio:
    """Return stdio for the container: that of this process, or a new terminal.

    The terminal's master is sent to the socket `console`.
    """
    if not tty:
        return container_init.Stdio(0, 1, 2)
    null = stack.enter_context(_opened("/dev/null", os.O_RDWR))
    peer = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
    try:
        peer.connect(console)
    except OSError as error:
        raise RuntimeFailure(f"--console-socket {console}: {error.strerror}") from error
    return container_init.Stdio(null, null, null, peer.fileno())


def _pipe(stack: contextlib.ExitStack) -> tuple[int, int]:
    ends = os.pipe()
    for fd in ends:
        stack.callback(_close, fd)
    return ends


def _close(fd: int) -> None:
    with contextlib.suppress(OSError):
        os.close(fd)


@contextlib.contextmanager
def _opened(path: str, flags: int) -> Iterator[int]:
    fd = os.open(path, flags | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)


@contextlib.contextmanager
def _pidfd(pid: int) -> Iterator[int]:
    try:
        fd = linux_calls.pidfd_open(pid)
    except ProcessLookupError:
        raise ProcessGone(f"no such process: {pid}") from None
    try:
        yield fd
    finally:
        os.close(fd)


def _write_whole(path: str, text: str) -> None:
    temporary = f"{path}.new"
    with open(temporary, "w") as file:
        file.write(text)
    os.rename(temporary, path)
