"""Provides system calls. For most of them, Python 3.11 has no function.

Most functions make a single call, and raise OSError with the call's name. This module uses only
small parts of the standard library, because the shim (the process that starts containers and
outlives the daemon) imports it. Other threads go on during a call, because a file system whose
server hangs may never answer. Only `clone3` keeps the interpreter's lock (`PyDLL`), because the
forked child would otherwise not have the lock.
"""

import contextlib
import ctypes
import errno
import os
import signal
import struct

from common import linux_calls

CLONE_FS = 0x00000200
CLONE_NEWNS = 0x00020000
CLONE_NEWCGROUP = 0x02000000
CLONE_NEWUTS = 0x04000000
CLONE_NEWIPC = 0x08000000
CLONE_NEWUSER = 0x10000000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
CLONE_PIDFD = 0x00001000
CLONE_INTO_CGROUP = 0x200000000

MOUNT_ATTR_RDONLY = 0x1
MOUNT_ATTR_NOSUID = 0x2
MOUNT_ATTR_NODEV = 0x4
MOUNT_ATTR_NOEXEC = 0x8
MOUNT_ATTR_NOATIME = 0x10
MOUNT_ATTR_STRICTATIME = 0x20
MOUNT_ATTR_NODIRATIME = 0x80
MOUNT_ATTR_IDMAP = 0x100000
MOUNT_ATTR_NOSYMFOLLOW = 0x200000  # needs Linux 5.14 or later

MS_REC = 0x4000
MS_PRIVATE = 1 << 18
MS_SLAVE = 1 << 19
MS_SHARED = 1 << 20
MNT_DETACH = 2

AT_FDCWD = -100
AT_EMPTY_PATH = 0x1000
AT_RECURSIVE = 0x8000
OPEN_TREE_CLONE = 1
MOVE_MOUNT_F_EMPTY_PATH = 0x4
MOVE_MOUNT_T_EMPTY_PATH = 0x40

FSCONFIG_SET_FLAG = 0
FSCONFIG_SET_STRING = 1
FSCONFIG_CMD_CREATE = 6

RESOLVE_NO_MAGICLINKS = 0x02
RESOLVE_NO_SYMLINKS = 0x04
RESOLVE_IN_ROOT = 0x10

PR_SET_PDEATHSIG = 1
PR_SET_DUMPABLE = 4
PR_SET_KEEPCAPS = 8
PR_SET_SECCOMP = 22
PR_CAPBSET_DROP = 24
PR_SET_NAME = 15
PR_SET_SECUREBITS = 28
PR_SET_CHILD_SUBREAPER = 36
PR_SET_NO_NEW_PRIVS = 38
PR_CAP_AMBIENT = 47
PR_CAP_AMBIENT_RAISE = 2
PR_CAP_AMBIENT_CLEAR_ALL = 4

# From 424 on, system calls have the same number on x86-64 and Arm.
_OPEN_TREE, _MOVE_MOUNT, _FSOPEN, _FSCONFIG, _FSMOUNT = 428, 429, 430, 431, 432
_CLONE3, _CLOSE_RANGE, _OPENAT2, _MOUNT_SETATTR = 435, 436, 437, 442
_RENAMEAT2 = {"x86_64": 316, "aarch64": 276}.get(os.uname().machine, -1)
_RENAME_EXCHANGE = 2
_PIVOT_ROOT = {"x86_64": 155, "aarch64": 41}.get(os.uname().machine, -1)

_CLOSE_RANGE_CLOEXEC = 4
_LAST_FILE = 0xFFFFFFFF
_ATTR_ATIME = 0x70
_MOST_RACES = 1000
_SECCOMP_MODE_FILTER = 2
_CAPABILITY_VERSION_3 = 0x20080522
_PIDFD_INFO_EXIT = 1 << 3
_TMPFS_MAGIC = 0x01021994
# File systems that only show the kernel's state: procfs, sysfs, cgroup, cgroup2, debugfs, tracefs,
# securityfs.
_OF_KERNEL = {
    0x9FA0, 0x62656572, 0x27E0EB, 0x63677270, 0x64626720, 0x74726163, 0x73636673
}  # fmt: skip
_PIDFD_GET_INFO = 0xC040FF0B  # _IOWR(0xFF, 11, struct pidfd_info), with 64 bytes for the struct

