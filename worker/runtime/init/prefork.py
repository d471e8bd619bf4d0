"""Forks a child in advance for the next container, so that the container starts faster.

Three things take most of the time of a start: the fork, the copying of memory after the fork, and
mounts that are the same in most containers. So after a start, the shim (the process that starts
containers and outlives the daemon) forks a child for the next start. The child makes the mounts
that the last container needed, and waits. It ends when its socket to the shim closes, for example
because the shim was killed. It sees no mounts of the machine. Otherwise, a disk would stay in use
after the machine unmounts it. With cgroup version 2, no child is forked in advance.

The forked process needs a small table of descriptors, because the table stays with the container. A
copy of the shim's table would take 16 KB if 500 containers run, and the kernel never makes a
table smaller. So the process first shares the shim's table, and then creates its own small one.
After that, it starts the child, which uses its memory: see `clone_vm.py`.
"""

import contextlib
import errno
import os
import pickle
import select
import signal
import socket
from collections.abc import Callable
from typing import NamedTuple, NoReturn

from worker.runtime import secure_join
from worker.runtime import syscalls as sc
from worker.runtime.init import container_init, mounts
from worker.runtime.init.clone_vm import clone_sharing_memory
from worker.runtime.init.container_init import Child, ChildFds, StartContext
from worker.runtime.ipc import LARGEST
from worker.runtime.plan import BASE_DIRECTORIES, BaseMounts
from worker.runtime.reactor import Reactor

_PLACE = "/root"


class PreforkedChild(NamedTuple):
    """The data that the shim process has about a child that was forked in advance."""

    base: BaseMounts
    lender: int  # pidfd of the sleeping process whose memory the child uses (`clone_vm.py`)
    channel: socket.socket

    def await_own_descriptors(self) -> bool:
        """Wait until the child has its own table of descriptors, which takes a moment.

        Return False if the child has ended.
        """
        poll = select.poll()
        poll.register(self.channel, select.POLLIN)
        poll.register(self.lender, select.POLLIN)
        ready = [fd for fd, _ in poll.poll()]
        return self.channel.fileno() in ready and bool(self.channel.recv(1))

    def has_closed(self) -> bool:
        """Whether the child has closed its end of the socket, for example because it was killed."""
        poll = select.poll()
        poll.register(self.channel, 0)
        return bool(poll.poll(0))

    def assign(self, stage: StartContext) -> bool:
        """Tell the child which container to start.

        Return False if the child has ended, or if the message is too long.
        """
        data, fds = pack(stage)
        try:
            socket.send_fds(self.channel, [data], fds)
        except OSError:
            return False
        return True

    def report_cgroup(self) -> None:
        """Tell the child that the container's cgroup exists."""
        with contextlib.suppress(OSError):  # the child is dead; its pidfd reports that
            self.channel.send(b"\1")


class Prefork:
    """Keeps at most one prepared child, for a container with the last container's `BaseMounts`."""

    def __init__(self, children: Child) -> None:
        self._children = children
        # The child's end of the socket always gets this low descriptor, because the size of a table
        # of descriptors depends on the highest number in it.
        self._end = os.dup(children.machine)
        self._spare: PreforkedChild | None = None
        self._last: StartContext | None = None
        self._useless: list[int] = []  # pidfds of processes to kill

    def take(self, stage: StartContext, make_cgroup: Callable[[], None]) -> tuple[int, int] | None:
        """Start a container in the prepared child, and return its pid and pidfd.

        Return None if no prepared child fits. The child already works while `make_cgroup` creates
        the cgroup. Raises the errors of `make_cgroup`.
        """
        self._last = stage
        spare, self._spare = self._spare, None
        if spare is None:
            return None
        self._useless.append(spare.lender)
        with spare.channel:
            found = self._find(spare)
            if found is None:
                return None
            pid, pidfd = found
            try:
                if spare.base == stage.base and spare.assign(stage):
                    make_cgroup()
                    spare.report_cgroup()
                    return pid, pidfd
            except BaseException:
                self._discard(pidfd)
                raise
            self._discard(pidfd)
            return None

    def _find(self, spare: PreforkedChild) -> tuple[int, int] | None:
        """Return the pid and pidfd of the prepared child, or None if it has ended."""
        lives = spare.await_own_descriptors()
        # The shim process also has a copy of the child's end of the socket. Close this copy, so
        # that the socket closes when the child ends.
        os.dup2(self._children.machine, self._end, inheritable=False)
        pid = int(spare.channel.recv(16) or 0) if lives else 0
        if pid < 0:  # its mounts have failed, and it is ending
            with contextlib.suppress(ChildProcessError):
                os.waitpid(-pid, 0)
        if pid <= 0:
            return None
        # If the child has ended since then, its pid may belong to another process now.
        with contextlib.suppress(ProcessLookupError):
            pidfd = sc.pidfd_open(pid)
            if not spare.has_closed():
                return pid, pidfd
            os.close(pidfd)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)
        return None

    def _discard(self, pidfd: int) -> None:
        """Kill a child that is not needed."""
        signal.pidfd_send_signal(pidfd, signal.SIGKILL)
        self._useless.append(pidfd)

    def close(self) -> None:
        """Kill the prepared child, and the sleeping processes that earlier children have left.

        The next call of `replenish` reaps them.
        """
        spare, self._spare = self._spare, None
        if spare is not None:
            self._useless.append(spare.lender)
            with spare.channel:
                if found := self._find(spare):
                    self._discard(found[1])
        for pidfd in self._useless:
            with contextlib.suppress(ProcessLookupError):  # it is already reaped
                signal.pidfd_send_signal(pidfd, signal.SIGKILL)

    def replenish(self, reactor: Reactor) -> None:
        """Prepare a child for the next start, if the `BaseMounts` of the last container allow it.

        Also kill and reap the sleeping processes that earlier children have left (`clone_vm.py`).
        """
        while self._useless:
            _end(self._useless.pop(), reactor)
        if self._spare is not None or self._last is None or not _fits(self._last.base):
            return
        try:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        except OSError:
            return  # the next start then forks its own child
        os.dup2(theirs.fileno(), self._end, inheritable=False)
        theirs.close()
        shim = os.getpid()
        try:
            pid, pidfd = sc.clone3(sc.CLONE_FILES)
        except OSError:
            ours.close()  # the next start then forks its own child
            return
        if pid == 0:
            _wait(self._children, self._last, self._end, shim)
        self._spare = PreforkedChild(self._last.base, pidfd, ours)


