"""Creates the directories of a daemon, and lets only one daemon use them at a time."""

import contextlib
import errno
import fcntl
import logging
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from common.config import DaemonConfig
from common.errors import Conflict, Invalid
from node.listeners.api_sockets import UNIX
from worker.volumes.mount import directory_of_mounts

log = logging.getLogger(__name__)

_PARTS = ("agent", "builds", "containers", "images", "network", "volumes")  # of `state_dir`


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
    for directory in (state / "csi", directory_of_mounts(config.run_dir)):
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
        if error.errno != errno.EROFS or not path.exists():
            raise
    log.warning("%s is on a read-only disk: containers can be stopped, not started", path.parent)
    return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


@contextlib.contextmanager
def only_daemon(state_dir: Path) -> Iterator[None]:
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