_libc = ctypes.CDLL(None, use_errno=True)
_syscall = _libc.syscall
_forking_syscall = ctypes.PyDLL(None, use_errno=True).syscall
_syscall.restype = _forking_syscall.restype = ctypes.c_long
_prctl = _libc.prctl
_prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]


def _check(name: str, result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{name}: {os.strerror(code)}")
    return result


def _call(name: str, number: int, *arguments: "int | bytes | ctypes.Array[ctypes.c_char]") -> int:
    """Make a system call. Numbers are passed with 64 bits; the default of ctypes is 32."""
    converted = [ctypes.c_long(a) if isinstance(a, int) else a for a in arguments]
    return _check(name, int(_syscall(ctypes.c_long(number), *converted)))


def clone3(flags: int, cgroup_fd: int = -1) -> tuple[int, int]:
    """Fork with `flags`. Return the child's pid and pidfd, and (0, -1) in the child.

    Python's interpreter is prepared for the fork as by os.fork. The caller must have only one
    thread. Otherwise, the child could wait forever for a lock that another thread held.
    """
    pidfd = ctypes.c_int(-1)
    if cgroup_fd >= 0:
        flags |= CLONE_INTO_CGROUP
    arguments = ctypes.create_string_buffer(
        struct.pack(
            "11Q",
            flags | CLONE_PIDFD,
            ctypes.addressof(pidfd),
            0,
            0,
            signal.SIGCHLD,
            0,
            0,
            0,
            0,
            0,
            max(cgroup_fd, 0),
        ),
        88,
    )
    ctypes.pythonapi.PyOS_BeforeFork()
    pid = int(_forking_syscall(ctypes.c_long(_CLONE3), arguments, ctypes.c_long(88)))
    if pid == 0:
        ctypes.pythonapi.PyOS_AfterFork_Child()
        return 0, -1
    code = ctypes.get_errno()
    ctypes.pythonapi.PyOS_AfterFork_Parent()
    if pid < 0:
        raise OSError(code, f"clone3: {os.strerror(code)}")
    return pid, pidfd.value


def setns(fd: int, kinds: int) -> None:
    _check("setns", _libc.setns(fd, kinds))


def unshare(kinds: int) -> None:
    _check("unshare", _libc.unshare(kinds))


def reap(pidfd: int) -> int:
    """Reap a child that has ended, and return its exit code.

    If a signal has killed it, return the signal's number as a negative number. Return 255 if the
    shim process has already reaped it as an orphan.
    """
    try:
        found = os.waitid(linux_calls.P_PIDFD, pidfd, os.WEXITED)
    except ChildProcessError:
        return 255
    assert found is not None
    return found.si_status if found.si_code == os.CLD_EXITED else -found.si_status


def pidfd_exit_status(pidfd: int) -> int | None:
    """Return the wait status of a process that its parent has reaped.

    Return None if the process is not reaped yet, or if the kernel is older than 6.15.
    """
    buffer = ctypes.create_string_buffer(struct.pack("Q", _PIDFD_INFO_EXIT), 64)
    if _libc.ioctl(pidfd, ctypes.c_ulong(_PIDFD_GET_INFO), buffer) < 0:
        return None
    mask = struct.unpack_from("Q", buffer.raw)[0]
    if not mask & _PIDFD_INFO_EXIT:
        return None
    return int(struct.unpack_from("i", buffer.raw, 60)[0])


def openat2(directory: int, path: str, flags: int, resolve: int, mode: int = 0) -> int:
    """Open a path, and return its descriptor.

    Raises OSError, such as BlockingIOError if files are renamed or mounted all the time.
    """
    how = struct.pack("QQQ", flags | os.O_CLOEXEC, mode, resolve)
    for _ in range(_MOST_RACES):
        # Try again: if any file on the machine was renamed or mounted meanwhile, the kernel cannot
        # be sure that a `..` stays inside the root.
        with contextlib.suppress(BlockingIOError):
            return _call("openat2", _OPENAT2, directory, os.fsencode(path), how, len(how))
    raise BlockingIOError(
        errno.EAGAIN, f"directories are renamed all the time on the way to {path}"
    )


def open_tree(directory: int, path: str, flags: int) -> int:
    """Return a descriptor of the file or directory at `path`.

    With OPEN_TREE_CLONE, it is a descriptor of a new, detached bind mount of the file or directory.
    """
    return _call("open_tree", _OPEN_TREE, directory, os.fsencode(path), flags | os.O_CLOEXEC)


def move_mount(mount: int, directory: int, path: str = "") -> None:
    """Attach the mount with the descriptor `mount` at `path` in `directory`.

    If `path` is empty, attach it at `directory` itself.
    """
    flags = MOVE_MOUNT_F_EMPTY_PATH | (0 if path else MOVE_MOUNT_T_EMPTY_PATH)
    _call("move_mount", _MOVE_MOUNT, mount, b"", directory, os.fsencode(path), flags)


def mount_setattr(mount: int, set_: int, clear: int = 0, recursive: bool = False) -> None:
    flags = AT_EMPTY_PATH | (AT_RECURSIVE if recursive else 0)
    if set_ & _ATTR_ATIME:  # the atime setting is a number and not a set of bits, so clear it first
        clear |= _ATTR_ATIME
    attributes = struct.pack("QQQQ", set_, clear, 0, 0)
    _call("mount_setattr", _MOUNT_SETATTR, mount, b"", flags, attributes, len(attributes))


def mount_idmap(mount: int, user_namespace: int) -> None:
    """Let a detached mount show the owners of files as the user namespace maps them."""
    attributes = struct.pack("QQQQ", MOUNT_ATTR_IDMAP, 0, 0, user_namespace)
    _call("mount_setattr", _MOUNT_SETATTR, mount, b"", AT_EMPTY_PATH, attributes, len(attributes))


def set_fsuid_fsgid(uid: int, gid: int) -> None:
    """Set the user and group with which this process accesses files.

    The calls setfsuid(2) and setfsgid(2) report no errors.
    """
    _libc.setfsgid(gid)
    _libc.setfsuid(uid)


def open_on_read_only_mount(path: str) -> int:
    """Return a descriptor of `path` in a detached read-only mount.

    Return -1 if the kernel forbids this.
    """
    try:
        fd = open_tree(AT_FDCWD, path, OPEN_TREE_CLONE)
    except OSError:
        return -1
    try:
        mount_setattr(fd, MOUNT_ATTR_RDONLY)
    except OSError:
        os.close(fd)
        return -1
    return fd


def set_propagation(mount: int, kind: int, recursive: bool = True) -> None:
    """Set the propagation of a mount to MS_PRIVATE, MS_SLAVE or MS_SHARED.

    With `recursive`, this includes the mounts below it.
    """
    flags = AT_EMPTY_PATH | (AT_RECURSIVE if recursive else 0)
    attributes = struct.pack("QQQQ", 0, 0, kind, 0)
    _call("mount_setattr", _MOUNT_SETATTR, mount, b"", flags, attributes, len(attributes))


def fsopen(kind: str) -> int:
    return _call("fsopen", _FSOPEN, kind.encode(), 1)


def fsconfig(context: int, key: str, value: str | None) -> None:
    """Set one option of a file system. Its `value` has at most 255 bytes."""
    if value is None:
        _call("fsconfig", _FSCONFIG, context, FSCONFIG_SET_FLAG, key.encode(), 0, 0)
    else:
        text = os.fsencode(value)
        _call("fsconfig", _FSCONFIG, context, FSCONFIG_SET_STRING, key.encode(), text, 0)


def fsconfig_create(context: int) -> None:
    _call("fsconfig", _FSCONFIG, context, FSCONFIG_CMD_CREATE, 0, 0, 0)


def fs_context_error(context: int) -> str:
    """Return the kernel's message about a refused option, in brackets; "" if there is none."""
    with contextlib.suppress(OSError):
        text = os.read(context, 512).decode(errors="replace").strip()
        return f" ({text})" if text else ""
    return ""


def fsmount(context: int, attributes: int) -> int:
    return _call("fsmount", _FSMOUNT, context, 1, attributes)


def pivot_root(new: str, old: str) -> None:
    _call("pivot_root", _PIVOT_ROOT, os.fsencode(new), os.fsencode(old))


def exchange_paths(one: str, other: str) -> None:
    """Give each of two files or directories the path of the other, in one step."""
    paths = AT_FDCWD, os.fsencode(one), AT_FDCWD, os.fsencode(other)
    _call("renameat2", _RENAMEAT2, *paths, _RENAME_EXCHANGE)


def make_private(path: str) -> None:
    """Make the mounts at and below a path private, as `mount --make-rprivate PATH` does."""
    flags = ctypes.c_ulong(MS_REC | MS_PRIVATE)
    _check("mount", _libc.mount(b"none", os.fsencode(path), None, flags, None))


def unmount(path: str, flags: int = 0) -> None:
    _check("umount", _libc.umount2(os.fsencode(path), flags))


def sethostname(name: str) -> None:
    data = os.fsencode(name)
    _check("sethostname", _libc.sethostname(data, ctypes.c_size_t(len(data))))


def setdomainname(name: str) -> None:
    data = os.fsencode(name)
    _check("setdomainname", _libc.setdomainname(data, ctypes.c_size_t(len(data))))


def close_range(first: int, last: int = _LAST_FILE) -> None:
    """Close all descriptors from `first` to `last`.

    os.closerange can take minutes: if Python was built for musl or for a glibc before 2.34, it
    tries each possible number.
    """
    _call("close_range", _CLOSE_RANGE, first, last, 0)


def close_on_exec_from(first: int) -> None:
    """Mark all descriptors from `first` on, so that the kernel closes them at an exec.

    This includes descriptors that Python does not know.
    """
    _call("close_range", _CLOSE_RANGE, first, _LAST_FILE, _CLOSE_RANGE_CLOEXEC)


def close_all_but(*kept: int) -> None:
    """Close every descriptor after stderr, except those in `kept`."""
    first = 3
    for fd in sorted(kept):
        if fd > first:
            close_range(first, fd - 1)
        first = max(first, fd + 1)
    close_range(first)


def prctl(option: int, value: int = 0, third: int = 0) -> None:
    _check("prctl", _prctl(option, value, third, 0, 0))


def set_process_name(name: str) -> None:
    """Set the name that ps shows for this process. Longer names are cut after 15 bytes."""
    buffer = ctypes.create_string_buffer(name.encode()[:15])
    prctl(PR_SET_NAME, ctypes.addressof(buffer))


def set_capabilities(effective: int, permitted: int, inheritable: int) -> None:
    header = struct.pack("Ii", _CAPABILITY_VERSION_3, 0)
    low = [mask & 0xFFFFFFFF for mask in (effective, permitted, inheritable)]
    high = [mask >> 32 for mask in (effective, permitted, inheritable)]
    _check("capset", _libc.capset(header, struct.pack("6I", *low, *high)))


def load_seccomp(program: bytes) -> None:
    """Load a seccomp filter for this process. `program` has 8 bytes for each instruction."""
    fprog = struct.pack("HxxxxxxQ", len(program) // 8, _address(program))
    _check("seccomp", _prctl(PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, _address(fprog), 0, 0))


def _address(data: bytes) -> int:
    """Return the address of `data`. The caller must keep a reference to `data`.

    With a buffer of ctypes, each start of a container would take 0.1 ms longer.
    """
    return ctypes.cast(ctypes.c_char_p(data), ctypes.c_void_p).value or 0


def is_on_tmpfs(path: str) -> bool:
    """Whether `path` is in a tmpfs."""
    return _filesystem(path) == _TMPFS_MAGIC


def is_on_pseudo_fs(path: str) -> bool:
    """Whether `path` is in a file system that only shows the kernel's state, such as /proc."""
    return _filesystem(path) in _OF_KERNEL


def _filesystem(path: str) -> int:
    buffer = ctypes.create_string_buffer(256)
    _check("statfs", _libc.statfs(os.fsencode(path), buffer))
    kind: int = struct.unpack_from("l", buffer)[0]
    return kind


def tune_malloc() -> None:
    """Let the C library keep large buffers in the heap.

    Otherwise, it would map new memory for each buffer, with a page fault for every page.
    """
    m_mmap_threshold, m_trim_threshold = -3, -1
    _libc.mallopt(m_mmap_threshold, 4 << 20)
    _libc.mallopt(m_trim_threshold, 8 << 20)
