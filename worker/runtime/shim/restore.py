"""Takes over the containers of an earlier shim process when a new one starts.

The shim is the process that starts containers and outlives the daemon.
"""

import contextlib
import json
import os
import signal
import time
from collections.abc import Callable

from common import linux_calls
from worker.runtime import first_process, logfile, oci_plan, state_file
from worker.runtime import syscalls as sc
from worker.runtime.plan import ContainerPlan, LogSettings
from worker.runtime.shim import log_compression, stdio
from worker.runtime.shim.container import Container, Process
from worker.runtime.shim.external_runtime import ExternalRuntime, find_orphaned_container
from worker.runtime.shim.supervisor import Supervisor
from worker.runtime.shim.unwritten_output import UnwrittenOutput

_NO_LIMIT = LogSettings(max_size=0, max_files=1, compress=False, buffer=0)


def read_plan(directory: str) -> ContainerPlan:
    """Return the plan in the container's configuration file. Raises OSError, ValueError."""
    with open(f"{directory}/config.json") as file, oci_plan.translate_field_errors():
        return oci_plan.plan_container(json.load(file))


def copy_plan_settings(container: Container, steps: ContainerPlan) -> None:
    """Store in `container` the parts of the plan that are needed when the container ends."""
    container.cgroup = steps.cgroup
    container.own_pids = bool(steps.namespaces & sc.CLONE_NEWPID)


def open_log(
    container: Container, log: LogSettings | None, packer: log_compression.LogCompressor
) -> None:
    """Open the container's log for its output. Raises OSError, unless the container runs."""
    container.log = log
    if log is None:
        container.relay.set_log_writer(None)
        return
    path = f"{container.directory}/{logfile.NAME}"

    def pack() -> None:
        if log.compress:
            packer.enqueue(path)

    runs = container.process is not None
    writer = logfile.LogWriter(path, log.max_size, log.max_files, pack, may_open_later=runs)
    container.relay.set_log_writer(writer, log.buffer)
    pack()  # compress rotated files that an earlier shim process has not compressed


def recover_unlogged_output(directory: str, unlogged: UnwrittenOutput) -> None:
    """Log the output that a killed shim process has read from a container, but not logged."""
    left = unlogged.left
    if left is None:
        return
    own = f"{directory}/{left.container}"
    with contextlib.suppress(OSError):
        steps, path = _known_plan(own), f"{own}/{logfile.NAME}"
        log = _NO_LIMIT if steps is None else steps.log
        if log is not None:
            # The earlier shim process may have written a part of the output, or all of it.
            missing = logfile.recover_partial_write(path, left.data, left.time_ns, log.max_size)
            with contextlib.closing(logfile.LogWriter(path, log.max_size, log.max_files)) as writer:
                for time_ns, piece in missing:
                    writer.write(left.stream, piece, time_ns)
    unlogged.mark_logged()


def adopt_all(
    directory: str,
    supervisor: Supervisor,
    new_relay: Callable[[str], stdio.StdioRelay],
    others: Callable[[], ExternalRuntime],
    packer: log_compression.LogCompressor,
) -> None:
    """Take over all containers below `directory`. Containers with damaged files continue, too.

    `others` returns the object that handles the containers of other runtimes.
    """
    for entry in os.scandir(directory):
        if entry.is_dir(follow_symlinks=False):
            log_compression.remove_temp_file(f"{entry.path}/{logfile.NAME}")
            container = Container(entry.name, entry.path, new_relay(entry.name))
            _adopt(container, supervisor, others, packer)


def _adopt(
    container: Container,
    supervisor: Supervisor,
    others: Callable[[], ExternalRuntime],
    packer: log_compression.LogCompressor,
) -> None:
    steps = _known_plan(container.directory)
    if steps is not None:
        copy_plan_settings(container, steps)
    missing = not os.path.lexists(f"{container.directory}/{state_file.NAME}")
    kept = container.record = state_file.load(container.directory)
    unsure = steps is None or (kept is not None and state_file.is_alive(kept))
    if unsure and not supervisor.pids(container):
        container.cgroup = supervisor.find_cgroup(container) or container.cgroup
    if container.cgroup:
        supervisor.note_cgroup(container.cgroup)
    if steps is not None and steps.runtime and (kept is None or not kept.finished_ns):
        kept = _adopt_foreign(supervisor, container, kept, steps, others())
    process = first_process.find_first_process(
        first_process.running_processes(supervisor.pids(container)), kept, missing=missing
    )
    if process is not None:
        kept = _corrected(container, kept, process)
    if kept is None:
        _discard_begun(supervisor, container)
        return
    supervisor.containers[container.id] = container
    if process is None or not _adopt_living(supervisor, container, kept, steps, packer):
        _adopt_dead(supervisor, container, kept)


