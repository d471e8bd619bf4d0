"""Creates the directories of a daemon, and lets only one daemon use them at a time."""

import contextlib
import errno
import fcntl
import logging
import os
import stat
import time
from collections.abc import Iterator
from pathlib import Path

from common.config import DaemonConfig
from common.disk import atomic_files, lookup
from common.errors import Conflict, Invalid
from node.listeners.api_sockets import UNIX
from worker.volumes.mount import mounts_directory

log = logging.getLogger(__name__)

_PARTS = ("agent", "builds", "containers", "images", "network", "volumes")  # of `state_dir`
# Files in `run_dir` and `state_dir`, each with the path of the other directory
_STATE_DIR, _RUN_DIR = "state-dir", "run-dir"
_SHIM_END_S = 5.0  # a shim without containers ends shortly after its daemon


def make_directories(config: DaemonConfig) -> None:
    """Create `state_dir` and `run_dir`, and close the state to other users. Raises Invalid.

    Volumes and the files of containers can have any owner and mode, also setuid root. Only the
    directories above them keep other users out. Containers in user namespaces need no access to
    these, because their mounts are opened from outside.
    """
    for directory in (config.state_dir, config.run_dir):
        try:
            directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        except OSError as error:
            raise Invalid(f"cannot create the directory {directory}: {error.strerror}") from error
    state = config.state_dir.resolve()
    sockets = [host.removeprefix(UNIX) for host in config.api_hosts if host.startswith(UNIX)]
    has_socket = any(Path(path).resolve().is_relative_to(state) for path in sockets)
    # Other users must still reach a socket of the API, and a directory such as /tmp.
    is_shared = has_socket or bool(state.stat().st_mode & stat.S_ISVTX)
    if not is_shared:
        _close(state)
    for name in _PARTS:  # each can be a link to another disk
        _close(state / name, create=is_shared)
    for directory in (state / "csi", mounts_directory(config.run_dir)):
        _close(directory)


def _close(directory: Path, *, create: bool = False) -> None:
    """Take all permissions to `directory` from other users, if it exists."""
    try:
        if create:
            directory.mkdir(mode=0o700, exist_ok=True)
        if directory.stat().st_mode & 0o077:
            directory.chmod(0o700)
    except FileNotFoundError:
        pass
    except OSError as error:  # for example on a read-only disk
        log.warning("cannot close %s to other users: %s", directory, error.strerror)


def _open_lock(path: Path) -> int:
    """Open the lock file, and return its descriptor. On a read-only disk, the file must exist."""
    try:
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        if error.errno != errno.EROFS or not lookup.exists(path):
            raise
    log.warning("%s is on a read-only disk: containers can be stopped, not started", path.parent)
    return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


@contextlib.contextmanager
def daemon_lock(state_dir: Path) -> Iterator[None]:
    """Hold the lock file in `state_dir`. Raises Invalid, or Conflict if another daemon holds it."""
    try:
        descriptor = _open_lock(state_dir / "lock")
    except OSError as error:
        raise Invalid(f"cannot write to state_dir {state_dir}: {error.strerror}") from error
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise Conflict(
                f"another daemon uses {state_dir}; stop it or choose another --state-dir"
            ) from error
        yield
    finally:
        os.close(descriptor)


def check_dirs_unchanged(new: DaemonConfig, old: DaemonConfig) -> None:
    """Raise Invalid if `new` has other directories. It blocks.

    This lets a daemon with containers refuse a reload, after which `pair_state_and_run_dirs` would
    fail.
    """
    for name in ("state_dir", "run_dir"):
        wanted, used = getattr(new, name), getattr(old, name)
        if os.path.realpath(wanted) != os.path.realpath(used):
            raise _changed(name, wanted, used)


def pair_state_and_run_dirs(config: DaemonConfig, patience_s: float = _SHIM_END_S) -> None:
    """Record that `state_dir` and `run_dir` belong together. It blocks.

    Raises Invalid if one of them has changed while containers run. The daemon would lose their
    shim, namespaces and secrets, or their records.
    """
    state, run = config.state_dir.resolve(), config.run_dir.resolve()
    old_state, old_run = _recorded(run / _STATE_DIR), _recorded(state / _RUN_DIR)
    if old_state and old_state != state and _has_shim(run, patience_s):
        raise _changed("state_dir", config.state_dir, old_state)
    # A copy of another daemon's state names that daemon's `run_dir`, which does not name the copy.
    is_ours = old_run is not None and _recorded(old_run / _STATE_DIR) == state
    if old_run and old_run != run and is_ours and _has_shim(old_run, patience_s):
        raise _changed("run_dir", config.run_dir, old_run)
    if old_run != run and lookup.exists(state / _RUN_DIR):
        log.warning("%s names another run_dir, or is damaged; writing it again", state / _RUN_DIR)
    if (old_state, old_run) != (state, run):
        with contextlib.suppress(OSError):  # the daemon also starts on a full or read-only disk
            atomic_files.replace(run / _STATE_DIR, bytes(state), sync=False, mode=0o600)
            atomic_files.replace(state / _RUN_DIR, bytes(run), sync=False, mode=0o600)


def _recorded(file: Path) -> Path | None:
    try:
        path = Path(os.fsdecode(file.read_bytes()))
        return path.resolve() if path.is_absolute() else None
    except (OSError, ValueError):
        return None


def _has_shim(run_dir: Path, patience_s: float) -> bool:
    deadline = time.monotonic() + patience_s
    while True:
        try:
            with (run_dir / "keeper.lock").open("rb") as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= deadline:
                return True
            time.sleep(0.05)
        except OSError:
            return False
        else:
            return False


def _changed(name: str, wanted: Path, used: Path) -> Invalid:
    return Invalid(
        f"{name} = {str(wanted)!r} cannot take effect while containers run with their files in "
        f"{used}: set it back and stop them first, or reboot the machine"
    )
