"""Starts the shim process for a daemon, or continues it with new code after an upgrade.

The shim starts containers and outlives the daemon. CODE is the version of the shim's code.

python -I -S run.py RUN_DIR CONTAINERS_DIR READY_FD CGROUP_ROOT OPEN_FILES CODE
python -I -S run.py CODE take-over STATE_FD     the process was a shim, and continues as one
python -I -S run.py CODE check STATE_FD         only says whether the line above would work
"""

import contextlib
import fcntl
import gc
import os
import resource
import signal
import sys

from worker.runtime import ipc
from worker.runtime import syscalls as sc
from worker.runtime.shim import renewal
from worker.runtime.shim.handover import ShimState, inherited_fds
from worker.runtime.shim.shim import Shim


def main() -> int:
    """Run the shim process, or only check if it could continue, and return the exit code.

    Raises ValueError if this code cannot read the state that the old code has written.
    """
    if sys.argv[2] == renewal.CHECK:
        renewal.read_handover_state(int(sys.argv[3]))
        return 0
    if sys.argv[2] == renewal.TAKE_OVER:
        shim = _take_over(int(sys.argv[3]), sys.argv[1])
    else:
        shim = _begin()
    shim.run()
    return 0


def _begin() -> Shim:
    """Fork the new shim process, and tell the daemon when it is ready. The parent process exits.

    If the shim process cannot start, tell the daemon the reason, and raise SystemExit.
    """
    run_dir, directory, ready, root = sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4]
    # The shim process becomes a child of init, so that it leaves no zombie if it ends before the
    # daemon.
    if os.fork():
        os._exit(0)
    os.setsid()
    sc.close_all_but(ready)
    try:
        lock = os.open(f"{run_dir}/keeper.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            _tell(ready, b"another keeper serves this run directory")
            sys.exit(3)
        server = ipc.listen(run_dir, ipc.SOCKET).detach()
        state = ShimState(run_dir, directory, root, int(sys.argv[5]), lock, server)
        shim = _prepared(state, sys.argv[6])
    except OSError as error:
        _tell(ready, str(error).encode()[:1000])
        sys.exit(1)
    _tell(ready, b"ready")
    os.close(ready)
    shim.adopt_containers()
    return shim


def _tell(daemon: int, text: bytes) -> None:
    """Answer the daemon that has started this shim.

    If the daemon does not wait any more, the next daemon finds this shim.
    """
    with contextlib.suppress(BrokenPipeError):
        os.write(daemon, text)


def _take_over(fd: int, code: str) -> Shim:
    state = renewal.read_handover_state(fd)
    sc.close_all_but(*inherited_fds(state))
    sc.close_on_exec_from(3)
    shim = _prepared(state._replace(containers=()), code)
    shim.import_state(state.containers)
    return shim


def _prepared(state: ShimState, code: str) -> Shim:
    """Set the limits and settings of this process, and create its `Shim`. Raises OSError."""
    sc.set_process_name("shoal-keeper")  # otherwise, ps would show the number of a descriptor
    sc.prctl(sc.PR_SET_DUMPABLE, 0)
    sc.tune_malloc()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if state.open_files:  # the limit for containers; the daemon has raised its own limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(state.open_files, most), most))
    shim = Shim(state, code)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    gc.collect()
    gc.disable()
    gc.freeze()
    return shim
