"""Prepares a process inside the container's root: user, working directory, terminal, sysctls.

The image may be hostile. So its symbolic links are followed only inside the root.
"""

import contextlib
import errno
import fcntl
import os
import resource
import socket
import stat
import struct
import termios

from common.host.user_namespace import check_ids, without_root
from worker.runtime import capabilities, secure_join, user_lookup, userns
from worker.runtime import syscalls as sc
from worker.runtime.init import mounts
from worker.runtime.plan import RLIMITS, ContainerPlan, Process

_TIOCSPTLCK, _TIOCGPTPEER = 0x40045431, 0x5441
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1
# Maximum number of bytes that are read from the image's passwd and group files.
_READ_LIMIT = 1 << 20


class AppArmorSwitch:
    """Sets the AppArmor profile for the next program that the calling process executes.

    Create this object while /proc is still the machine's own, because a container may have mounted
    something else there. The profile is that of `process`.
    """

    def __init__(self, process: Process) -> None:
        self._name = process.apparmor
        self._fd = -1
        if not self._name:
            return
        # Kernels since Linux 5.8 have the first path, older kernels have the second one.
        for path in (
            "/proc/self/attr/apparmor/exec",
            "/proc/self/attr/exec",
        ):
            with contextlib.suppress(FileNotFoundError):
                self._fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
                return
        raise OSError(errno.ENOENT, f"AppArmor profile {self._name!r}: the kernel has no AppArmor")

    def apply_on_exec(self) -> None:
        """Let the profile apply from this process's next exec on. Raises OSError."""
        if not self._name:
            return
        try:
            os.write(self._fd, f"exec {self._name}".encode())
        except OSError as error:
            text = f"AppArmor profile {self._name!r}: {error.strerror}; is it loaded?"
            raise OSError(error.errno, text) from error