def _end(pidfd: int, reactor: Reactor) -> None:
    """Kill a child, and reap it when it has ended."""
    # `Supervisor.reap_strays` may have reaped the child already.
    with contextlib.suppress(ProcessLookupError):
        signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    reactor.reap(pidfd)


def _fits(base: BaseMounts) -> bool:
    """Whether a child can be prepared for a start with these namespaces and mounts.

    No child can be prepared if the container enters existing namespaces, except a network
    namespace, or if it uses the machine's own /proc or /dev.
    """
    tops = {mount.target for mount in base.mounts}
    return not base.joins and tops.issuperset(BASE_DIRECTORIES)


def _wait(children: Child, model: StartContext, channel: int, shim: int) -> NoReturn:
    """Make the first mounts that the start `model` needed. Then wait for a container to start.

    Runs in the prepared child.
    """
    try:
        sc.prctl(sc.PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != shim:
            os._exit(0)
        # The new table still has the lower descriptors of the shim process. Close them.
        sc.part_descriptors(max(channel, children.machine) + 1)
        sc.close_all_but(channel, children.machine)
        connection = socket.socket(fileno=channel)
        connection.send(b"\0")
        # The cgroup namespace is created later, after the child has joined its cgroup.
        clone_sharing_memory(model.base.namespaces & ~sc.CLONE_NEWCGROUP)
        pid = os.readlink("/proc/self").encode()
        try:
            mounted = container_init.mount_base(model.base, _alone())
        except OSError:
            # The next start may come much later, and must not fail with this old error.
            connection.send(b"-" + pid)
            os._exit(0)
        connection.send(pid)
        data, fds, _, _ = socket.recv_fds(connection, LARGEST, len(ChildFds._fields))
        if not data:
            os._exit(0)
        stage = unpack(data, fds)
    except BaseException:  # noqa: BLE001 - nothing may return into the shim's loop
        os._exit(127)

    def cgroup_made() -> None:
        if not connection.recv(1):
            raise OSError(errno.ECANCELED, "the start was given up")

    def body() -> None:
        children.container(stage, mounted, cgroup_made)

    container_init.run(stage.held.report, body)


def _alone() -> int:
    """Change to an empty root, without the machine's mounts.

    Return a descriptor of the directory in it where the container's root will be mounted.
    """
    sc.make_private("/")
    root = mounts.filesystem("tmpfs", (("mode", "700"), ("nr_inodes", "8")), 0)
    for path in (*BASE_DIRECTORIES, _PLACE):
        os.mkdir(path.lstrip("/"), 0o700, dir_fd=root)
    sc.move_mount(root, sc.AT_FDCWD, "/")
    mounts.enter(root)
    os.close(root)
    return os.open(_PLACE, secure_join.DIRECTORY)


def pack(stage: StartContext) -> tuple[bytes, list[int]]:
    """Encode `stage` for another process. Return the data and the descriptors to send."""
    fds = [fd for fd in stage.held if fd >= 0]
    places = iter(range(len(fds)))
    held = ChildFds(*(next(places) if fd >= 0 else -1 for fd in stage.held))
    return pickle.dumps(stage._replace(held=held), pickle.HIGHEST_PROTOCOL), fds


def unpack(data: bytes, fds: list[int]) -> StartContext:
    stage: StartContext = pickle.loads(data)
    return stage._replace(held=ChildFds(*(fds[at] if at >= 0 else -1 for at in stage.held)))