def _known_plan(directory: str) -> ContainerPlan | None:
    """Return the container's plan; None if its configuration cannot be read."""
    try:
        return read_plan(directory)
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        state_file.write_shim_log(f"cannot read {directory}/config.json: {error}")
        return None


def _corrected(
    container: Container, kept: state_file.ProcessRecord | None, process: first_process.Process
) -> state_file.ProcessRecord:
    """Return the record of a container whose first process is `process`.

    If the last shim's record is wrong, it is corrected, and stored again.
    """
    boot_id = state_file.boot_id()
    right = (kept or state_file.ProcessRecord(0, 0, "", 0))._replace(
        pid=process.pid,
        start_time=process.start_time,
        boot_id=boot_id,
        finished_ns=0,
        exit_code=None,
    )
    if right != kept:
        container.record = right
        # If the disk is full, the next shim process will correct the record again.
        with contextlib.suppress(OSError):
            state_file.save(container.directory, right)
    return right


def _discard_begun(supervisor: Supervisor, container: Container) -> None:
    """Kill a container that has no record, and remove its cgroup.

    This is needed if the shim process was killed before it stored the record.
    """
    if container.cgroup:
        supervisor.kill_all(container)
        supervisor.release_cgroup(container)


def _adopt_foreign(
    supervisor: Supervisor,
    container: Container,
    kept: state_file.ProcessRecord | None,
    steps: ContainerPlan,
    others: ExternalRuntime,
) -> state_file.ProcessRecord | None:
    """Take over a container of another runtime.

    If the container's start was interrupted, its record may be missing, or contain the pid of the
    runtime instead of the pid of the container's first process.
    """
    if kept is None or not supervisor.container_has_pid(container, kept.pid):
        with contextlib.suppress(ProcessLookupError, OSError):
            if kept is not None and state_file.is_alive(kept):
                os.kill(kept.pid, signal.SIGKILL)
        kept = find_orphaned_container(container, supervisor.pids(container)) or kept
        container.record = kept
    if kept is not None and supervisor.container_has_pid(container, kept.pid):
        with contextlib.suppress(OSError):  # the next shim process will find the process again
            state_file.save(container.directory, kept)
        others.delete_on_exit(container, steps.runtime)
    else:
        others.delete_state(container.id, steps)
    return kept


def _adopt_living(
    supervisor: Supervisor,
    container: Container,
    kept: state_file.ProcessRecord,
    steps: ContainerPlan | None,
    packer: log_compression.LogCompressor,
) -> bool:
    try:
        pidfd = linux_calls.pidfd_open(kept.pid)
        if state_file.process_start_ticks(kept.pid) != kept.start_time:
            os.close(pidfd)
            return False
    except (OSError, ValueError):
        return False
    process = Process(kept.pid, pidfd)
    process.mine = False
    container.process = process
    with contextlib.suppress(OSError):  # readers of the log skip damaged parts
        logfile.repair_last_frame(f"{container.directory}/{logfile.NAME}")
    open_log(container, _NO_LIMIT if steps is None else steps.log, packer)
    if steps is None or not steps.process.tty:
        container.relay.connect_outputs(stdio.open_fifos(container.directory))
    if steps is not None:
        with contextlib.suppress(OSError):
            supervisor.watch_oom(container, steps)
    supervisor.watch_process(container, process)
    return True


def _adopt_dead(
    supervisor: Supervisor, container: Container, kept: state_file.ProcessRecord
) -> None:
    """Record the end of a container that ended while no shim process ran, and remove its cgroup.

    Processes that are left in the cgroup are killed. Output that was still in the container's pipes
    is lost.
    """
    with contextlib.suppress(OSError):  # readers of the log skip damaged parts
        logfile.repair_last_frame(f"{container.directory}/{logfile.NAME}")
    if not kept.finished_ns:
        oom = supervisor.oom_kills(container) > 0
        container.record = kept._replace(finished_ns=time.time_ns(), oom_killed=oom)
        with contextlib.suppress(OSError):  # if the disk is full, the end is still reported
            state_file.save(container.directory, container.record)
    if container.cgroup:
        # Some of the container's processes may still run, if a runtime did not finish the start, or
        # if the container has no pid namespace of its own.
        supervisor.kill_all(container)
        supervisor.release_cgroup(container)