def bring_up_loopback() -> None:
    """Make 127.0.0.1 reachable in a new network namespace. Raises OSError."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))


def look_up_user(process: Process, root: str = "/") -> user_lookup.ResolvedUser:
    """Return the user and groups of the process, from the passwd and group files at `root`.

    Raises UserError, and ValueError for an id that this machine lacks.
    """
    identity = process.identity
    account = user_lookup.resolve(
        identity.user,
        identity.groups,
        _read_inside("/etc/passwd", root),
        _read_inside("/etc/group", root),
    )
    check_ids(account.uid, account.gid, *account.groups)
    return account


def look_up_user_before_mounts(plan: ContainerPlan) -> user_lookup.ResolvedUser:
    """Like `look_up_user`, for a root on which another runtime has yet to make the bind mounts."""

    def read(path: str) -> str:
        for mount in reversed(plan.mounts):
            if mount.kind == "bind" and f"{path}/".startswith(f"{mount.target}/"):
                if inside := mount.subpath + path.removeprefix(mount.target):
                    return _read_inside(inside, mount.source)
                return _read_inside(mount.source, "/")
        return _read_inside(path, plan.root)

    who = plan.process.identity
    return user_lookup.resolve(who.user, who.groups, read("/etc/passwd"), read("/etc/group"))


def set_oom_score(score: int) -> None:
    """Set the OOM score of this process. Raises ValueError if the kernel refuses it."""
    try:
        with open("/proc/self/oom_score_adj", "w") as file:
            file.write(str(score))
    except PermissionError as error:
        reason = without_root("it cannot lower a score; leave it out")
        raise ValueError(f"OOM score {score}: {error.strerror}{reason}") from error


def refused_limit(name: str, soft: int, hard: int, error: ValueError) -> ValueError:
    """Return the error for a limit that the kernel has refused."""
    most, reason = resource.getrlimit(RLIMITS[name])[1], ""
    if most != resource.RLIM_INFINITY and not 0 <= hard <= most:
        reason = without_root(f"it cannot raise a hard limit; use at most {most}")
    return ValueError(f"{name} = {soft}:{hard}: {error}{reason}")


def keeps_capabilities(process: Process, init: bool) -> bool:
    """Whether a user other than root has the container's capabilities until the exec, as with runc.

    An init process might keep them for good. And with `no_new_privileges`, the kernel would let
    file capabilities bring them back.
    """
    return not (init or process.no_new_privileges)


def available_capabilities() -> list[str]:
    """Return the names of the capabilities that this machine can give."""
    own = capabilities.permitted_mask()
    return [name for bit, name in enumerate(capabilities.NAMES) if own >> bit & 1]


def _read_inside(path: str, top: str) -> str:
    """Return the text of a file in the image; "" if there is no such regular file.

    Links cannot lead out of the root.
    """
    root = os.open(top, os.O_PATH | os.O_CLOEXEC)
    try:
        # Look first: opening a device can have effects, and the device cgroup may not apply yet.
        fd = sc.openat2(root, path, os.O_PATH, secure_join.INSIDE)
        mode = os.fstat(fd).st_mode
        os.close(fd)
        if not stat.S_ISREG(mode):
            return ""
        fd = sc.openat2(root, path, os.O_RDONLY | os.O_NONBLOCK, secure_join.INSIDE)
    except OSError:
        return ""
    finally:
        os.close(root)
    try:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            return ""
        return os.read(fd, _READ_LIMIT).decode(errors="replace")
    finally:
        os.close(fd)


def make_cwd(path: str) -> str:
    if not path.startswith("/"):
        raise OSError(errno.EINVAL, f"the working directory {path!r} is not an absolute path")
    root = os.open("/", os.O_PATH | os.O_CLOEXEC)
    try:
        os.close(secure_join.open_target(root, path, directory=True))
    except OSError as error:
        text = f"cannot make the working directory {path}: {error.strerror}"
        raise OSError(error.errno, text) from error
    finally:
        os.close(root)
    return path


def enter_cwd(directory: str) -> None:
    try:
        os.chdir(directory)
    except OSError as error:
        text = f"working directory {directory}: {error.strerror}"
        raise OSError(error.errno, text) from error
    # The path begins with "(unreachable)" if the directory is outside the root (CVE-2024-21626).
    if not os.getcwd().startswith("/"):
        raise OSError(errno.ENOENT, f"the working directory {directory} is outside the root")


def write_sysctls(plan: ContainerPlan, directory: int) -> None:
    """Write the container's sysctls.

    `directory` is a descriptor of /proc/sys that was opened before it became read-only, or -1.
    """
    for path, value in plan.sysctls:
        try:
            if directory >= 0:
                fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC, dir_fd=directory)
            else:
                fd = os.open(f"/proc/sys/{path}", os.O_WRONLY | os.O_CLOEXEC)
            with open(fd, "w") as file:
                file.write(value)
        except OSError as error:
            text = f"sysctl {path.replace('/', '.')}={value}: {error.strerror}"
            raise OSError(error.errno, text) from error


def set_up_console(process: Process, channel: int, bind: bool) -> None:
    """Create a terminal in the container, and connect this process's stdio to it.

    The terminal becomes the controlling terminal of this process. Its master is sent through the
    socket `channel`. With `bind`, the terminal is also mounted at /dev/console.
    """
    master = os.open("/dev/pts/ptmx", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
    fcntl.ioctl(master, _TIOCSPTLCK, struct.pack("i", 0))
    slave = fcntl.ioctl(master, _TIOCGPTPEER, os.O_RDWR | os.O_NOCTTY)
    if any(process.size):
        rows, columns = process.size
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
    if bind:
        # If the container uses the machine's /dev, /dev/console already exists.
        with contextlib.suppress(FileExistsError):
            os.mknod("/dev/console", stat.S_IFREG | 0o600)
        tree = mounts.clone_mount("", at=slave)
        sc.move_mount(tree, sc.AT_FDCWD, "/dev/console")
        os.close(tree)
    with socket.socket(fileno=os.dup(channel)) as peer:
        # `socket.send_fds` imports `array` lazily, which fails after pivot_root.
        peer.sendmsg([b"tty"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", master))])
    os.close(master)
    account = look_up_user(process)
    os.fchown(slave, userns.to_host_id(process.mapping.uids, account.uid), -1)
    for target in range(3):
        os.dup2(slave, target)
    os.close(slave)
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


def chown_stdio(uid: int) -> None:
    """Make the process's user the owner of its stdin, stdout and stderr, except /dev/null.

    Otherwise, programs could not open /dev/stdout again.
    """
    for fd in range(3):
        info = os.fstat(fd)
        if info.st_rdev == os.makedev(1, 3) and stat.S_ISCHR(info.st_mode):
            continue
        if info.st_uid != uid:
            # The owner of some files cannot be changed, such as pipes of another user namespace.
            with contextlib.suppress(OSError):
                os.fchown(fd, uid, -1)


def await_network(connected: int) -> None:
    """Wait for a byte in the pipe `connected`, which means that the network is ready.

    Raises OSError if the pipe closes without a byte, because the daemon has failed or ended.
    """
    if os.read(connected, 1) != b"\1":
        raise OSError(errno.ECANCELED, "the container's network could not be created")
